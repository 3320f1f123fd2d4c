"""Asks remote workers what waits in the outboxes. A worker can read only that of its own application, so one
worker of each application that declares an outbox is asked."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Collection, Mapping

from oncekeeper.node.coordinator.base.fleet_messages import RemoteWorker
from oncekeeper.node.pools.outbox_questions import OutboxQuestions
from oncekeeper.node.remote.catalog import Catalog
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.worker.remote_messages import AskOutbox, ToldOutbox


class RemoteOutboxes:
    """``workers`` are those that the node reaches, by their leases. ``is_declared`` is for ``of_newest``."""

    def __init__(
        self,
        catalog: Catalog,
        workers: Mapping[int, RemoteWorker],
        send: Callable[[int, AskOutbox], None],
        is_declared: Callable[[], bool],
        reaches_all: bool,
    ) -> None:
        self._catalog = catalog
        self._workers = workers
        self._send = send
        self._reaches_all = reaches_all
        self._turns = itertools.count()
        self._of_lease: dict[int, OutboxQuestions[int]] = {}
        self._numbers: dict[int, int] = {}  # of the last question to each of those leases
        self._newest_number = -1  # of the last question of ``of_newest``
        self.of_newest = OutboxQuestions(lambda: self._newest(workers), self._ask_newest, is_declared)
        """For when no worker declares an outbox. One of release 0.3.0 may still have one."""

    def declared(self) -> dict[str, list[int]]:
        """Returns the applications with an outbox whose workers this node can reach, each with their leases."""
        found = self._catalog.outbox_leases().items()
        return {
            app: some for app, some in found if self._reaches_all or not self._workers.keys().isdisjoint(some)
        }

    async def looks(self, apps: Mapping[str, list[int]], timeout_s: float) -> dict[str, OutboxLook | None]:
        """Returns what the outbox of each of these applications had. ``apps`` is a part of ``declared()``."""
        found = await asyncio.gather(*(self._look(app, leases, timeout_s) for app, leases in apps.items()))
        return dict(zip(apps, found, strict=True))

    async def _look(self, app: str, leases: list[int], timeout_s: float) -> OutboxLook | None:
        # A worker that takes no work, as while it stops, can still read the outbox. Others need not wait for it.
        lease = self._newest(leases) or max(self._workers.keys() & leases, default=None)
        if lease is None:
            return OutboxLook(trouble=f"no worker of {app} is connected", is_unknown=True)
        if lease not in self._of_lease:
            self._of_lease[lease] = OutboxQuestions(lambda: lease, self._ask, lambda: True)
        return await self._of_lease[lease].look(timeout_s)

    def _newest(self, leases: Collection[int]) -> int | None:
        """Returns the lease of the newest of these workers that takes work. It probably has the newest code."""
        return max(
            (each for each in leases if (worker := self._workers.get(each)) and worker.rooms), default=None
        )

    def _ask(self, lease: int) -> None:
        self._numbers[lease] = next(self._turns)
        self._send(lease, AskOutbox(self._numbers[lease]))

    def _ask_newest(self, lease: int) -> None:
        self._newest_number = next(self._turns)
        self._send(lease, AskOutbox(self._newest_number))

    def heard(self, lease: int, told: ToldOutbox) -> None:
        if told.number == self._newest_number:
            self.of_newest.answered(lease, told.found)
        elif told.number == self._numbers.get(lease):
            self._of_lease[lease].answered(lease, told.found)

    def ask_again(self, lease: int) -> None:
        """As ``OutboxQuestions.ask_again``."""
        self._of_lease.get(lease, self.of_newest).ask_again(lease)

    def forget(self, lease: int) -> None:
        """Call it when the lease has ended, or is absent."""
        self._of_lease.pop(lease, None)
        self._numbers.pop(lease, None)
