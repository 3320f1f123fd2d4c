"""Nodes without workers of their own, which all give tasks to one remote worker, in virtual time."""

from __future__ import annotations

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.fleet_messages import RemoteWorker
from oncekeeper.node.remote.remote_workers import FOLLOWED_POLL_MS
from oncekeeper.raft.ledger.commands import Enlist
from oncekeeper.worker.messages import Ended
from tests.support.busy_cluster import BusyNode, BusyWorld

LOAD_MS = 10
"""How long the news of a node's load gathers before it is sent."""


class SharingNode(BusyNode):
    world: SharedWorkerWorld

    def perform(self, effect: m.Effect) -> None:
        if isinstance(effect, m.TellLoad):
            self.later(LOAD_MS, self._tell_load)
        elif isinstance(effect, m.Dispatch) and effect.is_adopted:
            # No node dies here, so the worker answers that another one follows the tasks.
            whole = ((0, len(effect.work.ids)),)
            self.later(
                2 * self.latency_ms, self.feed, m.Unfollowed(effect.work.number, whole, FOLLOWED_POLL_MS)
            )
        else:
            super().perform(effect)

    def _tell_load(self) -> None:
        news = m.OthersUse(self.name, self.coordinator.take_load())
        for node in self.world.nodes.values():
            if node is not self:
                node.later(self.latency_ms + node.latency_ms, node.feed, news)

    def _start(self) -> None:
        """The worker refuses a task if all its slots are taken, as a real one does with long tasks."""
        for _ in range(len(self._waiting)):
            if sum(len(node.running) for node in self.world.nodes.values()) < self.threads:
                self._start_next()
            else:
                work, at, _ = self._waiting.popleft()
                self._report(work, at, Ended.NOT_STARTED, 0)


class SharedWorkerWorld(BusyWorld):
    def new_node(self, name: str, incarnation: int) -> SharingNode:
        return SharingNode(self, name, incarnation)

    def connect_worker(self, slots: int) -> None:
        (joined,) = self.propose((Enlist("w", 1, 600_000, code=bytes(16), handlers=b"."),))
        takes = dict.fromkeys(self.handlers, "")
        worker = RemoteWorker(joined.session, "w", frozenset(), bytes(16), takes, {"io": slots})
        for node in self.nodes.values():
            node.threads = slots
            node.feed(m.HandlersKnown(node.handlers, {}, remote=frozenset(self.handlers)))
            node.feed(m.WorkerReached(worker.lease, worker))

    def _watch(self) -> None:
        """A node's threads say nothing here, because the other nodes use the same ones."""
