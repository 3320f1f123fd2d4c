"""A user's tests for pytest-django, with Oncekeeper's fixtures."""

import pytest
from django.db import connections, transaction

from oncekeeper.django import marks
from oncekeeper.django.models import EffectMark, OutboxTask
from oncekeeper.django.testing import run_tasks, submitted
from shop.models import Effect
from shop.tasks import charge, notify


@pytest.mark.django_db
def test_a_function_submits_and_runs():
    notify.submit("a")
    assert submitted(notify) == [{"text": "a"}]
    run_tasks()
    assert Effect.objects.get().text == "a"


@pytest.mark.django_db(transaction=True)
def test_kills_at_each_step(oncekeeper_crash_points):
    def start_over():
        for model in (Effect, EffectMark, OutboxTask):
            model.objects.all().delete()
        connections.close_all()  # the forked handler must open its own

    def observe():
        found = sorted(Effect.objects.values_list("text", flat=True)), submitted(notify)
        connections.close_all()
        return found

    into = [transaction, marks]
    report = oncekeeper_crash_points(charge, {"text": "a"}, setup=start_over, observe=observe, into=into)
    assert {each.answer for each in report.findings} == {True, False}, str(report)
    print(str(report).splitlines()[0])
