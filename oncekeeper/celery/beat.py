"""Does the work of ``celery beat``, without its process, for hosted workers.

Each entry of ``beat_schedule`` becomes a handler with a schedule, so the cluster's leader fires each of its times
once. The handler calls ``apply_async`` as beat does. The task has the key of that run (beat_runs.py), so the
handler may run again after a crash, and beat may run beside it.

Such a handler ends long before the task that it has sent. So an entry with ``"options": {"overlap": "skip"}`` gets
a handler that runs the Celery task itself (``DirectEntry``).

With django-celery-beat the entries are rows of a database. See beat_rows.py.
"""

from __future__ import annotations

import base64
import logging
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, timedelta
from typing import Any, Final

from celery import Celery
from celery.backends.base import DisabledBackend
from celery.beat import BeatLazyFunc, ScheduleEntry, Scheduler
from celery.schedules import crontab
from kombu import serialization
from kombu.exceptions import KombuError

from oncekeeper import App, ApplicationError, Client, InvalidHandler, InvalidSchedule, current_task
from oncekeeper.celery import beat_runs
from oncekeeper.celery.beat_times import timing
from oncekeeper.celery.clients import persistently
from oncekeeper.celery.message import CeleryCall
from oncekeeper.celery.names import APP, OWN_QUEUE, fit
from oncekeeper.celery.values import value_options

_log = logging.getLogger("oncekeeper.celery")

OPTIONS: Final[Mapping[str, Any]] = {
    "queue": OWN_QUEUE,
    "on_doubt": "rerun",
    "kind": "io",
    "retries": 5,
    "ttr": "5m",
}
"""Of the handlers that send periodic tasks. In the adapter's own queue they wait behind no backlog."""
_IN_CODE: Final = {
    "default",
    *(f"celery.beat{dot}{name}" for dot in ":." for name in ("PersistentScheduler", "Scheduler")),
}
_IN_ROWS: Final = {"django", *(f"django_celery_beat.schedulers{dot}DatabaseScheduler" for dot in ":.")}


@dataclass(frozen=True)
class DirectEntry:
    """An entry whose firings run ``task`` with ``call``. ``options`` replace those of the task's own handler."""

    task: Any
    call: CeleryCall
    options: Mapping[str, Any]


def declare(celery: Celery, app: App) -> list[DirectEntry]:
    """Adds the handlers that send Celery's periodic tasks to ``app``, and returns the entries that need another
    kind of handler. Raises ApplicationError, which names each entry that cannot be kept."""
    wrong = []
    direct = []
    for name, fields in _entries(celery).items():
        try:
            entry = ScheduleEntry(**{**fields, "name": name, "app": celery})
            if not isinstance(entry.task, str) or entry.schedule is None:
                raise ValueError('needs "task", the name of a task, and "schedule"')
            if entry.options.get("overlap", "allow") == "allow":
                _declare_entry(celery, app, entry)
            else:
                direct.append(_direct_entry(celery, entry))
        except (TypeError, ValueError, AttributeError, KombuError, InvalidHandler, InvalidSchedule) as error:
            wrong.append(f"beat_schedule[{name!r}]: {error}")
    if wrong:
        raise ApplicationError("\n".join(wrong))
    return direct


def declare_unscheduled(celery: Celery, app: App) -> None:
    """Adds the same handlers without their schedules."""
    for name, fields in _entries(celery).items():
        _declare_entry(
            celery, app, ScheduleEntry(**{**fields, "name": name, "app": celery}), is_scheduled=False
        )


def is_scheduled_in(client: Client, entry_name: object) -> bool:
    """Whether hosted workers have declared a schedule for this entry."""
    handlers = client.request("GET", "/v1/handlers")["handlers"]
    return any(row["name"] == f"{APP}.{_name_of(entry_name)}" and row["schedule"] for row in handlers)


def _entries(celery: Celery) -> dict[str, Any]:
    entries = dict(celery.conf.beat_schedule)
    # Beat also sends the task if there is no result backend, where it does nothing.
    has_results = celery.conf.result_expires and not isinstance(celery.backend, DisabledBackend)
    if has_results and not celery.backend.supports_autoexpire:
        cleanup = {"task": "celery.backend_cleanup", "schedule": crontab("0", "4")}
        entries.setdefault("celery.backend_cleanup", {**cleanup, "options": {"expires": 12 * 3600}})
    return entries


