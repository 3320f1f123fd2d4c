"""The starts that count for the rates of values (``per``): a sliding window log, as in raft/ledger/limits.py.

A handler may limit its starts in a window of time for each *value*: the arguments that its option ``per`` names,
such as one customer. A value's *key* is a hash of the value and the handler's name, so each handler has its own
count for a customer. With the option ``ordered``, a value's tasks run in sequence, and several handlers may share
one such *order*. The key then has the order's name instead of the handler's. So these handlers share the count, and
must declare the same rate.

The *ledger* is the replicated record of tasks, and a *fence* is the index of the Raft entry in which it granted a
start. Its clock (*ledger time*) moves in steps. There may be millions of values, so only a count is kept for each.
The starts themselves are kept in *groups*: those between two steps of the clock, under rates with the same window.
A group has their keys in one string of bytes. So a step has to look only at the oldest and the newest groups, and a
snapshot only copies the strings.
"""

from __future__ import annotations

import struct
from collections import Counter, deque
from collections.abc import Iterable, Iterator

import msgspec

from oncekeeper.dedup.ids import KEY_BYTES

_KEY = struct.Struct(f"{KEY_BYTES}s")


class StartGroup(msgspec.Struct, array_like=True):
    """The starts that were granted between two steps of ledger time, under rates with the same window. ``first``
    and ``fence`` are the indexes of the first and the last entry that granted one; ``take_back`` finds the group by
    them."""

    window_ms: int
    """The length of the rate's window."""
    first: int
    fence: int
    keys: bytearray
    """The key of the value of each start, end to end."""
    within_ms: int = 0
    """A task starts some time after its grant. Each node says how long after its request it may start the task, and
    this is the longest such time in the group. All its starts count for the window plus this time, so that late
    starts cannot exceed the rate."""
    steps: int = 0
    """How many steps of ledger time have passed since the grants, up to 2. The window begins only at the second,
    because both steps may add time from before the grants, which would end the window too early: the leader may
    have read its clock for the first step before the grants, and the second adds the time since that reading."""
    at_ms: int = 0  # the ledger time of the last of these steps; 0 before the first

    def each_key(self) -> Iterator[bytes]:
        return (key for (key,) in _KEY.iter_unpack(self.keys))


class RecentStarts:
    def __init__(self, groups: Iterable[StartGroup]) -> None:
        self._groups: dict[int, deque[StartGroup]] = {}
        """The groups by the length of their window, the oldest first."""
        self._counts: Counter[bytes] = Counter()
        """How many starts count for each key, which stands for one value of one handler or order. If a deploy has
        changed the rate's window, the starts under the former window count here, too, until they are over."""
        self.total = 0
        """How many starts count in all. To bound the memory, further tasks with such a rate must wait while this
        has reached STARTS_MAX (raft/ledger/value_table.py)."""
        for group in groups:
            self._groups.setdefault(group.window_ms, deque()).append(group)
            self._counts.update(group.each_key())
            self.total += len(group.keys) // KEY_BYTES

    def groups(self) -> tuple[StartGroup, ...]:
        return tuple(group for window_ms in sorted(self._groups) for group in self._groups[window_ms])

    @property
    def windows(self) -> Iterable[int]:
        return self._groups.keys()

    def of(self, key: bytes) -> int:
        return self._counts.get(key, 0)

    def add(self, key: bytes, window_ms: int, within_ms: int, fence: int) -> None:
        groups = self._groups.setdefault(window_ms, deque())
        if not groups or groups[-1].steps:
            groups.append(StartGroup(window_ms, fence, fence, bytearray()))
        group = groups[-1]
        group.keys += key
        group.fence = fence
        group.within_ms = max(group.within_ms, within_ms)
        self._counts[key] += 1
        self.total += 1

    def take_back(self, key: bytes, window_ms: int, fence: int) -> None:
        """Stops counting one start of this value, because the task that was granted under this fence has never
        started."""
        groups = reversed(self._groups.get(window_ms, deque()))
        group = next((group for group in groups if group.first <= fence), None)
        if group is None or group.fence < fence:
            return
        at = group.keys.rfind(key)
        while at > 0 and at % KEY_BYTES:  # skip a match that straddles two keys
            at = group.keys.rfind(key, 0, at + KEY_BYTES - 1)
        if at >= 0:
            del group.keys[at : at + KEY_BYTES]
            self._drop(key)

    def tick(self, now_ms: int) -> list[bytes]:
        """Call it at each step of ledger time, also at one that adds no time, such as a new leader's first. Drops
        the starts whose window is over, and returns the value's key for each of them."""
        over: list[bytes] = []
        for window_ms in sorted(self._groups):
            groups = self._groups[window_ms]
            while (
                groups
                and groups[0].steps == 2
                and groups[0].at_ms + window_ms + groups[0].within_ms <= now_ms
            ):
                over += groups.popleft().each_key()
            for group in reversed(groups):
                if group.steps == 2:
                    break
                group.steps += 1
                group.at_ms = now_ms
            if not groups:
                del self._groups[window_ms]
        for key in over:
            self._drop(key)
        return over

    def _drop(self, key: bytes) -> None:
        self.total -= 1
        self._counts[key] -= 1
        if not self._counts[key]:
            del self._counts[key]
