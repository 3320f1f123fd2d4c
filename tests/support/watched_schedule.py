"""A schedule that is put by hand, and what came of it.

Effects are counted from outside (chaos/workload/sink.py), and told apart by the firing's id, which follows from
(schedule, time) alone: so each one says for which time it was.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from datetime import datetime
from functools import cache
from typing import Any

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import id_text, parse_id
from oncekeeper.message.times import wall_ms
from oncekeeper.node.leader.schedule_firer import firing_id
from tests.support.real_cluster import RealCluster
from tests.support.stamps import boot_ns

EVERY_MS = 200


def first_time_ms(put: Mapping[str, Any], every_ms: int) -> int:
    """Returns the first time of a new schedule, from the answer to its put. If the node was slow to answer, the
    schedule has fired already, and ``next`` is a later time."""
    next_ms = round(datetime.fromisoformat(put["next"]).timestamp() * 1000)
    return next_ms - (put["fired"] + put["skipped"] + put["missed"]) * every_ms


@cache
def _firing(name: str, at_ms: int, era: int) -> str:
    return id_text(firing_id(name, at_ms, era))


class Watched:
    def __init__(
        self,
        cluster: RealCluster,
        name: str,
        catch_up: str,
        every_ms: int = EVERY_MS,
        *,
        handler: str = "real.once",
        ahead_ms: int = 0,
        leaps: int = 0,
    ) -> None:
        """``ahead_ms``: how far any node's clock is ever ahead of ours, or behind. ``leaps``: how often at most the
        clocks are set back so far that the schedule follows them, and its firings get new ids."""
        self.cluster = cluster
        self.name = name
        self.every_ms = every_ms
        self.ahead_ms = ahead_ms
        self._eras = range(leaps + 1)
        self.earliest_ms = (wall_ms() - ahead_ms) // every_ms * every_ms
        wanted = {"schedule": f"every {every_ms}ms", "handler": handler, "body": {"name": name}}
        self._wanted = {**wanted, "catch_up": catch_up}
        self.put()

    def put(self) -> None:
        self.put_ns = boot_ns()
        shown = self.cluster.api().put(f"/v1/schedules/{self.name}", **self._wanted)
        self.first_ms = first_time_ms(shown, self.every_ms)
        """The first time that it owes."""

    def delete(self) -> None:
        self.cluster.api().delete(f"/v1/schedules/{self.name}")

    def times(self) -> dict[str, int]:
        """By the id of its task as text, every time at which it may have fired by now."""
        until_ms = wall_ms() + self.ahead_ms + self.every_ms
        return {
            _firing(self.name, at_ms, era): at_ms
            for at_ms in range(self.earliest_ms, until_ms, self.every_ms)
            for era in self._eras
        }

    def firings(self) -> list[tuple[str, int]]:
        """The task's id and the time of each effect that is in the sink."""
        known = self.times()
        return [(name, known[name]) for name, _, _ in self.cluster.sink.read() if name in known]

    def effects(self) -> Counter[int]:
        """How often each of its times took effect."""
        return Counter(at_ms for _, at_ms in self.firings())

    def fired_between(self, from_ms: int, until_ms: int) -> int:
        """How many of the times between these took effect."""
        return sum(from_ms < at_ms <= until_ms for at_ms in self.effects())

    def wait_for(self, more: int) -> None:
        wanted = len(self.effects()) + more
        eventually(f"{wanted} firings of {self.name}", lambda: len(self.effects()) >= wanted)

    def end(self) -> dict[str, Any]:
        """Pause it, and wait until all that was decided is done: what is to be said of it."""
        self.cluster.api().post(f"/v1/schedules/{self.name}/pause")

        def done() -> dict[str, Any] | None:
            shown: dict[str, Any] = self.cluster.api().get(f"/v1/schedules/{self.name}")
            return shown if sum(self.effects().values()) >= shown["fired"] else None

        return eventually(f"all that {self.name} fired took effect", done)

    def tell_history(self) -> None:
        """For checkers of the whole history, where there are others: what fired was submitted."""
        self.cluster.history.submit((parse_id(name) for name in dict(self.firings())), "check")
