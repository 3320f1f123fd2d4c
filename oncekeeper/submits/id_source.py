"""Gives a client ids for its tasks. It gets them from the cluster in ranges, and before they are needed.

The first range is small, and each later one is larger. So a program that submits one task does not waste 65,535
ids, and a program that submits a million does not send a thousand requests. If no node answers, the ids are random
keys. Submitting still works then, but the cluster needs more memory to remember such ids.
"""

from __future__ import annotations

import itertools
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from oncekeeper.dedup.ids import KEY_BYTES, SERIAL_BYTES, Ids
from oncekeeper.errors import OncekeeperError

RANGE_IDS_MIN = 64
RANGE_IDS_MAX = 65_536
_GROWTH = 8
# After a failure no node is asked for this long; otherwise each submit would wait for dead nodes.
_PAUSE_S = 1.0


class IdSource:
    """Safe for threads. ``fetch(count)`` returns (start, count) of a new range, or raises if no node answers."""

    def __init__(
        self,
        fetch: Callable[[int], tuple[int, int]],
        monotonic: Callable[[], float] = time.monotonic,
        random_bytes: Callable[[int], bytes] = os.urandom,
        *,
        waits_again: bool = True,
    ) -> None:
        """``waits_again``: whether a submit waits for a range although the last request for one has failed."""
        self._waits_again = waits_again
        self._is_unserved = False
        self._fetch = fetch
        self._monotonic = monotonic
        self._random_bytes = random_bytes
        self._serials = itertools.count()
        self._lock = threading.RLock()
        self._is_taking = False
        self._runs: list[tuple[int, int]] = []  # in the order in which they are given out
        self._size = RANGE_IDS_MIN // _GROWTH
        self._pause_until = float("-inf")
        self._ahead: threading.Thread | None = None

    def take(self, count: int) -> Ids:
        """Returns ``count`` new ids: either all from ranges, or all random keys."""
        with self._lock:
            if self._is_taking:  # a signal handler has interrupted this thread's own call
                return self._random(count)
            runs = self._runs
            # As for most single submits: the first range has enough, and it is too early to ask for another one.
            if runs and 0 < count < runs[0][1] and count < runs[-1][1] - self._size // 2:
                start, length = runs[0]
                runs[0] = (start + count, length - count)
                return Ids(((start, count),))
            self._is_taking = True
            try:
                return self._take_and_ask(count)
            finally:
                self._is_taking = False

    def _take_and_ask(self, count: int) -> Ids:
        while self._left < count:
            if self._is_unserved:
                self._ask_ahead(grows=False)
                return self._random(count)
            if self._ahead is not None:
                self._ahead.join()
                self._ahead = None
            elif self._monotonic() < self._pause_until:
                return self._random(count)
            else:
                self._grow(count - self._left)
                self._ask()
        ids = self._pop(count)
        if self._left < self._size // 2 and self._size > RANGE_IDS_MIN:
            self._ask_ahead(grows=True)  # before this range is used up
        return ids

    def _ask_ahead(self, *, grows: bool) -> None:
        is_asking = self._ahead is not None and self._ahead.is_alive()
        is_paused = self._monotonic() < self._pause_until
        if not is_asking and not is_paused:
            if grows:
                self._grow(0)
            ahead = threading.Thread(target=self._ask, name="oncekeeper-ids", daemon=True)
            # An interpreter that is shutting down starts no threads. The next submit then asks for ids itself.
            with suppress(RuntimeError):
                ahead.start()
                self._ahead = ahead

    @property
    def has_one(self) -> bool:
        """Whether ``take(1)`` would return without waiting for a node."""
        return not self._is_taking and (bool(self._runs) or self._is_paused or self._is_unserved)

    @property
    def _is_paused(self) -> bool:
        return self._ahead is None and self._monotonic() < self._pause_until

    @property
    def _left(self) -> int:
        return sum(count for _, count in self._runs)

    def _grow(self, need: int) -> None:
        self._size = min(RANGE_IDS_MAX, max(need, self._size * _GROWTH))

    def _ask(self) -> None:
        try:
            self._runs.append(self._fetch(self._size))
            self._is_unserved = False
        except OncekeeperError:
            # Submitting goes on with random ids. After a pause the nodes are asked again.
            self._pause_until = self._monotonic() + _PAUSE_S
            self._is_unserved = not self._waits_again

    def _pop(self, count: int) -> Ids:
        taken: list[tuple[int, int]] = []
        while count:
            start, length = self._runs[0]
            used = min(count, length)
            taken.append((start, used))
            count -= used
            if used == length:
                del self._runs[0]
            else:
                self._runs[0] = (start + used, length - used)
        return Ids(tuple(taken))

    def _random(self, count: int) -> Ids:
        """The serials keep the order of tasks whose rule no node has told (node/coordinator/waiting/strays.py)."""
        size = KEY_BYTES - SERIAL_BYTES
        source = self._random_bytes(size * count)
        serials = ((serial % 256**SERIAL_BYTES).to_bytes(SERIAL_BYTES, "big") for serial in self._serials)
        return Ids(keys=tuple(source[at : at + size] + next(serials) for at in range(0, len(source), size)))
