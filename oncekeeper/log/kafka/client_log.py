"""Keeps the client's log short while a broker is down.

The client tries to connect about twenty times a second, and logs an error each time. Without this, an outage of an
hour would write 70,000 lines into each node's log, and hide all other lines.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable
from typing import Final

_log = logging.getLogger("oncekeeper.kafka")

AGAIN_S: Final = 60.0
OVER_S: Final = 10.0
"""After this long without an error, the broker has recovered, or the client does not need it any more."""
_FAILED = re.compile(
    r"FAIL \[.*?\] \[thrd:.*?\]: (?:GroupCoordinator: )?(?P<broker>\S+?)(?:/\w+)?: (?P<why>.*)"
)
_DETAILS = re.compile(r" \(after \d+ms in state .*\)")


class _Outage:
    def __init__(self, now: float) -> None:
        self.began = self.last = now
        self.errors = 0
        self.told: dict[str, float] = {}
        """Each reason, and when it was logged last."""


class ClientLog(logging.Handler):
    """Passes the client's log on to ours. If a broker keeps failing, passes on each reason only once a minute."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._outages: dict[str, _Outage] = {}
        # Made directly, because each consumer has its own.
        self.logger = logging.Logger("oncekeeper.kafka")
        self.logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """The client calls this in threads of its own. ``logging`` holds the handler's lock meanwhile."""
        if (found := _FAILED.match(record.getMessage())) is not None:
            now = self._clock()
            why = _DETAILS.sub("", found["why"])
            outage = self._outages.setdefault(found["broker"], _Outage(now))
            outage.last = now
            outage.errors += 1
            if now - outage.told.get(why, -AGAIN_S) < AGAIN_S:
                return
            outage.told[why] = now
        if _log.isEnabledFor(record.levelno):
            _log.handle(record)

    def report_recovered(self) -> None:
        """Logs which brokers have stopped failing. Call this every few seconds while a broker answers."""
        now = self._clock()
        assert self.lock is not None
        with self.lock:
            over = {name: each for name, each in self._outages.items() if now - each.last >= OVER_S}
            for name in over:
                del self._outages[name]
        for name, each in over.items():
            lasted = each.last - each.began
            _log.info("%s: no error for %.0f s, after %d in %.0f s", name, OVER_S, each.errors, lasted)
