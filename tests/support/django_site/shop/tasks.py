import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

from asgiref.sync import async_to_sync, sync_to_async
from django.db import IntegrityError, connection, transaction

from oncekeeper import checks, current_task
from oncekeeper.django import task
from shop.models import Effect


def note(text):
    return Effect.objects.create(text=text)


@task(on_doubt=checks.django())
def notify(text: str) -> str:
    """The application `post` has a task of the same name."""
    return note(text).text


@task
def plain(text: str) -> None:
    note(text)


@task
async def waits(text: str) -> None:
    await Effect.objects.acreate(text=text)


@task
def fails() -> None:
    raise ValueError("as told")


async def on_a_loop():
    notify.submit("never, from a loop")


@task
def parent(raises: bool = False) -> None:
    notify.submit("with the handler")
    with transaction.atomic():
        notify.submit("with the commit")
    with suppress(KeyError), transaction.atomic():
        notify.submit("never")
        async_to_sync(on_a_loop)()
        raise KeyError
    if raises:
        raise ValueError("as told")


@task(per="account", ordered=True)
def post(account: int, text: str) -> None:
    note(f"{Effect.objects.count()}: {text}")


def post_in_transaction():
    with transaction.atomic():
        post.submit(1, "in the transaction")


@task
def posts() -> None:
    post_in_transaction()
    post.submit(1, "after it")


@task
async def posts_on_a_loop() -> None:
    await sync_to_async(post_in_transaction)()
    await post.submit_async(1, "after it")


def trap(text, here):
    """Kills the worker, the first time that a task with this text gets here."""
    if text == here and not (file := Path(f"trap {here}")).exists():
        file.touch()
        os.kill(os.getpid(), signal.SIGKILL)


@task(on_doubt=checks.django(), retries=3, retry_delay=0)
def charge(text: str, tell_the_proxy: str = "") -> None:
    trap(text, "at the start")
    if tell_the_proxy and not (file := Path(f"trap {text}")).exists():
        file.touch()
        connection.cursor().execute(tell_the_proxy.replace("PID", str(os.getpid())))
    note(f"{text}: first")
    notify.submit(f"{text}: child")
    with suppress(KeyError), transaction.atomic():
        note(f"{text}: undone")
        notify.submit(f"{text}: undone child")
        raise KeyError
    with transaction.atomic():
        note(f"{text}: second")
        trap(text, "in a savepoint")
    trap(text, "at the end")


@task(on_doubt=checks.django())
def with_on_commit(text: str) -> None:
    def afterwards():
        trap(text, "in on_commit")
        notify.submit(f"{text}: after the commit")
        if text == "raises":
            raise ValueError("as told")

    note(text)
    transaction.on_commit(afterwards)


@task(on_doubt=checks.django())
def hides_an_error() -> None:
    first = note("lost")
    with suppress(IntegrityError):
        Effect.objects.create(id=first.id)


@task
def about() -> dict[str, object]:
    return {"ttr_ms": current_task().ttr_ms, "has SQLAlchemy": "sqlalchemy" in sys.modules}


@task
def slow(text: str, seconds: float) -> None:
    Effect.objects.exists()  # opens the connection
    time.sleep(seconds)
    note(text)


@task(kind="cpu")
def computes(text: str) -> None:
    slow(text, 0.2)


@task(isolate=True)
def alone(text: str) -> None:
    slow(text, 0.2)
