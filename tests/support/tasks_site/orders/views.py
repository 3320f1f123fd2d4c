"""No module ``tasks`` imports this one."""

import os
import time
from datetime import timedelta
from pathlib import Path

from django.db import transaction
from django.tasks import task
from django.utils import timezone

from oncekeeper import checks
from oncekeeper.django import app
from oncekeeper.django.backend import task_options

from . import signals  # noqa: F401
from .models import Order


class OutOfStock(Exception):
    pass


@task
def add(a, b=0, *more, **named):
    return (a + b + sum(more), named)


@task(queue_name="mail")
async def add_later(a, b):
    await Order.objects.acreate(item="async")
    return (await add.aenqueue(a, b)).id


@task(takes_context=True)
def restock(context: OnlyForTypeCheckers, amounts: dict[int, int], *, shelves: list[dict[int, str]] | None):  # noqa: F821
    return repr((amounts, shelves))


@task
def write_order(item):
    Order.objects.create(item=item)


@task
def place_later(item):
    with transaction.atomic():
        write_order.using(run_after=timezone.now() + timedelta(seconds=0.3)).enqueue(item)


@app.task
def count_orders(item: str) -> int:
    return Order.objects.filter(item=item).count()


@task
def fail(item):
    raise OutOfStock(item)


@task(takes_context=True)
@task_options(retries=1, retry_delay=0.01)
def second_try(context, item):
    if context.attempt == 1:
        raise KeyError(item)
    result = context.task_result
    return [result.id, result.status, result.args, result.task.priority, result.task.queue_name]


@task
def wait_for(file):
    while not Path(file).exists():
        time.sleep(0.02)


@task(takes_context=True)
@task_options(per="account", ordered=True, retries=1, retry_delay=0.2)
def post(context, entry, account="main"):
    Order.objects.create(item=f"{account} {entry}")
    if entry == "flaky" and context.attempt == 1:
        raise KeyError(entry)


@task
@task_options(unique="waiting")
def index(document, depth=1):
    return Order.objects.create(item=f"index {document} {depth}").pk


@task
@task_options(per="document", debounce="1s")
def render(document, text):
    return Order.objects.create(item=f"render {document} {text}").item


def _write_and_die(name):
    with Path(name).open("a") as file:
        file.write("effect\n")
    os._exit(1)


@task
@task_options(isolate=True, check=lambda name: Path(name).exists())
def die_checked(name):
    _write_and_die(name)


@task(takes_context=True)
@task_options(isolate=True, on_doubt=checks.file("{name}"))
def die_with_a_strategy(context, name):
    _write_and_die(name)


@task
@task_options(isolate=True)
def die(name):
    _write_and_die(name)


@task(backend="at once")
def of_another_backend():
    return "here"


def plain():
    pass
