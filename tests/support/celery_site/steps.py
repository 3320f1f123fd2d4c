"""What the web site and its admin do. ``python -m mysite.steps NAME`` runs one function, and prints its result."""

# ruff: noqa: E402 - models can be imported only after django.setup()
import json
import sys
from contextlib import suppress
from datetime import timedelta
from zoneinfo import ZoneInfo

import django

django.setup()
from celery import chain, chord
from celery.schedules import crontab
from django.core.management import call_command
from django.db import connection, transaction
from django.utils import timezone
from django_celery_beat.models import ClockedSchedule, CrontabSchedule, IntervalSchedule, PeriodicTask
from django_celery_results.models import TaskResult
from mysite.tasks import add, checked_note, note, query, total

from oncekeeper.chaos.harness.waiting import eventually


def notes(text):
    return query("SELECT count(*) FROM notes WHERE text = %s", text)[0][0]


def migrate():
    call_command("migrate", verbosity=0, run_syncdb=True)
    query("CREATE TABLE notes (text text, task text)")


def calls():
    with suppress(ZeroDivisionError), transaction.atomic():
        note.delay_on_commit("undone")
        raise ZeroDivisionError
    with transaction.atomic():
        note.delay_on_commit("committed")
    summed = chord([add.s(1, 2), add.s(3, 4)], total.s()).delay()
    found = {"chord": summed.get(timeout=60, interval=0.05)}
    eventually("the committed task has run", lambda: notes("committed"))
    row = TaskResult.objects.get(task_id=summed.id)
    return {**found, "row": [row.task_name, row.status], "notes": [notes("committed"), notes("undone")]}


def row(name, **columns):
    return PeriodicTask.objects.create(name=name, task=note.name, args=json.dumps([name]), **columns)


def switch(name, enabled):
    """Saves the row under a lock, so that no run is counted between the read and the write."""
    with transaction.atomic():
        found = PeriodicTask.objects.select_for_update().get(name=name)
        found.enabled = enabled
        found.save()


def rows():
    now = timezone.now()
    second = IntervalSchedule.objects.create(every=1, period="seconds")
    at = ClockedSchedule.objects.create(clocked_time=now + timedelta(seconds=0.5))
    columns = {"headers": '{"tenant": "acme"}', "priority": 3, "queue": "mail", "expire_seconds": 600}
    row("clocked", clocked=at, one_off=True, **columns)
    row("interval", interval=second)
    row("disabled", interval=second, enabled=False)
    row("not yet", interval=second, start_time=now + timedelta(hours=1))
    row("expired", interval=second, expires=now)
    # Both last ran an hour ago. Since then it has been this time in Tokyo, but not in Lima.
    tokyo = (now - timedelta(minutes=30)).astimezone(ZoneInfo("Asia/Tokyo"))
    for zone in ("Asia/Tokyo", "America/Lima"):
        when = CrontabSchedule.objects.create(minute=tokyo.minute, hour=tokyo.hour, timezone=zone)
        row(zone, crontab=when, last_run_at=now - timedelta(hours=1))
    eventually("the interval has run twice", lambda: notes("interval") >= 2)
    for name in ("clocked", "Asia/Tokyo", "settings"):
        eventually(f"{name} has run", lambda name=name: notes(name))
    eventually("the one-off row is disabled", lambda: not PeriodicTask.objects.get(name="clocked").enabled)
    result = TaskResult.objects.filter(periodic_task_name="clocked", status="SUCCESS")
    seen = json.loads(eventually("its result is stored", result.first).result)
    names = ("clocked", "disabled", "not yet", "expired", "Asia/Tokyo", "America/Lima")
    found = {name: notes(name) for name in names}
    switch("clocked", True)
    eventually("the one-off row runs again when it is enabled again", lambda: notes("clocked") == 2)
    tokyo_row = PeriodicTask.objects.get(name="Asia/Tokyo")
    return {
        "notes": found,
        "request": [seen[name] for name in ("tenant", "priority", "routing_key", "expires")],
        "kept": [tokyo_row.total_run_count, tokyo_row.last_run_at > now],
        "expired is enabled": PeriodicTask.objects.get(name="expired").enabled,
        "cleanup": PeriodicTask.objects.get(name="celery.backend_cleanup").schedule == crontab(0, 4),
    }


def wrong_row():
    second = IntervalSchedule.objects.create(every=1, period="seconds")
    row("wrong", interval=second, headers="{no JSON")
    row("right", interval=second)


def many_rows():
    often = IntervalSchedule.objects.create(every=500_000, period="microseconds")
    for number in range(2):
        row(f"often {number}", interval=often)
    for number in range(30):
        at = ClockedSchedule.objects.create(clocked_time=timezone.now() + timedelta(seconds=0.7 * number))
        text = json.dumps([f"once {number}"])
        PeriodicTask.objects.create(name=text, task=checked_note.name, args=text, clocked=at, one_off=True)


def end_rows():
    """Waits for the one-off rows, and makes the others stop."""
    eventually(
        "each one-off row has fired", lambda: not PeriodicTask.objects.filter(one_off=True, enabled=True)
    )
    # Not disabled: a row that is disabled while it fires does not count that run.
    IntervalSchedule.objects.update(every=1, period="days")


def burst():
    """Returns the most connections that were open at once. Connects anew each time, as a web site does."""
    results = [note.delay("burst", 1) for _ in range(50)]
    most = 0

    def are_done():
        nonlocal most
        connection.close()
        most = max(most, query("SELECT count(*) FROM pg_stat_activity WHERE datname IS NOT NULL")[0][0])
        ids = [each.id for each in results]
        return TaskResult.objects.filter(task_id__in=ids, status="SUCCESS").count() == len(results)

    eventually("all tasks have succeeded", are_done, 240)
    return {"connections": most, "notes": notes("burst")}


def orders():
    """They begin one after the other during half a minute, so that each kill meets some."""
    for number in range(40):
        first, *both, last = (checked_note.si(f"order {number} {place}", 0.15) for place in range(4))
        chain(first.set(countdown=0.75 * number), chord(both, last)).delay()


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]]()))
