"""Gives each run of a periodic task an idempotency key, which every sender computes alike. So a run is stored once
if two beats send it, or a beat that has lost its state in a crash, or beat and hosted workers. No sender waits for
another, so a run is sent as long as one of them lives.

    a crontab       the latest of its times
    an interval     the number of whole intervals since 1970. Each beat counts from its own start, but sends once
                    in each
    solar           the hour of the event
    anything else   like a crontab or an interval, as its own estimates show (beat_estimates.py). If they do not
                    explain the run: the run before it, which only senders with the same state know
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import partial
from hashlib import blake2b
from itertools import count
from typing import Any

from celery.schedules import solar
from celery.utils.time import maybe_make_aware

from oncekeeper import Client, InvalidSchedule
from oncekeeper.celery.beat_estimates import time_of_run
from oncekeeper.celery.beat_times import timing
from oncekeeper.celery.message import ReadyMessage
from oncekeeper.celery.names import fit
from oncekeeper.schedules import parse

current: ContextVar[BeatRun | None] = ContextVar("beat_run", default=None)


class BeatRun:
    """Numbers its tasks, because a scheduler may send several for one entry, such as one for each tenant.
    ``persistently`` repeats a call until the cluster can be reached."""

    def __init__(self, key: str, persistently: Callable[[Callable[[], object]], object]) -> None:
        self.key = key
        self._persistently = persistently
        self._numbers = count()

    @contextmanager
    def sending(self) -> Iterator[None]:
        before = current.set(self)
        try:
            yield
        finally:
            current.reset(before)

    def store(self, client: Client, task: ReadyMessage) -> None:
        """May raise KeyConflict if another sender was first."""
        self._persistently(partial(task.to, client, now=True, key=f"{self.key}/{next(self._numbers)}"))


def key_of_due(entry: Any, until: datetime | None = None) -> str:
    """Call it after the entry was found due, and before its last run is set to the present. The run stands for all
    times up to the present, or up to ``until``."""
    last = maybe_make_aware(entry.last_run_at or datetime.now(UTC))
    now_ms = time.time_ns() // 1_000_000 if until is None else int(until.timestamp() * 1000)
    with suppress(ValueError, InvalidSchedule):
        times = parse(*timing(entry.schedule))
        first_ms = times.after(int(last.timestamp() * 1000))
        if first_ms is not None and first_ms <= now_ms:
            return key_at(entry, times.last(first_ms, now_ms))
    if isinstance(entry.schedule, solar):
        event = datetime.now(UTC) + entry.schedule.remaining_estimate(last)
        return key_at(entry, f"{event:%Y-%m-%dT%H}")
    own_now = entry.default_now()  # by the schedule's clock
    # A shifted clock gets its own keys. Otherwise runs would find their keys taken after the shift changes.
    shift_minutes = round((maybe_make_aware(own_now).timestamp() - time.time_ns() / 1e9) / 60)
    if (at_ms := time_of_run(entry.schedule, entry.last_run_at or own_now, until or own_now)) is not None:
        is_shifted = abs(shift_minutes) > 1  # timing() accepts up to a minute, and its keys have no shift
        return key_at(entry, f"{at_ms}{shift_minutes:+}" if is_shifted else at_ms)
    return key_at(entry, f"after-{last.timestamp()}")


def key_at(entry: Any, at: int | str) -> str:
    """Entries with the same name are different ones if they differ in their task, arguments or row."""
    row = getattr(entry, "model", None)  # of django-celery-beat
    of_row = [str(getattr(row, name, None)) for name in ("pk", "start_time")]
    text = json.dumps(
        [str(entry.name), entry.task, list(entry.args or ()), dict(entry.kwargs or {}), of_row],
        default=lambda each: type(each).__name__,
        skipkeys=True,
    )
    return f"beat/{fit(str(entry.name))[:60]}/{blake2b(text.encode(), digest_size=8).hexdigest()}/{at}"
