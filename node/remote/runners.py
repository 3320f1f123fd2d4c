"""Everything that runs this node's tasks: its own pools, and remote workers. The rest of the node asks here which
handlers there are, and need not know where a Work goes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.node.api import ReachedWorker
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.node.pools.events import AtWork, WorkerStartError
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.node.pools.pulled import PULLED
from oncekeeper.node.pools.questions import Questions
from oncekeeper.node.ports import Parts
from oncekeeper.node.remote.catalog import Catalog
from oncekeeper.node.remote.gateway import Gateway
from oncekeeper.node.remote.remote_workers import RemoteWorkers
from oncekeeper.raft.ledger.commands import Command, Verdict
from oncekeeper.raft.ledger.events import Effects, Resolved
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.sql.outbox_look import OutboxLook, joined_looks, unwatched
from oncekeeper.text.cutting import quoted
from oncekeeper.worker.messages import PAIRED, HandlerInfo, Mode, Part, Work
from oncekeeper.worker.output import PrintedLine

VALIDATE_S: Final = 2.0


class Runners:
    """``on_handlers`` is called when ``handlers`` have changed because of remote workers."""

    def __init__(
        self,
        parts: Parts,
        ledger: Ledger,
        pools: WorkerPools,
        coordinator: Coordinator,
        *,
        propose: Callable[[tuple[Command, ...], int], Awaitable[Effects]],
        recovered_until: Callable[[], Awaitable[int]],
        is_ready: Callable[[], bool],
        feed: Callable[..., None],
        spawn: Callable[[Coroutine[Any, Any, None]], None],
        on_line: Callable[[PrintedLine], None],
        on_handlers: Callable[[], None],
    ) -> None:
        self._config = config = parts.config
        self._ledger = ledger
        self._pools = pools
        self._spawn = spawn
        self._on_handlers = on_handlers
        self._catalog = Catalog(ledger, keeps_unused=not config.app)
        self._merged: tuple[object, object, dict[str, HandlerInfo]] = None, None, {}
        self._has_begun = self._is_connected = False
        self.gateway = Gateway(
            config,
            ledger,
            parts.clock.lease_ms,
            propose=propose,
            recovered_until=recovered_until,
            handlers=lambda: self.handlers,
            is_ready=lambda: self._has_begun and is_ready(),
            on_load=lambda node, load: self.remote.others_use(node, load),
            hides_marks_from=parts.log.hides_marks_from,
        )
        self.remote: RemoteWorkers = RemoteWorkers(
            config,
            ledger,
            parts.clock.lease_ms,
            gateway=self.gateway,
            catalog=self._catalog,
            peers=parts.roster.http,
            connect=parts.connect_peer,
            feed=feed,
            take_load=coordinator.take_load,
            on_line=on_line,
            stats=pools.handler_stats,
        )

    # --- following the ledger -----------------------------------------------------------------------------------

    def begin(self) -> None:
        """Call it when this node's ledger has caught up."""
        self._has_begun = True
        self._spawn(self.gateway.keeper.run())
        self.refresh()

    def refresh(self, leases: Sequence[int] | None = None) -> None:
        """Follows the ledger, in which these leases have begun or ended; None: perhaps any."""
        if not self._has_begun or not self._ledger.codes:
            return
        if self._catalog.refresh():
            if self._config.coordinate_only:
                handlers = self._catalog.handlers.items()
                self._pools.handlers = {name: info for name, info in handlers if info.kind == PULLED}
            self.remote.watch.forget_stops()
            self._on_handlers()
        if not self._is_connected:  # a cluster that has never had a remote worker needs no relay
            self._is_connected = True
            self._spawn(self.remote.routes.run())
        self.remote.refresh(leases)

    def release_after_pauses(self) -> None:
        """Lets go of tasks elsewhere whose claims have changed while their holder, or this node, was absent.
        Call it at intervals."""
        self.remote.release_after_pauses()
        if resumed_at := self.remote.resumed_at:
            self._pools.pulled.lose_closed(
                lambda fence, task_id: fence > resumed_at or self._ledger.holds(ids_of([task_id]), fence)
            )

    # --- handlers -----------------------------------------------------------------------------------------------

    @property
    def handlers(self) -> Mapping[str, HandlerInfo]:
        """Those of this node's application, and those that only remote workers have declared."""
        own = self._pools.handlers
        remote = self._catalog.handlers
        if not remote:
            return own
        if self._merged[0] is not own or self._merged[1] is not remote:
            self._merged = own, remote, remote | own
        return self._merged[2]

    @property
    def knows_handlers(self) -> bool:
        return self._has_begun

    @property
    def handlers_to_tell(self) -> Mapping[str, HandlerInfo]:
        """As ``NodeApi.handlers_to_tell``."""
        ever = Catalog(self._ledger, keeps_unused=True)
        ever.refresh()
        present = {info.app for info in self.handlers.values()}
        return {name: info for name, info in ever.handlers.items() if info.app not in present} | dict(
            self.handlers
        )

    def known(self, slots: Mapping[str, int]) -> m.HandlersKnown:
        remote = frozenset(self._catalog.handlers.keys() - self._pools.handlers.keys())
        return m.HandlersKnown(self.handlers, slots, remote)

    def may_come(self, handler: str) -> bool:
        """Whether a handler that nobody has may come with the next remote worker. Its tasks must wait then: the
        workers may be scaled to zero, or be the last to get new code. Or whether another version of it may come
        back."""
        return self._has_remote and (handler not in self.handlers or self._is_away(handler))

    def _is_away(self, handler: str) -> bool:
        """Whether the handler has several versions, and a worker with one of them has a lease but no connection.
        Arguments that the other workers have refused may fit that one."""
        own = self._pools.handlers.get(handler)
        away = False
        versions = {own.takes} if own is not None else set()
        for lease in self._ledger.all_leases():
            if (takes := (self._catalog.takes(lease.code) or {}).get(handler)) is not None:
                versions.add(takes)
                away |= lease.session not in self.remote.workers
        return away and len(versions) > 1

    @property
    def _has_remote(self) -> bool:
        return self._config.coordinate_only or bool(self._ledger.codes)

    # --- work ---------------------------------------------------------------------------------------------------

    def _is_own(self, handler: str) -> bool:
        return handler in self._pools.handlers or handler not in self._catalog.handlers

    def submit(self, effect: m.Dispatch) -> None:
        if effect.seat is not None:
            self.remote.submit(effect.work, effect.seat, effect.is_adopted)
        elif self._is_own(effect.work.handler) or effect.work.mode is Mode.RUN:
            self._pools.submit(effect.work)
        else:
            self.remote.submit_anywhere(effect.work)

    async def validate(self, handler: str, queue: str, bodies: Sequence[bytes]) -> tuple[int, str] | None:
        """As ``Questions.validate``. If only remote workers could tell, and none answers, all bodies count as fit:
        an autoscaler starts workers only when there are tasks."""
        if self._config.app and self._is_own(handler):
            return await self._pools.questions.validate(handler, bodies)
        if not self.remote.able(handler, queue):
            return None
        try:
            async with asyncio.timeout(VALIDATE_S):
                return await self.remote.questions.validate(handler, bodies, queue)
        except TimeoutError, WorkerStartError:
            return None

    async def count_equal(self, handler: str, queue: str, pairs: Sequence[tuple[bytes, bytes]]) -> int:
        """As ``NodeApi.count_equal``, but raises WorkerStartError."""
        if (questions := self._knowing_types(handler, queue)) is None:
            return 0
        wrong = await questions.validate(handler, [*map(PAIRED.join, pairs)], queue, compares=True)
        return len(pairs) if wrong is None else wrong[0]

    async def result_refusal(self, handler: str, queue: str, result: bytes) -> str:
        questions = self._knowing_types(handler, queue)
        return "" if questions is None else await questions.result_refusal(handler, queue, result)

    def _knowing_types(self, handler: str, queue: str) -> Questions | None:
        """Returns the way to the workers that know the handler's types, if there are any."""
        if self._config.app and self._is_own(handler):
            return None if self._pools.is_foreign else self._pools.questions
        return self.remote.questions if self.remote.able(handler, queue) else None

    async def check(self, work: Work) -> Part:
        return await (self._pools if self._is_own(work.handler) else self.remote).questions.ask(work)

    async def look_at_outbox(self, timeout_s: float) -> OutboxLook | None:
        """Returns what waits in the outboxes of this node's application and of the remote workers'."""
        if self._config.coordinate_only and (apps := self._catalog.unwatched_outboxes()):
            return unwatched(apps)
        look = await self._look_at_outboxes(timeout_s, is_sure=False)
        if self._config.coordinate_only and (keepers := self._catalog.outbox_keepers()):
            return replace(look or OutboxLook(), keepers=keepers)
        return look

    async def sure_look_at_outbox(self, timeout_s: float) -> OutboxLook | None:
        """Like ``look_at_outbox``, but returns None only if a worker has said that there is no outbox."""
        return await self._look_at_outboxes(timeout_s, is_sure=True)

    async def _look_at_outboxes(self, timeout_s: float, is_sure: bool) -> OutboxLook | None:
        outboxes = self.remote.outboxes
        apps = outboxes.declared()
        if not self._config.app:
            if apps:
                return joined_looks(await outboxes.looks(apps, timeout_s))
            return await (outboxes.of_newest.sure_look if is_sure else outboxes.of_newest.look)(timeout_s)
        own = {info.app for info in self._pools.handlers.values() if info.has_outbox} if apps else set()
        if not (others := {app: leases for app, leases in apps.items() if app not in own}):
            return await self._look_at_own_outbox(timeout_s, is_sure)
        here, elsewhere = await asyncio.gather(
            self._look_at_own_outbox(timeout_s, is_sure), outboxes.looks(others, timeout_s)
        )
        return joined_looks(elsewhere | {min(own, default=""): here})

    async def _look_at_own_outbox(self, timeout_s: float, is_sure: bool) -> OutboxLook | None:
        if is_sure:
            return None if self._pools.is_foreign else await self._pools.outbox.sure_look(timeout_s)
        return await self._pools.outbox.look(timeout_s) if self._pools.handlers else None

    def stop_task(self, task_id: TaskId) -> None:
        self._pools.stop_task(task_id)
        self.remote.stop_task(task_id)

    def withhold(self, task_ids: Sequence[TaskId], holder: int) -> None:
        if task_ids:
            self._pools.withhold(task_ids)
            self.gateway.withhold(task_ids, holder)

    def withdraw_checks(self, events: Iterable[object]) -> None:
        """Takes back the checks that wait for a program, if these events of the ledger have resolved their tasks.
        No program may ever come, and a task stays with its check until that has ended."""
        pulled = self._pools.pulled
        if not pulled.waiting:
            return
        rulings = (each for each in events if isinstance(each, Resolved) and each.verdict is not Verdict.HELD)
        if resolved := {(each.fence, task_id) for each in rulings for task_id in each.ids}:
            asyncio.get_running_loop().call_soon(pulled.withdraw_checks, resolved)

    def at_work(self) -> AtWork:
        return self.remote.watch.added_to(self._pools.at_work())

    # --- what people see ----------------------------------------------------------------------------------------

    def reached(self) -> dict[int, ReachedWorker]:
        """Without links, a live lease shows that some other node reaches its worker."""
        elsewhere = () if self.remote.reaches_all else self._ledger.leases
        return dict.fromkeys(elsewhere, ReachedWorker("", 0, False)) | self._reached_here()

    def private_workers(self) -> dict[str, ReachedWorker]:
        found = {} if self.remote.reaches_all else self._reached_here()
        return {str(lease): each for lease, each in found.items()}

    def _reached_here(self) -> dict[int, ReachedWorker]:
        found = {}
        for number, worker in self.remote.workers.items():
            if (route := self.remote.routes.known.get(number)) is not None:
                slots = self._catalog.slots(worker.code, worker.queues, worker.rooms)
                found[number] = ReachedWorker(
                    route.gateway, sum(slots.values()), not worker.rooms, slots.get("async", 0)
                )
        return found

    def _has_lease(self, handler: str, queue: str) -> bool:
        return any(
            queue in lease.queues and handler in (self._catalog.takes(lease.code) or ())
            for lease in self._ledger.leases.values()
        )

    def lacks_worker(self, queue: str, handler: str) -> str:
        """Returns why no worker can get such a task, or its check, now; "" if one can, or if that is not the job
        of remote workers."""
        if not (self._config.takes_tasks and self._has_remote) or handler in self._pools.handlers:
            return ""
        if self.remote.able(handler, queue) if self.remote.reaches_all else self._has_lease(handler, queue):
            return ""
        if not self._ledger.codes:
            return "No remote worker has ever connected"
        if handler not in self._catalog.handlers:
            return f"No remote worker has declared the handler {quoted(handler)}"
        if not (workers := self.remote.workers.values()):
            return "No remote worker is connected"
        if not (serving := [each for each in workers if not each.queues or queue in each.queues]):
            return f"No remote worker serves queue {queue}"
        if any(handler in each.takes for each in serving):
            return "All remote workers for it are stopping"
        return f"No remote worker of queue {queue} has the handler {quoted(handler)}"
