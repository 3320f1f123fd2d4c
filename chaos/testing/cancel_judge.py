"""Cancels the runs of a scenario in memory, and judges what that leaves behind."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from oncekeeper.chaos.testing.memory_cluster import InMemoryCluster
from oncekeeper.chaos.testing.world import WorldAsNode, at_once
from oncekeeper.errors import Refused
from oncekeeper.log.run_port import SummaryCursor
from oncekeeper.node.views.runs.loading import history_of
from oncekeeper.raised.reading import one_line
from oncekeeper.runs.concerns import Concern
from oncekeeper.runs.pages import RunSummary, summary_in

_RUNS_MAX = 10_000


class CancelJudge:
    """``undone``: as in ``CrashPoints.of_runs``."""

    def __init__(self, undone: Callable[[], object] | None) -> None:
        self.is_wanted = undone is not None
        self.faults: list[str] = []
        self._undone = undone
        self._usual_letters = 0
        self._cancelled: set[str] = set()

    def learn(self, cluster: InMemoryCluster) -> None:
        """Looks at a cluster in which nobody has cancelled anything."""
        node = WorldAsNode(cluster._world)
        histories = (at_once(history_of(node, each.opened.run)) for each in _runs(cluster))
        self.is_wanted = self.is_wanted or any(each.debts.is_declared for each in histories)
        self._usual_letters = len(cluster.dead_letters())

    def cancel(self, cluster: InMemoryCluster) -> None:
        for run in (
            each.opened.run for each in _runs(cluster) if not (each.parent or each.state == "pending")
        ):
            with suppress(Refused):  # it has ended
                cluster.client._ask_about_run("POST", run, "cancel", {"force": False})
                self._cancelled.add(run)

    def judge(self, cluster: InMemoryCluster) -> None:
        self.faults = []
        cancelled = self._cancelled
        self._cancelled = set()
        if not cancelled:
            return
        cluster.run_until_idle()
        runs = [each for each in _runs(cluster) if not each.parent]
        for each in runs:
            if each.opened.run in cancelled and not each.is_over:
                self.faults.append(f"{each.opened.workflow} has not ended, and is {each.state}")
        # What a commit() keeps is the code's own choice.
        node = WorldAsNode(cluster._world)
        histories = [at_once(history_of(node, each.opened.run)) for each in _runs(cluster)]
        flags = [flagged for each in histories for flagged in each.flags.values()]
        committed = sum(each.cause == Concern.HALF_DONE for each in flags)
        if len(letters := cluster.dead_letters()) > self._usual_letters + committed:
            self.faults.append(f"it leaves dead letters: {'; '.join(letters.values())}")
        if self._undone is not None and not committed and all(each.state != "succeeded" for each in runs):
            try:
                if not self._undone():
                    self.faults.append("not all is undone")
            except AssertionError as error:
                self.faults.append(f"not all is undone: {one_line(error)}")


def _runs(cluster: InMemoryCluster) -> list[RunSummary]:
    found = cluster._world.log.summaries(SummaryCursor(), _RUNS_MAX, newest_first=False)
    return [summary_in(each.text) for each in found]
