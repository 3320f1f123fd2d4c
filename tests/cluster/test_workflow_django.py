"""A Django project's workflow undoes its steps on a real node."""

import pytest

from tests.support.django_project import DjangoProject

TRIPS = """

from oncekeeper import GiveUp, workflows
from oncekeeper.django import app


@task(on_doubt=checks.django())
def book(what: str) -> int:
    if what == "broken":
        raise GiveUp("sold out")
    return note(f"book {what}").pk


@book.undo(on_doubt=checks.django())
def unbook(what: str, result: int) -> None:
    note(f"undo {Effect.objects.get(pk=result).text}")
    trap(what, "hotel")


@app.workflow
def trip(things: list[str]) -> None:
    for what in things:
        book(what)
    workflows.receive("never")
"""

PLAY = """
from contextlib import suppress
from django.db import transaction
from oncekeeper import RunCancelled, TaskFailed
from oncekeeper.chaos.harness.waiting import eventually
from shop.models import Effect
from shop.tasks import trip

with transaction.atomic():
    failing = trip.submit(["flight", "hotel", "broken"])
with suppress(TaskFailed):
    failing.result(60)
waiting = trip.submit(["train"])
eventually("it has booked", Effect.objects.filter(text="book train").exists)
waiting.cancel()
with suppress(RunCancelled):
    waiting.result(60)
print(failing.status(), waiting.status())
"""


@pytest.mark.nightly
def test_a_failure_and_a_cancel_undo_each_step_once(tmp_path):
    project = DjangoProject.of_site(tmp_path)
    project.append("shop/tasks.py", TRIPS)
    project.manage("migrate")
    with project.nodes():
        assert project.script(PLAY) == "failed cancelled"
    assert [text for (text,) in project.query("SELECT text FROM shop_effect ORDER BY id")] == [
        "book flight",
        "book hotel",
        "undo book hotel",
        "undo book flight",
        "book train",
        "undo book train",
    ]
