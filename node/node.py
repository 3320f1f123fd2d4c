"""The running node: starts the parts that node/wiring.py has built, and joins the cluster.

All of it runs on one event loop. Work that would block the loop runs in the log's thread, the history's thread or
the workers. At the start, first the replica catches up. Then the node compares the ledger with the log, and opens a
session. After that it takes work, and tells the ledger what the work journals of its former incarnations prove.
node/shutdown.py stops it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from msgspec.structs import replace

from oncekeeper.errors import OncekeeperError
from oncekeeper.node.api import Unavailable
from oncekeeper.node.cluster.supervisor import EXIT_BAD_CONFIG
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.leader.schedule_declarer import LoadedCode, ScheduleDeclarer
from oncekeeper.node.mode import NodeMode
from oncekeeper.node.pools.events import (
    WorkerStartError,
)
from oncekeeper.node.ports import HttpPart, Parts
from oncekeeper.node.recovery.copied import OldCopy, forget_older_journals
from oncekeeper.node.recovery.outbox_rows import until_rows_are_moved
from oncekeeper.node.recovery.recovery import Recovery
from oncekeeper.node.remote.newest_handlers import newest_handlers
from oncekeeper.node.wiring import Wiring
from oncekeeper.raft.ledger.answers import Answer
from oncekeeper.raft.ledger.commands import Command
from oncekeeper.raft.replica import Replica
from oncekeeper.text.words import counted
from oncekeeper.worker.messages import HandlerInfo

_log = logging.getLogger("oncekeeper.node")

TICK_MS = 1_000  # how often to read the log in any case, because a wake-up may have been lost
STORING_TICKS = 30


class Node(Wiring):
    _storing_ticks = 0
    admit_application: Callable[[str, Iterable[HandlerInfo]], Awaitable[None]] | None = None
    """Gets the name and the handlers of the application before the node joins. May raise OncekeeperError."""

    def __init__(self, parts: Parts, mode: NodeMode) -> None:
        super().__init__(parts, mode)
        self._declarer = self.jobs.schedules.declarer = ScheduleDeclarer(
            self.ledger,
            node=self.config.node_id,
            wall_ms=self.clock.wall_ms,
            is_leader=self.jobs.leads,
            own_code=self._loaded_code if self.config.app else None,
            of_workers=lambda keeps_unused: newest_handlers(self.ledger, keeps_unused),
            propose=self._answers_to,
            notes=self.notes,
        )

    def _loaded_code(self) -> LoadedCode | None:
        return LoadedCode(self.pools.handlers, self.pools.source) if self._has_newest_code else None

    async def _answers_to(self, commands: tuple[Command, ...]) -> tuple[Answer, ...]:
        return (await self.proposer.propose(commands)).answers

    def callback_failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """The event loop's exception handler.

        Stops the node if one of its own callbacks failed: otherwise the node would look alive, and do nothing. An
        error of one connection or request ends only that connection or request.
        """
        error = context.get("exception")
        if isinstance(error, Exception) and "handle" in context and "transport" not in context:
            self._fatal(error)
        elif isinstance(error, RuntimeError) and "the handler is closed" in str(error):
            _log.debug("a connection has ended: %s", error)  # uvloop's TLS answers a peer that has given up
        else:
            loop.default_exception_handler(context)

    async def run(self, http: HttpPart) -> int:
        """Runs the node, and ``http`` with it, until ``stop``, or until a part can no longer be trusted.

        Returns the process's exit code.
        """
        self.assignment.start(self._pacer.woken)
        self.delays.watch()
        await self.parts.wake.listen(self._pacer.woken)
        if self._rollback is not None:
            await self._rollback.compare()
        await http.start()
        await self.replica.start()
        if self._rollback is not None:
            self._spawn(self._rollback.run())
        if self.parts.shipping is not None:
            self._spawn(self.parts.shipping.run())
        self._spawn(self._take_part())
        if isinstance(self.replica, Replica):
            self._spawn(self._follow_members(self.replica))
        await self._stop.wait()
        _log.info("stopping")
        await self._shutdown.wind_down(http)
        return self._shutdown.exit_code or (EXIT_BAD_CONFIG if self._is_removed else 0)

    async def _take_part(self) -> None:
        """Catches up with the cluster, opens a session, and begins to take work."""
        await asyncio.gather(self._caught_up(), self._start_pools())
        # We may have caught up with a leader that does not know yet that it was deposed. Its ledger may lack a
        # later incarnation of this node, and joining under that number would continue its session and its claims.
        while not await self._barrier():
            await asyncio.sleep(0.02)  # barrier() returns at once if the replica is being closed
        seen = self.ledger.last_incarnation(self.config.node_id)
        if self.parts.incarnations.is_behind(seen):
            self.parts.incarnations.distrust()
            raise OldCopy(self.config.data_dir, seen)
        forget_older_journals(self.parts.evidence, self.incarnation, seen)
        self.parts.incarnations.joins()
        # The ledger may know this process's incarnation number already: the numbers come from the clock's seconds,
        # and a new disk or a copy does not know the earlier ones. Joining under a known number would continue an
        # earlier incarnation's session.
        self.incarnation = self._next_incarnation(seen + 1)
        await self.jobs.versions.raise_new_ledger()
        await self._be_admitted()
        await self.jobs.catch_up()
        self.runners.begin()
        if self.config.app and self._has_newest_code:
            self.jobs.schedules.declare(self.runners.handlers)
        self.jobs.start()
        self._spawn(self._declarer.run())
        self._spawn(self._committer.run())
        self._spawn(self._reach.run())
        self._spawn(self._tick())
        if self.config.app or self.config.coordinate_only:
            self._spawn(self.fitness.run())
        if self.deployer is not None:
            self._spawn(self.deployer.follow())
        self._spawn(self.session.run(self.incarnation))

    async def _be_admitted(self) -> None:
        """Returns when the ledger is known to belong to the log. Recovers the cluster first if a note says so."""
        await self.mode.skip_lost_ids(self.ledger, RetryingLog(self.log, self.notes), self.proposer)
        while self.is_restored or not self.guard.is_admitted:
            if self.is_restored or self.parts.restore_note.at_ms():
                self.is_restored = True
                await self._recover()
            await self.guard.until_admitted()
        if self.replica.is_leader:
            self.jobs.begin_to_lead()
        self.mode.admitted(is_stopping=self._stop.is_set())

    async def until_ids_are_safe(self, timeout_ms: int) -> None:
        """Waits until the ledger may give out ids. Raises Unavailable."""
        until_ms = self.clock.monotonic_ms() + timeout_ms
        while not self.guard.is_admitted:
            if self.is_restored:
                raise Unavailable("the cluster is being recovered, and gives out no ids until that is done")
            if "generation" in self.notes or self.clock.monotonic_ms() > until_ms:
                late = f"the ledger could not be asked within {timeout_ms} ms: this node has not joined yet"
                raise Unavailable(self.notes.get("generation", late + self.requests.advice))
            await asyncio.sleep(0.02)

    async def _recover(self) -> None:
        await self.mode.until_recovery_may_begin()
        has_outbox = any(info.has_outbox for info in self.pools.handlers.values())
        if has_outbox:
            # Workers serve the outbox from their first lease on. This one is over already, so no task starts.
            self.pools.set_lease(self.clock.lease_ms() * 1_000_000)
            await until_rows_are_moved(self.pools.outbox.look)
        # The work journals do not name this incarnation. So nobody testifies that the tasks that are put in doubt
        # under it never started.
        alone = self.parts.incarnations.next()
        log = RetryingLog(self.log, self.notes)
        # Nodes with another ledger may have used the log, and may still do so.
        may_log_be_ahead = self._is_log_remote and not self.mode.is_ledger_with_log
        recovery = Recovery(
            self.parts.restore_note,
            self.config,
            self.ledger,
            log,
            self.proposer,
            alone,
            self.jobs.fire_for_recovery,
            may_log_be_ahead,
            finished=self.parts.finished,
            has_outbox=has_outbox,
        )
        await recovery.run(self.clock.wall_ms())
        self.incarnation = self._next_incarnation(alone + 1)
        self.is_restored = False
        self.guard.hurry()

    async def _caught_up(self) -> None:
        await self.mode.until_ready(self.replica, self.clock)
        self._spawn(self.guard.run())

    async def _start_pools(self) -> None:
        if self.deployer is not None:
            await self.deployer.begin()
        if not self.config.app and not self.config.coordinate_only:
            return
        await self.pools.start()
        if wrong := self._check_handlers(self.pools.handlers):
            raise WorkerStartError(wrong)
        if self.admit_application is not None:
            try:
                await self.admit_application(self.pools.application, self.pools.handlers.values())
            except OncekeeperError as error:
                raise WorkerStartError(str(error)) from None
        slots = {lane: count for lane, count in self.parts.slots.items() if lane not in self._sized}
        self._feed(replace(self.runners.known(slots), without_spare=self.parts.without_spare))

    # --- once a second --------------------------------------------------------------------------------------

    async def _tick(self) -> None:
        while True:
            wake_ms = self.clock.monotonic_ms() + TICK_MS
            await asyncio.sleep(TICK_MS / 1000)
            self.counts.loop_lags.add(max(0.0, self.clock.monotonic_ms() - wake_ms) / 1000)
            self._woken(None)
            self._compare_ledgers()
            self.assignment.refresh()
            _ = self.parts.ring.writes  # reads the keys again if it is time, also while there are no tasks
            self.runners.release_after_pauses()
            self.pools.forget_doubts(self._open_fences)
            self._note_storing()

    def _note_storing(self) -> None:
        """Such tasks have no time limit, so somebody must see them. A short wait is no news."""
        storing = self.pools.storing
        self._storing_ticks = self._storing_ticks + 1 if storing else 0
        if self._storing_ticks > STORING_TICKS:
            self.notes["storing"] = (
                f"results or submits of {counted(storing, 'finished task')} cannot be stored yet"
            )
        else:
            self.notes.pop("storing", None)

    def _open_fences(self) -> set[int]:
        left = {run.suspect.fence for run in self.ledger.suspects_of(self.config.node_id)}
        return left | {fence for _, fence, _ in self.ledger.open_claims(self.session.session)}

    def _compare_ledgers(self) -> None:
        differing = self._comparison.compare()
        if differing and "ledger" not in self.notes:
            text = f"the ledger of {differing} differs from that of this node"
            self.notes["ledger"] = text
            _log.critical("%s", text)
        elif not differing:
            self.notes.pop("ledger", None)

    # --- what people see ------------------------------------------------------------------------------------

    @property
    def takes_work(self) -> bool:
        joined = self.session.session != 0 and not self.session.fenced
        has_runners = bool(self.pools.handlers) or self.config.coordinate_only
        return joined and has_runners and not self._stop.is_set() and not self.fitness.lacks

    async def barrier(self, timeout_ms: int) -> None:
        if not await self.replica.barrier(timeout_ms):
            late = f"no leader confirmed within {timeout_ms} ms that this node is up to date"
            raise Unavailable(late + self.requests.advice)
