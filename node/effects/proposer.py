"""Proposes commands to the ledger, and asks again until it knows their outcome.

A proposal without an answer is *unknown*: it may be in the journals of a majority, or nowhere. So each proposal
has a token (proposer, sequence). If the ledger sees a token again, it does not apply the commands again, but
repeats its first answers. So ``propose`` can ask until it knows, or until its caller's time is up.

The ledger remembers the answers to the last 256 sequences of a proposer, and refuses older ones
(raft/ledger/tokens.py). So a proposal starts only when its sequence is near enough to that of the oldest
proposal that still waits for its answer. The others wait in line.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import assert_never

from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.chaos_hooks import NoRecorder, Recorder
from oncekeeper.node.pools.events import Histogram
from oncekeeper.node.telemetry.stall import WAY_OUT
from oncekeeper.raft.ledger.codec import encode_proposal
from oncekeeper.raft.ledger.commands import Command, Proposal
from oncekeeper.raft.ledger.events import Effects
from oncekeeper.raft.ledger.settings import LedgerSettings
from oncekeeper.raft.ledger.tokens import is_forgotten
from oncekeeper.raft.messages import PAYLOAD
from oncekeeper.raft.port import ReplicaPort
from oncekeeper.raft.proposals import Applied, ProposalRefused, Unknown

ASK_MS = 10_000
"""How long the first attempt waits for its answer. Each further one waits twice as long, because an answer that
comes after its attempt is lost. The replica itself repeats what a new leader or link has lost (raft/proposals.py),
so asking again sooner would only add to the load of a slow cluster."""
ASK_MS_MAX = 600_000
PAUSE_MS = 30  # before the next attempt: about the time until a follower knows a new leader
SPREAD_MAX = LedgerSettings().tokens_per_proposer - 16
"""How far the newest sequence may be above the oldest one without an answer."""


class Window:
    """Gives out sequences. Callers wait while the ledger might otherwise forget an answer that is still needed."""

    def __init__(self, note: Callable[[int], None] | None = None) -> None:
        self._note = note
        self._next = 1
        self._open: dict[int, None] = {}  # sequences whose answers are awaited, ascending
        self._line: deque[asyncio.Future[int]] = deque()

    async def enter(self, deadline: float | None) -> int:
        """Returns the next sequence. Raises TimeoutError at ``deadline``, a time of the loop."""
        if not self._line and self._has_room():
            return self._take()
        turn: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._line.append(turn)
        try:
            async with asyncio.timeout_at(deadline):
                return await turn
        except BaseException:
            if turn.done() and not turn.cancelled():  # our turn came just when our caller gave up
                self.leave(turn.result())
            raise

    def leave(self, sequence: int) -> None:
        """Call it when no more proposals will be made with this sequence."""
        del self._open[sequence]
        while self._line and self._has_room():
            turn = self._line.popleft()
            if not turn.done():
                turn.set_result(self._take())

    def _has_room(self) -> bool:
        return not self._open or self._next - next(iter(self._open)) < SPREAD_MAX

    def _take(self) -> int:
        sequence = self._next
        self._next += 1
        self._open[sequence] = None
        if self._note is not None:
            self._note(sequence)
        return sequence


class Proposer:
    def __init__(
        self,
        replica: ReplicaPort,
        name: int,
        wall_ms: Callable[[], int],
        recorder: Recorder | None = None,
        took: Histogram | None = None,
        note: Callable[[int], None] | None = None,
    ) -> None:
        """``name``: 64 random bits, new at each start. Under an old name, the ledger would take new proposals for
        repeated ones. ``recorder`` records every proposal and its answers. ``took`` counts how long they took.
        ``note`` gets each new sequence, in ascending order, before it is proposed."""
        self._replica = replica
        self._recorder = recorder or NoRecorder()
        self._took = took or Histogram()
        self._name = name
        self._wall_ms = wall_ms
        self._window = Window(note)

    @property
    def reaches_majority(self) -> bool:
        """Whether this node is connected to a majority of the voters, so that the ledger can decide."""
        status = self._replica.status()
        linked = {status.node_id, *(name for name, connected in status.links.items() if connected)}
        voters = self._replica.members[1].voters
        # Without voters, a database orders the commands.
        return 2 * len(linked.intersection(voters)) > len(voters) if voters else status.has_quorum

    @property
    def advice(self) -> str:
        """The end of an error about a ledger that does not answer; "" if enough nodes are connected."""
        if self.reaches_majority:
            return ""
        has_voters = self._replica.members[1].voters
        return (
            f". This node reaches no majority. {WAY_OUT}"
            if has_voters
            else ". The database cannot be reached"
        )

    def has_made(self, proposal: Proposal) -> bool:
        return proposal.proposer == self._name

    async def propose(
        self, commands: tuple[Command, ...], timeout_ms: int | None = None, kind: int = PAYLOAD
    ) -> Effects:
        """Proposes commands until their outcome is known. Returns the ledger's answers.

        After ``timeout_ms`` it raises Unavailable (surely not applied) or OutcomeUnknown. Commands
        without a timeout must be safe to apply twice, as claims and settlements are: if the ledger has
        forgotten its answer, they are proposed again under a new token. ``kind`` is the kind of the Raft
        entry (raft/messages.py).
        """
        op = self._recorder.called(commands)
        began = asyncio.get_running_loop().time()
        effects = await self._propose(commands, timeout_ms, kind)
        self._took.add(asyncio.get_running_loop().time() - began)
        self._recorder.answered(op, effects)
        return effects

    async def _propose(self, commands: tuple[Command, ...], timeout_ms: int | None, kind: int) -> Effects:
        deadline = None if timeout_ms is None else asyncio.get_running_loop().time() + timeout_ms / 1000
        while True:
            try:
                sequence = await self._window.enter(deadline)
            except TimeoutError:
                raise Unavailable(
                    f"the ledger could not be asked within {timeout_ms} ms: too many requests wait for its answers"
                ) from None
            try:
                payload = encode_proposal(Proposal(self._name, sequence, commands, self._wall_ms()))
                effects = await self._ask(payload, kind, deadline, timeout_ms)
            finally:
                self._window.leave(sequence)
            if not is_forgotten(effects):
                return effects
            if deadline is not None:
                raise OutcomeUnknown("the ledger has forgotten its answer: it may have been taken")

    async def _ask(
        self, payload: bytes, kind: int, deadline: float | None, timeout_ms: int | None
    ) -> Effects:
        """Proposes the payload, again and again under its one token, until there is an answer."""
        loop = asyncio.get_running_loop()
        maybe_applied = False
        ask_ms = ASK_MS
        while True:
            left_ms = ask_ms if deadline is None else min(ask_ms, int((deadline - loop.time()) * 1000))
            if left_ms <= 0:
                if maybe_applied:
                    raise OutcomeUnknown(
                        f"no answer of the ledger within {timeout_ms} ms: it may have been taken{self.advice}"
                    )
                raise Unavailable(
                    f"the ledger could not be asked within {timeout_ms} ms: no leader is known{self.advice}"
                )
            outcome = await self._replica.propose(payload, timeout_ms=left_ms, kind=kind)
            match outcome:
                case Applied():
                    assert isinstance(outcome.result, Effects)
                    return outcome.result
                case ProposalRefused():
                    pass  # it is surely in no journal; ask again, because there may be a leader soon
                case Unknown():
                    maybe_applied = True
                    ask_ms = min(2 * ask_ms, ASK_MS_MAX)
                case _:
                    assert_never(outcome)
            await asyncio.sleep(PAUSE_MS / 1000)
