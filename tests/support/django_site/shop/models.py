from django.db import models
from django.db.models.signals import post_save
from django.dispatch import receiver
from post.tasks.letters import notify  # a module of tasks, while Django loads the models


class Effect(models.Model):
    text = models.TextField()


@receiver(post_save, sender=Effect)
def tell(instance, **_):
    if instance.text == "tell":
        notify.submit("told")
