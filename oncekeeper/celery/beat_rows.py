"""Fires the periodic tasks that django-celery-beat keeps as rows, which people change while the nodes run.

    every 5 s: beat:look --a row is due--> beat:send, with a key --> apply_async
                         --a row is due before the next poll--> beat:look at that row, delayed until then

The package's own ``ModelEntry`` decides whether a row is due, so all columns mean what they mean under beat.

``beat:look`` polls the table. Any number of polls may run at once, and each may die at any step. A poll first
submits ``beat:send``, with a key that is made of the row's last run. Only then does it write the new run into the
row. So every poll that finds the same last run submits the same key, which runs once.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, Final

from celery import Celery
from celery.beat import ScheduleEntry
from celery.schedules import crontab, maybe_schedule
from django.apps import apps
from django.db import close_old_connections, connections
from kombu.utils.json import dumps, loads

from oncekeeper import App, ApplicationError, GiveUp, KeyConflict, every
from oncekeeper.celery.beat import OPTIONS, is_scheduled_in, send
from oncekeeper.celery.beat_runs import key_of_due
from oncekeeper.host.libraries import require

_log = logging.getLogger("oncekeeper.celery")

LOOK_S: Final = 5  # as in django-celery-beat
READ_ALL_S: Final = 300  # as in django-celery-beat: QuerySet.update() does not mark the table as changed
COMPLAIN_S: Final = 3600
_RUN: Final = "oncekeeper_run"  # among the options, because workers of release 0.2 take no further argument
_ROWS_A_QUERY: Final = 500
_CONNECTIONS_MAX: Final = 2  # of the polls in one process


class BeatRows:
    """Each worker process has one. What it remembers only saves queries."""

    def __init__(self, celery: Celery, app: App, is_scheduled: bool = True) -> None:
        """Adds the handlers ``beat:look`` and ``beat:send`` to ``app``. Does not use the database."""
        if not apps.is_installed("django_celery_beat"):
            raise ApplicationError("beat_scheduler names django-celery-beat: add it to INSTALLED_APPS")
        require("django-celery-beat")
        from django_celery_beat import models, schedulers  # not at the top: Django must be set up first

        self._celery = celery
        self._app = app
        self._is_scheduled = is_scheduled
        self._rows = models.PeriodicTask.objects
        self._changes = models.PeriodicTasks
        self._entry = schedulers.ModelEntry
        self._look_s = max(1, celery.conf.beat_max_loop_interval or LOOK_S)
        self._unwritten = self._declared()
        self._due_s: dict[int, float] = {}
        """For each enabled row, a time of the epoch before which it is not due."""
        self._read: tuple[object, float] = (None, -math.inf)
        """The table's last change when all rows were read, and when that was."""
        self._complained_s = -math.inf
        self._turns = threading.Semaphore(_CONNECTIONS_MAX)
        # The next poll does the work of one that has failed, or that has waited in a paused queue.
        self._look = app.task(
            name="beat:look",
            schedule=every(self._look_s) if is_scheduled else None,
            expires=self._look_s + 60,
            **{**OPTIONS, "retries": 0},
        )(self.fire_due)
        self._send = app.task(name="beat:send", **OPTIONS)(self.send)

    def _declared(self) -> dict[str, dict[str, Any]]:
        """Returns the entries that beat writes into the table when it starts."""
        entries = {name: dict(fields) for name, fields in self._celery.conf.beat_schedule.items()}
        if self._celery.conf.result_expires:
            cleanup = {"task": "celery.backend_cleanup", "schedule": crontab("0", "4")}
            entries.setdefault("celery.backend_cleanup", {**cleanup, "options": {"expire_seconds": 43_200}})
        kinds = tuple(kind for kind, _, _ in self._entry.model_schedules)
        for name, fields in entries.items():
            if (fields.get("options") or {}).get("overlap", "allow") != "allow":
                raise ApplicationError(
                    f"beat_schedule[{name!r}]: the rows of django-celery-beat cannot have overlap: remove the "
                    "entry and its row, and use `oncekeeper schedule put --overlap skip`"
                )
            if not isinstance(maybe_schedule(fields.get("schedule"), app=self._celery), kinds):
                raise ApplicationError(
                    f"beat_schedule[{name!r}]: django-celery-beat cannot store the schedule "
                    f"{fields.get('schedule')!r}: use an interval, a crontab, solar or clocked"
                )
        return entries

    def send(self, name: str, task: str, args: str, kwargs: str, options: str) -> None:
        """Sends the task of a row. The last three arguments are JSON as kombu writes it, which keeps times."""
        fields = {"args": loads(args), "kwargs": loads(kwargs), "options": loads(options)}
        key = fields["options"].pop(_RUN, "")
        send(self._celery, ScheduleEntry(name, task, app=self._celery, **fields), key)

    def fire_due(self, row: int | None = None) -> None:
        """Fires the rows that are due, or only the one with this primary key."""
        if not (self._is_scheduled or is_scheduled_in(self._app.client, "look")):
            return  # the hosted workers have gone, and beat finds in the rows what is due
        wrong: list[str] = []
        try:
            with self._connection():
                self._write_declared(wrong)
                chosen = self._due_soon() if row is None else [row]
                # Another thread may begin anew, and must not get what we read before that.
                due_s = self._due_s
                for at in range(0, len(chosen), _ROWS_A_QUERY):
                    for model in self._rows.enabled().filter(pk__in=chosen[at : at + _ROWS_A_QUERY]):
                        try:
                            due_s[model.pk] = self._fire_if_due(model)
                        except Exception as error:  # noqa: BLE001 - one wrong row must not stop the others
                            wrong.append(f"periodic task {model.name!r}: {type(error).__name__}: {error}")
        except Exception as error:  # noqa: BLE001 - the database is away; the next poll tries again
            wrong.append(f"the periodic tasks cannot be read: {type(error).__name__}: {error}")
        if wrong:
            self._complain("\n".join(wrong))

    @contextmanager
    def _connection(self) -> Iterator[None]:
        """Waits for a turn at the database, and closes this thread's connection afterwards.

        A backlog of polls runs on many threads. If each kept a connection, none would be left for the web site."""
        with self._turns:
            close_old_connections()
            try:
                yield
            finally:
                connections.close_all()

    def _complain(self, text: str) -> None:
        """Makes the poll a dead letter, so that people see it, but not every five seconds."""
        _log.error("%s", text)
        if time.monotonic() - self._complained_s >= COMPLAIN_S:
            self._complained_s = time.monotonic()
            raise GiveUp(text)

    def _write_declared(self, wrong: list[str]) -> None:
        """Writes the entries of ``beat_schedule`` into the table, unless they are there. A needless write would
        restart the interval of a row that has never run."""
        for name, fields in list(self._unwritten.items()):
            try:
                columns = self._entry._unpack_fields(**fields)
                if not self._rows.filter(name=name, **columns).exists():
                    self._rows.update_or_create(name=name, defaults=columns)
                self._unwritten.pop(name, None)
            except Exception as error:  # noqa: BLE001 - the next poll tries again
                wrong.append(f"beat_schedule[{name!r}] cannot be stored: {type(error).__name__}: {error}")

    def _due_soon(self) -> list[int]:
        changed = self._changes.last_change()
        now_s = time.time()
        if changed != self._read[0] or not 0 <= now_s - self._read[1] < READ_ALL_S:
            self._due_s = dict.fromkeys(self._rows.filter(enabled=True).values_list("pk", flat=True), 0.0)
            self._read = (changed, now_s)
        return [row for row, due_s in list(self._due_s.items()) if due_s < now_s + self._look_s]

    def _fire_if_due(self, model: Any) -> float:
        """Fires the row if it is due. Returns when it needs the next poll."""
        last_run_at = model.last_run_at  # ModelEntry replaces None
        entry = self._entry(model, app=self._celery)
        is_due, wait_s = entry.is_due()
        if is_due:
            self._fire(entry, last_run_at)
            if model.one_off:
                wait_s = 0  # the poll after its run disables it
        elif not model.enabled:
            return math.inf
        due_s: float = time.time() + wait_s
        if wait_s < self._look_s:
            # Rounded up, so that the polls of several processes have the same key, and none comes too early.
            step = math.ceil(due_s * 50)
            due = datetime.fromtimestamp(step / 50, UTC)
            self._look.options(key=f"look {model.pk} {step}", due=due, submit_now=True).submit(model.pk)
        return due_s

    def _fire(self, entry: Any, last_run_at: datetime | None) -> None:
        model = entry.model
        # A row that was disabled and enabled again has lost its last run, but has a new time of change.
        since = last_run_at or model.date_changed
        key = f"send {model.pk} {model.total_run_count} {since.isoformat()}"
        texts = (dumps(entry.args), dumps(entry.kwargs), dumps({**entry.options, _RUN: key_of_due(entry)}))
        with suppress(KeyConflict):  # another poll has sent this run, and a person has changed the row since
            self._send.options(key=key, submit_now=True).submit(entry.name, entry.task, *texts)
        self._rows.filter(
            pk=model.pk, enabled=True, last_run_at=last_run_at, total_run_count=model.total_run_count
        ).update(last_run_at=entry._default_now(), total_run_count=model.total_run_count + 1)
