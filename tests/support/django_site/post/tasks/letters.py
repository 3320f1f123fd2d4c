from django.apps import apps

from oncekeeper import checks
from oncekeeper.django import task


@task(on_doubt=checks.django())
def notify(text: str) -> None:
    apps.get_model("shop.Effect").objects.create(text=f"letter {text}")
