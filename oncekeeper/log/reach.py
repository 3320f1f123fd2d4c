"""How far into the log the nodes may have started tasks. It is a part of the log's generation.

The tasks of one handler in one queue are a *stream*. Before a node starts tasks, it makes sure that the log has a
*front* of their stream which covers them (node/session/reach.py). Fronts only move forwards. So a recovery knows
that tasks beyond the fronts have never started, whatever its ledger has missed.
"""

from __future__ import annotations

import hashlib
from functools import lru_cache
from typing import Final

import msgspec

OFFSETS_MAX: Final = 4096
"""If the fronts have more offsets than this in all, those that moved longest ago become a part of ALL_STREAMS."""
ALL_STREAMS: Final = ""


@lru_cache(maxsize=OFFSETS_MAX)
def stream_of(queue: str, handler: str) -> str:
    """Returns a short name. If two streams get the same one, their front covers the tasks of both."""
    return hashlib.blake2b(f"{queue} {handler}".encode(errors="replace"), digest_size=5).hexdigest()


class Front(msgspec.Struct, frozen=True, array_like=True):
    """Covers the tasks that were submitted before ``until_ms`` (epoch), and are below their partition's end."""

    until_ms: int = 0
    ends: dict[int, int] = {}
    anywhere_ms: int = 0
    """It also covers all tasks that were submitted before this time. A node needs that if the log may have moved a
    task since the node read it."""

    def end(self, partition: int, submitted_ms: int) -> float:
        """Returns the offset below which tasks that were submitted at this time are covered."""
        if submitted_ms < self.anywhere_ms:
            return float("inf")
        return self.ends.get(partition, 0) if submitted_ms < self.until_ms else 0

    def merged(self, other: Front) -> Front:
        ends = self.ends | {at: max(end, self.ends.get(at, 0)) for at, end in other.ends.items()}
        return Front(max(self.until_ms, other.until_ms), ends, max(self.anywhere_ms, other.anywhere_ms))


class Reach(msgspec.Struct, frozen=True):
    fronts: dict[str, Front] = {}
    since: tuple[int, int] = (0, 0)
    """The ledger's count of ids given out, and its time. The fronts may lack tasks that started before that
    point."""

    def end(self, stream: str, partition: int, submitted_ms: int) -> float:
        """Returns an offset: no task of the stream with this ``submitted_ms`` has started at or above it."""
        fronts = self.fronts.get(stream, _NOWHERE), self.fronts.get(ALL_STREAMS, _NOWHERE)
        return max(fronts[0].end(partition, submitted_ms), fronts[1].end(partition, submitted_ms))

    def is_whole_for(self, allocated: int, now_ms: int) -> bool:
        """Whether a ledger with this progress knows all started tasks that the fronts lack."""
        return allocated >= self.since[0] and now_ms >= self.since[1]

    def merged(self, other: Reach) -> Reach:
        """Returns a reach that covers all that either of the two does."""
        fronts = dict(self.fronts)
        for stream, front in other.fronts.items():
            fronts[stream] = fronts[stream].merged(front) if stream in fronts else front
        offsets = sum(len(front.ends) or 1 for stream, front in fronts.items() if stream != ALL_STREAMS)
        if offsets > OFFSETS_MAX:
            for stream in sorted(
                fronts.keys() - {ALL_STREAMS}, key=lambda stream: (fronts[stream].until_ms, stream)
            ):
                oldest = fronts.pop(stream)
                fronts[ALL_STREAMS] = fronts.get(ALL_STREAMS, _NOWHERE).merged(oldest)
                if (offsets := offsets - (len(oldest.ends) or 1)) <= OFFSETS_MAX:
                    break
        return Reach(fronts, (max(self.since[0], other.since[0]), max(self.since[1], other.since[1])))


_NOWHERE: Final = Front()
