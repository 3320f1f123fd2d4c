"""A real cluster that has lived for a year (chaos/harness/aging.py)."""

from __future__ import annotations

from typing import Any, Self

from oncekeeper.chaos.harness.aging import Age, age_cluster
from oncekeeper.chaos.harness.waiting import eventually
from tests.support.real_cluster import RealCluster

AGE = Age(keys=300_000, failed=60_000, dead_a_day=10)


class AgedCluster(RealCluster):
    _has_forgotten = False

    def __enter__(self) -> Self:
        """Leaves the nodes stopped."""
        try:
            self.up()
            self.stop()
        finally:
            self.close()
        ledger = age_cluster(self.cluster, AGE)
        self.origin = ledger.snapshot()
        ledger.forget_due()
        self._past = ledger.counts()
        return self

    def wait_up(self, *nodes: str, seconds: float = 0.0) -> None:
        """After the year, also waits until the nodes have forgotten what is due. Then the counts stand still."""
        super().wait_up(*nodes, seconds=seconds)
        if self.origin and not self._has_forgotten:
            self._has_forgotten = eventually(
                "old tasks are forgotten",
                lambda: (
                    (found := self.status()) and found["tasks"]["cancelled"] == found["tasks"]["dead"] == 0
                ),
            )

    def status(self) -> dict[str, Any] | None:
        """Leaves the tasks of the past year out of the counts."""
        status = super().status()
        for state in ("executed", "dead", "cancelled") if status and self.origin else ():
            status["tasks"][state] -= getattr(self._past, state)
        return status
