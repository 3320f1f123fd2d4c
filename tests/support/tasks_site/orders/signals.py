"""Notes each signal of a failed or a plain task as a row."""

from django.tasks.signals import task_enqueued, task_finished, task_started

from .models import Order


def note(sender, signal, task_result, **_):
    if task_result.task.name in ("add", "fail"):
        name = {task_enqueued: "enqueued", task_started: "started", task_finished: "finished"}[signal]
        errors = "".join(f" {each.exception_class_path}" for each in task_result.errors)
        Order.objects.create(item=f"{task_result.id} {name} {task_result.status} {sender.__name__}{errors}")


for each in (task_enqueued, task_started, task_finished):
    each.connect(note)


def told(result):
    rows = Order.objects.filter(item__startswith=result.id).order_by("pk")
    return [row.item.partition(" ")[2].replace(" OncekeeperBackend", "") for row in rows]