def has_rows(celery: Celery) -> bool:
    """Returns whether django-celery-beat has the schedule. Raises ApplicationError for an unknown scheduler."""
    chosen = celery.conf.beat_scheduler
    if isinstance(chosen, type):
        chosen = f"{chosen.__module__}:{chosen.__qualname__}"
    if chosen not in _IN_CODE | _IN_ROWS:
        raise ApplicationError(
            f"beat_scheduler={chosen!r} is not supported: remove it, and put its entries into beat_schedule or "
            "into django-celery-beat"
        )
    if celery.conf.value_set_for("beat_scheduler"):
        return chosen in _IN_ROWS
    # Many projects name the scheduler only on beat's command line. Their rows must not stop firing.
    registry = sys.modules.get("django.apps")
    return bool(registry and registry.apps.ready and registry.apps.is_installed("django_celery_beat"))


def _direct_entry(celery: Celery, entry: ScheduleEntry) -> DirectEntry:
    """Raises ValueError for what only ``apply_async`` could do, because no message is sent."""
    options = dict(entry.options)
    args = tuple(entry.args or ())
    kwargs = dict(entry.kwargs or {})
    if (overlap := options.pop("overlap")) != "skip":
        raise ValueError(f"overlap must be one of allow, skip, not {overlap!r}")
    if (task := celery.tasks.get(entry.task)) is None:
        raise ValueError(f"overlap needs a task of this application, and {entry.task} is none")
    if value_options(task).rule:
        raise ValueError("overlap does not go with a task that has per, unique or debounce")
    queue = options.pop("queue", None) or getattr(task, "queue", None)
    expires = options.pop("expires", None)
    if options:
        raise ValueError(f"overlap goes only with the options queue and expires, not with {min(options)}")
    if not isinstance(expires, int | float | None):
        raise ValueError("with overlap, expires must be a number of seconds")
    if any(isinstance(each, BeatLazyFunc) for each in (*args, *kwargs.values())):
        raise ValueError("overlap does not go with BeatLazyFunc: let the task compute that argument")
    if celery.conf.beat_cron_starting_deadline is not None and isinstance(entry.schedule, crontab):
        raise ValueError("overlap does not go with beat_cron_starting_deadline")
    when, zone = timing(entry.schedule)
    queue = celery.amqp.router.route({"queue": queue} if queue else {}, task.name, args, kwargs)["queue"].name
    content_type, encoding, body = serialization.dumps((args, kwargs, {}), task.serializer)
    raw = body.encode(encoding) if isinstance(body, str) else body
    message = {
        "body": [content_type, encoding, base64.b64encode(raw).decode()],
        "headers": {"celery_beat_task": True},
        "delivery": {"exchange": "", "routing_key": queue},  # Celery sends a retry there
    }
    own = {"name": _name_of(entry.name), "queue": fit(queue), "expires": expires}
    return DirectEntry(
        task, CeleryCall(celery=message), {**own, "schedule": when, "tz": zone, "overlap": overlap}
    )


def _name_of(entry_name: object) -> str:
    return f"beat:{fit(str(entry_name))}"


def _declare_entry(celery: Celery, app: App, entry: ScheduleEntry, is_scheduled: bool = True) -> None:
    when, zone = timing(entry.schedule)

    def send_entry() -> None:
        if _is_past_deadline(celery, entry.schedule):
            _log.warning("%s is not sent: it is later than beat_cron_starting_deadline allows", entry.name)
        else:
            at_ms = current_task().scheduled_ms
            send(celery, entry, beat_runs.key_at(entry, at_ms) if at_ms else "")

    fired: dict[str, Any] = {"schedule": when, "tz": zone} if is_scheduled else {}
    app.task(name=_name_of(entry.name), **fired, **OPTIONS)(send_entry)


def send(celery: Celery, entry: ScheduleEntry, key: str) -> None:
    """Sends the entry's task with beat's own code, which also evaluates lazy arguments and sets a header. Without
    the ``key`` of a run, only other attempts of this handler's task share it."""
    with beat_runs.BeatRun(key or current_task().id_text, persistently).sending():
        Scheduler(celery, lazy=True).apply_async(entry, advance=False)


def _is_past_deadline(celery: Celery, when: object) -> bool:
    if celery.conf.beat_cron_starting_deadline is None or not isinstance(when, crontab):
        return False
    since = when.now().astimezone(UTC) - timedelta(seconds=max(1, celery.conf.beat_cron_starting_deadline))
    return bool(when.remaining_estimate(since) > timedelta(0))
