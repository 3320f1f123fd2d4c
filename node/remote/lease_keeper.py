"""Proposes what the workers of one gateway need of the ledger. All that has gathered shares a proposal, because
hundreds of workers may come at once, and each renews its lease every few seconds."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress

from attrs import define, field
from msgspec.structs import replace

from oncekeeper.dedup.claims import cut
from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.links import packed
from oncekeeper.node.pools.evidence import Evidence
from oncekeeper.node.session.testimony import testimonies
from oncekeeper.raft.ledger.answers import Answer, Done
from oncekeeper.raft.ledger.commands import (
    Command,
    Enlist,
    Fact,
    Keep,
    Result,
    Settle,
    Settlement,
    Testify,
    Testimony,
)
from oncekeeper.raft.ledger.events import Effects
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.records import WorkerLease
from oncekeeper.raft.ledger.versions import fact_in
from oncekeeper.raft.messages import ENTRY_BYTES_MAX
from oncekeeper.worker.remote_messages import Outcomes, Statement

COMMANDS_MAX = 500
BYTES_MAX = ENTRY_BYTES_MAX // 2
"""Raft refuses a proposal that is too large, and with it the renewals of all other workers."""
_FACTS = {int(fact): fact for fact in Fact}


@define(eq=False, slots=False)
class LeaseKeeper:
    """``on_renewed`` gets each lease with the time of its ping, when the ledger has applied the renewal. The lease
    may have been gone by then."""

    _ledger: Ledger
    _propose: Callable[[tuple[Command, ...], int], Awaitable[Effects]]
    _recovered_until: Callable[[], Awaitable[int]]
    _on_renewed: Callable[[dict[int, int]], None]
    _round_ms: int

    _pings: dict[int, int] = field(factory=dict, init=False)
    _asked: list[tuple[Command, asyncio.Future[Answer]]] = field(factory=list, init=False)
    _closing: dict[int, tuple[Command, ...]] = field(factory=dict, init=False)  # by lease
    _has_work: asyncio.Event = field(factory=asyncio.Event, init=False)
    _is_urgent: asyncio.Event = field(factory=asyncio.Event, init=False)

    def renew(self, lease: int, clock_ms: int, is_urgent: bool) -> None:
        self._pings[lease] = clock_ms
        self._has_work.set()
        if is_urgent:
            self._is_urgent.set()

    async def ask(self, command: Command) -> Answer:
        """Raises Unavailable or OutcomeUnknown."""
        answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._asked.append((command, answer))
        self._has_work.set()
        self._is_urgent.set()
        return await answer

    async def testify(self, name: str, statement: Statement) -> None:
        """Tells the ledger what a worker says of a lease that is closed. Raises as ``ask`` does.

        It proves nothing about claims from before a recovery: the worker may have run and forgotten them."""
        oldest = await self._recovered_until()
        runs = (*self._ledger.suspects_of(name), *self._ledger.overruled_under(statement.lease))
        suspects = [
            run for run in runs if run.suspect.session == statement.lease and run.suspect.fence > oldest
        ]
        if not suspects:
            return
        incarnation = suspects[0].suspect.incarnation
        facts = tuple(
            Testimony(one.fence, one.ids, _FACTS.get(one.fact, Fact.STARTED)) for one in statement.outcomes
        )
        for batch in testimonies(suspects, {incarnation: Evidence(True, facts)}, self._ledger.version):
            await self.ask(Testify(name, incarnation + 1, batch))

    def doubted(self, lease: WorkerLease) -> tuple[tuple[int, Ids], ...]:
        """Returns the suspects of a live lease about which its worker has not testified, with their fences. The
        worker's word also counts about those that were resolved without it."""
        runs = (run for run in self._ledger.suspects_of(lease.node) if run.suspect.session == lease.session)
        unheard = (run for run in runs if not run.suspect.testified)
        overruled = self._ledger.overruled_under(lease.session)
        return tuple((run.suspect.fence, run.ids) for run in (*unheard, *overruled))

    def close_claims(self, number: int, outcomes: tuple[Outcomes, ...]) -> None:
        """Closes claims of a live lease by its worker's word. If that fails, the worker says it again.

        Only the owner of a task knows its handler, and so what follows a failure. Therefore a task that has started
        becomes a suspect, about which the worker testifies at once."""
        if (lease := self._ledger.leases.get(number)) is None:
            return
        facts: dict[int, RunMap[Fact]] = {}
        for one in outcomes:
            facts.setdefault(one.fence, RunMap()).set(one.ids, _FACTS.get(one.fact, Fact.STARTED))
        claims = [(fence, ids) for ids, fence, _ in self._ledger.open_claims(number)]
        said = [
            Testimony(fence, part, fact_in(self._ledger.version, fact))
            for fence, ids in (*claims, *self.doubted(lease))
            if fence in facts
            for part, _, fact in cut(ids, facts[fence].spans(ids))
            if fact is not None
        ]
        settlements = tuple(
            Settlement(
                one.fence, one.ids, Result.RELEASED if one.fact is Fact.NEVER_STARTED else Result.DOUBT
            )
            for one in said
        )
        started = tuple(one for one in said if one.fact is not Fact.NEVER_STARTED)
        self._closing[number] = (
            Settle(number, settlements),
            Testify(lease.node, lease.incarnation + 1, started),
        )
        self._has_work.set()

    async def run(self) -> None:
        while True:
            await self._has_work.wait()
            with suppress(TimeoutError):
                async with asyncio.timeout(self._round_ms / 1000):
                    await self._is_urgent.wait()
            await self._round()

    def _next_commands(self) -> tuple[list[tuple[Command, asyncio.Future[Answer]]], list[Command]]:
        """Takes out what fits one proposal. The commands that were asked for come first."""
        groups: list[tuple[Command, ...]] = [
            (each,) for each in _with_each_code_once([command for command, _ in self._asked[:COMMANDS_MAX]])
        ]
        groups = [*groups, *self._closing.values()][:COMMANDS_MAX]
        sizes = itertools.accumulate(len(packed(group)) for group in groups)
        groups = groups[: max(1, sum(size <= BYTES_MAX for size in sizes))]
        asked = self._asked[: len(groups)]
        self._asked = self._asked[len(groups) :]
        for lease in list(self._closing)[: len(groups) - len(asked)]:
            del self._closing[lease]
        return asked, [command for group in groups for command in group]

    async def _round(self) -> None:
        asked, commands = self._next_commands()
        pings = self._pings
        self._pings = {}
        if not (self._asked or self._closing):
            self._has_work.clear()
            self._is_urgent.clear()
        try:
            effects = await self._propose((*commands, Keep(tuple(pings))), max(1_000, 2 * self._round_ms))
        except (Unavailable, OutcomeUnknown) as error:
            for _, future in asked:
                if not future.done():
                    future.set_exception(Unavailable(str(error)))
            for lease, clock_ms in pings.items():
                self.renew(lease, self._pings.get(lease, clock_ms), is_urgent=True)
            return
        for (_, future), answer in zip(asked, effects.answers, strict=False):
            if not future.done():
                future.set_result(answer)
        if isinstance(effects.answers[-1], Done):
            self._on_renewed(pings)


def _with_each_code_once(commands: list[Command]) -> list[Command]:
    seen: set[bytes] = set()
    for at, command in enumerate(commands):
        if isinstance(command, Enlist):
            commands[at] = replace(command, handlers=b"") if command.code in seen else command
            seen.add(command.code)
    return commands
