"""The coordinator of a node with the setting ``claims_unseen``, which is for the tests of chaos/.

It imitates a replica of the ledger that is always behind. So the node claims tasks that another node has claimed,
or that are suspects, and the ledger must refuse that. Otherwise such claims are rare, because nodes look at their
own replica first.
"""

from __future__ import annotations

from typing import Any, cast, override

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.raft.ledger.answers import Outcome, Span
from oncekeeper.raft.ledger.commands import Claim
from oncekeeper.raft.ledger.ledger import Ledger


class _UnseenTasks:
    """A replica that does not know a task at the first look, nor a running one that this node has yet to claim.

    The first look alone leads to no claim if the node looks again before it has a free slot, as it does when
    another node asks to borrow the task."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._seen: set[TaskId] = set()
        self.claimed: set[TaskId] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ledger, name)

    def classify(self, ids: Ids) -> tuple[Span, ...]:
        spans = self._ledger.classify(ids)
        hides_claim = any(span.outcome is Outcome.HELD for span in spans) and self.claimed.isdisjoint(ids)
        if self._seen.issuperset(ids) and not hides_claim:
            return spans
        self._seen.update(ids)
        return (Span(len(ids), Outcome.NEW),)


class UnseeingCoordinator(Coordinator):
    def __init__(self, ledger: Ledger, settings: CoordinatorSettings) -> None:
        self._unseen = _UnseenTasks(ledger)
        super().__init__(cast(Ledger, self._unseen), settings)

    @override
    def on(self, event: m.Event, now_ms: int, wall_ms: int, is_last: bool = True) -> list[m.Effect]:
        effects = super().on(event, now_ms, wall_ms, is_last)
        for command in (
            each for effect in effects if isinstance(effect, m.Propose) for each in effect.commands
        ):
            if isinstance(command, Claim):
                self._unseen.claimed.update(command.ids)
        return effects
