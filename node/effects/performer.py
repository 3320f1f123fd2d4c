"""Feeds events to the coordinator and performs the effects that it returns.
Sends it a Tick when tasks wait for a time.

    event -> coordinator.on -> effects -> ledger, workers, log, records -> event ...

All of it runs on the node's event loop. An effect that takes time runs as an asyncio task of the node, and its
answer comes back as an event.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from typing import Any, assert_never

from attrs import define, field

from oncekeeper.dedup.claims import cut
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.chaos_hooks import CrashPoint
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.loans import Loan, Wish
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.base.spans import share_out
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.node.effects.delay_effects import DelayEffects
from oncekeeper.node.effects.flow_reader import FlowReader
from oncekeeper.node.effects.log_reader import LogReader
from oncekeeper.node.effects.parker import Parker
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.effects.stray_searcher import StraySearcher
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.node.ports import Clock, GuardPart, RecordsPart
from oncekeeper.node.telemetry.node_counts import NodeCounts
from oncekeeper.node.telemetry.outcome_logger import OutcomeLogger
from oncekeeper.node.telemetry.task_output import TaskOutputs
from oncekeeper.node.telemetry.value_logger import ValueLogger
from oncekeeper.raft.ledger.answers import Answer, Answered, Outcome
from oncekeeper.raft.ledger.commands import Admit, Claim, Command, Result, Settle, Settlement

CONFIRM_AGAIN_MS = 50


@define(eq=False, slots=False)
class Performer:
    """``wake`` tells all nodes that these partitions have new tasks.

    ``may_start`` returns whether the log knows that these tasks may start (node/session/reach.py).

    ``barrier`` waits until our replica of the ledger has caught up, and returns whether it has.

    ``others_have`` returns which handlers other nodes' applications have (see m.OthersAsked). ``spawn``
    runs a coroutine as an asyncio task that the node cancels when it stops. ``on_failed`` gets the error if
    the coordinator or an effect fails.
    """

    _coordinator: Coordinator
    _clock: Clock
    _proposer: Proposer
    _pools: WorkerPools
    _dispatch: Callable[[m.Dispatch], None]
    _tell_load: Callable[[], None]
    _tell_offers: Callable[[], None]
    _borrow: Callable[[m.Borrow], Awaitable[m.Borrowed]]
    _records: RecordsPart
    _log: RetryingLog
    _guard: GuardPart
    _may_start: Callable[[Iterable[TaskSlice]], Awaitable[bool]]
    _reading: LogReader
    _delays: DelayEffects
    _flows: FlowReader
    _strays: StraySearcher
    _crash: CrashPoint
    _counts: NodeCounts
    _outcome_logger: OutcomeLogger
    _value_logger: ValueLogger
    _outputs: TaskOutputs
    _wake: Callable[[set[int]], None]
    _barrier: Callable[[], Awaitable[bool]]
    _others_have: Callable[[frozenset[str]], Awaitable[dict[str, bool | None]]]
    _spawn: Callable[[Coroutine[Any, Any, None]], None]
    _on_failed: Callable[[BaseException], None]

    _events: deque[m.Event] = field(factory=deque, init=False)
    _feeding = False
    _has_ended = False
    _tick_timer: asyncio.TimerHandle | None = field(default=None, init=False)
    _tick_at_ms = 0
    _due_ms: int | None = field(default=None, init=False)  # a timer for an earlier time is kept
    _tick_soon = False

    def __attrs_post_init__(self) -> None:
        self._parker = Parker(self._log, self._wake, self._spawn, self.feed)

    def feed(self, *events: m.Event) -> None:
        """Gives events to the coordinator, and performs its effects.
        Events that these cause are handled in turn."""
        self._events.extend(events)
        if self._feeding:
            return
        self._feeding = True
        try:
            # Catch every error here, also when the event loop called us. Otherwise the node would handle no
            # events any more, but still send heartbeats.
            while self._events and not self._has_ended:
                event = self._events.popleft()
                now_ms = self._clock.lease_ms()
                wall_ms = self._clock.wall_ms()
                for effect in self._coordinator.on(event, now_ms, wall_ms, is_last=not self._events):
                    self._perform(effect)
        except Exception as error:  # noqa: BLE001 - after any error the node stops and is started again
            self._on_failed(error)
        finally:
            self._feeding = False
        self._arm_tick()

    def lend(self, wish: Wish) -> Loan:
        self.soon()
        return self._coordinator.lend(wish, self._clock.lease_ms(), self._clock.wall_ms())

    def end(self) -> None:
        """Ignores all events from now on, because a part of the node failed.
        Its claimed tasks are then in doubt, and the work journals decide."""
        self._has_ended = True

    # --- effects --------------------------------------------------------------------------------------------

    def _perform(self, effect: m.Effect) -> None:
        match effect:
            case m.Propose():
                self._spawn(self._ask(effect))
            case m.Dispatch(work, ready):
                self._dispatch(effect)
                if ready is not None:
                    waited_ms = self._clock.wall_ms() - ready.since_ms
                    self._counts.waited(ready.queue, waited_ms, len(work.bodies), is_delayed=work.due_ms > 0)
            case m.Release(number, at, count):
                self._pools.release(number, at, count)
            case m.TellLoad():
                self._tell_load()
            case m.TellOffers():
                self._tell_offers()
            case m.Borrow():
                self._spawn(self._wish(effect))
            case m.Remember(attempts):
                self._records.add_attempts(attempts)
                self._counts.ended(attempts)
                self._outcome_logger.ended(attempts)
                self._value_logger.ended(attempts)
                self._outputs.ended(attempts)
            case m.CheckUnsure(ids, handler, reason):
                self._outcome_logger.unsure(ids, handler, reason)
            case m.Read():
                # Read in a later turn of the event loop, so that Raft is served between two reads.
                asyncio.get_running_loop().call_soon(self._reading.perform, effect)
            case m.Park(_, tasks, handler, has_attempt):
                if not has_attempt:
                    self._outcome_logger.park(tasks, handler)
                    self._counts.parked(tasks, handler)
                self._parker.park(effect)
            case m.Confirm(ticket):
                self._spawn(self._confirm(ticket))
            case m.Defer() | m.MoveDelayed() | m.EnqueueDue():
                self._spawn(self._delays.write(effect))
            case m.StartWorker(lane):
                self._pools.add_worker(lane)
            case m.AskOthers(handlers):
                self._spawn(self._ask_others(handlers))
            case m.WalkFlows():
                self._spawn(self._walk(effect))
            case m.StraySearch():
                self._spawn(self._search(effect))
            case m.FindArguments():
                self._spawn(self._delays.find_arguments(effect))
            case m.LookUpHandlers():
                self._spawn(self._delays.find_handlers(effect))
            case m.Forward(ticket, tasks):
                self._spawn(self._forward(ticket, tasks))
            case m.LoadDue() | m.LoadLines() if self._delays.may_lag(effect):
                self._spawn(self._delays.load_when_current(effect))
            case m.LoadDue() | m.LoadLines():
                self._delays.load(effect)
            case m.FetchDue() | m.LookUp():
                asyncio.get_running_loop().call_soon(self._delays.read, effect)
            case _:
                assert_never(effect)

    async def _ask(self, effect: m.Propose) -> None:
        commands = effect.commands
        claims = bool(effect.claimed)
        settles = any(isinstance(command, Settle) for command in commands)
        self._crash.reached("before_claim", claims)
        self._crash.reached("before_settle", settles)
        needs_guard = claims or any(isinstance(command, Admit) for command in commands)
        if needs_guard and not await self._guard.may_claim():
            answers = await self._without_claims(commands)
        else:
            answers = (await self._proposer.propose(commands)).answers
            # Check again: the answer may come so late that a recovered cluster has replaced this one.
            if claims and not await self._may_start(_granted(effect, answers)):
                answers = await self._give_back(commands, answers)
        self._crash.reached("after_claim", claims)
        self._crash.reached("after_settle", settles)
        self.feed(m.Answers(effect.ticket, answers))

    async def _without_claims(self, commands: tuple[Command, ...]) -> tuple[Answer, ...]:
        """Proposes all but the claims and the requests for permits. The coordinator asks for those again later."""
        rest = tuple(command for command in commands if not isinstance(command, Claim | Admit))
        answers = iter((await self._proposer.propose(rest)).answers if rest else ())
        return tuple(
            m.LOG_UNCONFIRMED if isinstance(command, Claim | Admit) else next(answers) for command in commands
        )

    async def _give_back(
        self, commands: tuple[Command, ...], answers: tuple[Answer, ...]
    ) -> tuple[Answer, ...]:
        """Releases what was granted. Returns the answers as if the claims had not been proposed."""
        pairs = list(zip(commands, answers, strict=True))
        for claim, answer in pairs:
            if isinstance(claim, Claim) and isinstance(answer, Answered):
                parts = cut(claim.ids, [(span.count, span) for span in answer.spans])
                granted = tuple(
                    Settlement(span.fence, ids, Result.RELEASED)
                    for ids, _, span in parts
                    if span.outcome is Outcome.GRANTED
                )
                if granted:
                    await self._proposer.propose((Settle(claim.lease or claim.session, granted),))
        return tuple(m.LOG_UNCONFIRMED if isinstance(command, Claim) else answer for command, answer in pairs)

    async def _forward(self, ticket: int, tasks: tuple[tuple[int, TaskBatch], ...]) -> None:
        await self._log.run(lambda log: log.append_to(tasks))
        self._wake({partition for partition, _ in tasks})
        self.feed(m.Forwarded(ticket))

    async def _ask_others(self, handlers: frozenset[str]) -> None:
        self.feed(m.OthersAsked(await self._others_have(handlers)))

    async def _wish(self, effect: m.Borrow) -> None:
        self.feed(await self._borrow(effect))

    async def _walk(self, effect: m.WalkFlows) -> None:
        self.feed(await self._flows.walk(effect))

    async def _search(self, effect: m.StraySearch) -> None:
        self.feed(await self._strays.step(effect))

    async def _confirm(self, ticket: int) -> None:
        while not await self._barrier():
            await asyncio.sleep(CONFIRM_AGAIN_MS / 1000)
        self.feed(m.Confirmed(ticket))

    # --- ticks ----------------------------------------------------------------------------------------------

    def soon(self) -> None:
        """Sends one Tick in the next turn of the event loop, however often this is called before."""
        if not self._tick_soon:
            self._tick_soon = True
            asyncio.get_running_loop().call_soon(self._tick)

    def _tick(self) -> None:
        self._tick_soon = False
        self.feed(m.Tick())

    def _arm_tick(self) -> None:
        if self._has_ended:
            return  # the coordinator gets no events, so its due time would stay, and the timer would fire endlessly
        at_ms = self._due_ms = self._coordinator.next_look_ms()
        if at_ms is None or (self._tick_timer is not None and self._tick_at_ms <= at_ms):
            return
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        self._tick_at_ms = at_ms
        delay_s = max(0, at_ms - self._clock.lease_ms()) / 1000
        self._tick_timer = asyncio.get_running_loop().call_later(delay_s, self._timer_fired)

    def _timer_fired(self) -> None:
        self._tick_timer = None
        if self._due_ms is not None and self._due_ms <= self._clock.lease_ms():
            self.feed(m.Tick())
        else:
            self._arm_tick()


def _granted(effect: m.Propose, answers: tuple[Answer, ...]) -> Iterator[TaskSlice]:
    pairs = zip(effect.commands, answers, strict=True)
    of_claims = (answer for command, answer in pairs if isinstance(command, Claim))
    for pieces, answer in zip(effect.claimed, of_claims, strict=True):
        if not isinstance(answer, Answered):
            continue
        if all(span.outcome is Outcome.GRANTED for span in answer.spans):
            yield from pieces
        else:
            yield from (
                part for part, span in share_out(pieces, answer.spans) if span.outcome is Outcome.GRANTED
            )
