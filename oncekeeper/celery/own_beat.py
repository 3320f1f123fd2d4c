"""Lets ``celery beat`` send each run under its key (beat_runs.py), whichever class its scheduler has."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any, Final

from celery.utils.time import maybe_make_aware

from oncekeeper import NoCluster
from oncekeeper.celery.beat import is_scheduled_in
from oncekeeper.celery.beat_runs import BeatRun, key_of_due
from oncekeeper.celery.clients import SCHEME, UNREACHED, client_of
from oncekeeper.celery.consumers import consumers_of

_log = logging.getLogger("oncekeeper.celery")

_WITHOUT_KEYS: Final = ("0.1.", "0.2.")  # releases whose hosted workers give runs other keys
_AGAIN_S: Final = 1.0
_TELL_S: Final = 60
_RUNS_MAX: Final = 100_000  # a scheduler in a database may have a new entry for each run


def attach(sender: Any, **_: Any) -> None:
    """``sender``: beat's service."""
    url = str(sender.app.conf.broker_write_url)
    scheduler = vars(sender).get("scheduler")
    if url.startswith(SCHEME) and scheduler is not None and not hasattr(scheduler, "oncekeeper"):
        keyed = scheduler.oncekeeper = _KeyedScheduler(scheduler, url)
        scheduler.reserve = keyed.reserve
        scheduler.apply_async = keyed.apply_async
        releases = _patiently(lambda: consumers_of(client_of(url)).releases, "a worker or a node to start")
        if any(each.startswith(_WITHOUT_KEYS) for each in releases):
            _log.critical(  # beat does not print a SystemExit
                "beat cannot start: nodes or workers of an earlier release send the periodic tasks, so each would "
                "run twice. Upgrade them first"
            )
            raise SystemExit(1)


class _KeyedScheduler:
    """It looks up the scheduler's methods at each call, because monitors replace them in the class."""

    def __init__(self, scheduler: Any, url: str) -> None:
        self._scheduler = scheduler
        self._url = url
        self._reserved: tuple[object, str] = None, ""
        self._runs: dict[str, tuple[object, BeatRun]] = {}

    def reserve(self, entry: Any) -> Any:
        now = entry.default_now()
        self._reserved = entry, key_of_due(entry)
        advanced = type(self._scheduler).reserve(self._scheduler, entry)
        # A scheduler that catches up moves the last run by one time, and not to the present. Each of the runs that
        # it has missed needs its own key.
        if entry.last_run_at and (until := getattr(advanced, "last_run_at", None)):
            until = maybe_make_aware(until)
            if maybe_make_aware(entry.last_run_at) < until < maybe_make_aware(now):
                self._reserved = entry, key_of_due(entry, until)
        return advanced

    def apply_async(self, entry: Any, *args: Any, **kwargs: Any) -> Any:
        if entry.options.get("overlap", "allow") != "allow":
            if _patiently(lambda: is_scheduled_in(client_of(self._url), entry.name)):
                return None  # hosted workers run it without a message, and so without a key
            _log.warning(
                "overlap of %s has no effect under beat: give its task the option unique", entry.name
            )
        key = self._reserved[1] if self._reserved[0] is entry else key_of_due(entry)
        # Calls for an entry that has not advanced are parts of one run, so their numbers go on.
        last_run_at, run = self._runs.pop(entry.name, (None, None))
        if run is None or (last_run_at, run.key) != (entry.last_run_at, key):
            run = BeatRun(key, _patiently)
        self._runs[entry.name] = entry.last_run_at, run
        if len(self._runs) > _RUNS_MAX:
            del self._runs[next(iter(self._runs))]
        with run.sending():
            return type(self._scheduler).apply_async(self._scheduler, entry, *args, **kwargs)


def _patiently[T](act: Callable[[], T], awaited: str = "the cluster") -> T:
    """After an error, beat would go on and leave the run out."""
    told_s = None
    while True:
        try:
            return act()
        except (*UNREACHED, NoCluster) as error:
            if told_s is None or time.monotonic() - told_s > _TELL_S:
                _log.warning("beat waits for %s: %s", awaited, error)
                told_s = time.monotonic()
        time.sleep(_AGAIN_S)
