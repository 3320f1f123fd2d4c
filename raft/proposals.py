"""The proposals of this replica, and their outcomes.

A *proposal* is a command that this node wants in the Raft log. Its *token* identifies it there: our random
*origin*, and a sequence number. A *link* is the connection to a peer. The *engine* is the Raft implementation,
which takes the commands from here. A node without a disk uses this class, too, with the term 0 and no links
(raft/stored/replica.py).

The outcomes are ``Applied``, ``ProposalRefused`` (it is not in the log, and never will be) and ``Unknown`` (it was
sent, but there was no certain answer in time).

How we know that a sent proposal was lost: Each is sent under a key: the term, and a number that grows with
each new link. Our proposals get into the log in the order of their keys, because a leader accepts only proposals
of its own term, a link delivers in order, and a new link drops what the old one had not delivered. So when an
entry of a later term is applied, or one of our own with a later key, every proposal with an earlier key that was
not applied yet never will be. It is put into the queue again, if its time is not over, and cannot take effect
twice. After a leader's snapshot was installed, all sent proposals are ``Unknown``, because the snapshot may
contain them.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import msgspec
from attrs import define, field

from oncekeeper.raft.messages import ENTRY_BYTES_MAX, INDEX_MAX, NO_OP, TOKEN_END, command, token_numbers

DEADLINE_STEP_S: Final = 0.02
"""Deadlines are rounded up to steps of this length, so that one timer serves many proposals."""
TAKE_BYTES_MAX: Final = 16 * 1024 * 1024
"""One call of ``take`` stops after about so many bytes."""
PROBE_MS: Final = 10_000
"""The timeout of the no-ops that ``barrier`` and ``new_link`` propose."""
PAYLOAD_BYTES_MAX: Final = ENTRY_BYTES_MAX - TOKEN_END


class Applied(msgspec.Struct, frozen=True):
    index: int
    """The index of the proposal's entry."""
    result: Any
    """What this replica's ledger has answered. None for a no-op. For a list of members: True, or None if the leader
    has refused it."""


class ProposalRefused(msgspec.Struct, frozen=True):
    """The proposal is not in the log, and never will be."""

    reason: str


class Unknown(msgspec.Struct, frozen=True):
    """The proposal may have been applied, may be applied later, or was lost."""

    reason: str


Outcome = Applied | ProposalRefused | Unknown

Key = tuple[int, int]
"""The key under which a proposal was sent: the term, and how many links had been made by then
(``Proposals._links_made``)."""


class Pending(msgspec.Struct, eq=False):
    """A proposal that has no outcome yet."""

    sequence: int
    """Its number among this replica's proposals since the start."""
    command: bytes
    """The bytes for the log. Empty once it has its outcome."""
    future: asyncio.Future[Outcome]
    """Gets the outcome."""
    key: Key | None = None  # None: not sent


@define(eq=False, slots=False)
class Proposals:
    """All proposals of one replica. To be used on one event loop only.

    Calls ``wake`` when there are proposals for ``take``."""

    _loop: asyncio.AbstractEventLoop
    _wake: Callable[[], None]
    _applied_term: int
    """The term of the last entry that was applied."""
    _pending_max: int
    """With ``_pending_bytes_max``: further proposals are refused while so many have no outcome."""
    _pending_bytes_max: int
    origin: int = field(factory=lambda: secrets.randbelow(INDEX_MAX) + 1)
    """Random, and new at each start. If we reused an earlier origin, an old entry in the log could be taken for one
    of our new proposals."""

    _sequence = 0
    """The sequence of the newest proposal."""
    _queue: deque[Pending] = field(factory=deque, init=False)
    """The proposals that must be sent, the oldest first. It may still list some whose deadline has passed."""
    _pending: dict[int, Pending] = field(factory=dict, init=False)
    """All proposals without an outcome, sent or not, by sequence."""
    _pending_bytes = 0
    """The size of the commands in ``_pending``."""
    _in_flight: dict[Key, int] = field(factory=dict, init=False)
    """How many of the proposals in ``_pending`` were sent under each key."""
    _links_made = 0
    """How many links to peers were made since the start."""
    _barrier: Pending | None = field(default=None, init=False)
    """The newest proposal of ``barrier``."""
    _deadlines: dict[int, list[Pending]] = field(factory=dict, init=False)
    """The proposals by their deadline, which is counted in steps of DEADLINE_STEP_S."""
    _timer: asyncio.Handle | None = field(default=None, init=False)
    """Fires at the earliest of these deadlines."""
    # The step at which ``_timer`` fires. We cannot ask the handle: uvloop's has no ``when()`` if its time had
    # passed when it was made.
    _timer_step = 0
    _closed = False
    """Whether the replica has stopped."""

    def __len__(self) -> int:
        return len(self._pending)

    # --- new proposals ------------------------------------------------------------------------------------------

    def propose(self, kind: int, payload: bytes, timeout_ms: int) -> asyncio.Future[Outcome]:
        future: asyncio.Future[Outcome] = self._loop.create_future()
        if self._closed:
            future.set_result(ProposalRefused("the replica is not running"))
        elif len(payload) > PAYLOAD_BYTES_MAX:
            limit = f"payload_bytes_max={PAYLOAD_BYTES_MAX}"
            future.set_result(ProposalRefused(f"payload of {len(payload)} bytes is above {limit}"))
        elif len(self._pending) >= self._pending_max or self._pending_bytes > self._pending_bytes_max:
            future.set_result(ProposalRefused(f"{len(self._pending)} proposals are pending: slow down"))
        else:
            self._add(kind, payload, future, timeout_ms)
        return future

    def _add(self, kind: int, payload: bytes, future: asyncio.Future[Outcome], timeout_ms: int) -> Pending:
        self._sequence += 1
        sequence = self._sequence
        pending = Pending(sequence, command(kind, self.origin, sequence, payload), future)
        self._pending[sequence] = pending
        self._pending_bytes += len(pending.command)
        self._queue.append(pending)
        self._expect_by(pending, self._loop.time() + timeout_ms / 1000)
        self._wake()
        return pending

    def barrier(self) -> asyncio.Future[Outcome]:
        """Proposes an entry without effect, and returns its future. Callers share one such entry until it is sent.

        When it is applied, all that was committed before this call is applied here."""
        shared = self._barrier
        if shared is None or shared.key is not None or shared.future.done():
            future: asyncio.Future[Outcome] = self._loop.create_future()
            if self._closed:
                future.set_result(ProposalRefused("the replica is not running"))
                return future
            shared = self._barrier = self._add(NO_OP, b"", future, PROBE_MS)
        return shared.future

    # --- to the engine ------------------------------------------------------------------------------------------

    def take(self, term: int, bytes_max: int) -> list[bytes]:
        """Returns the oldest unsent commands for the engine. From now on they count as sent under this term."""
        queue = self._queue
        if not queue:
            return []
        key = (term, self._links_made)
        commands: list[bytes] = []
        room = min(bytes_max, TAKE_BYTES_MAX)
        while queue and room > 0:
            pending = queue.popleft()
            if pending.sequence not in self._pending:
                continue  # its deadline passed while it waited
            pending.key = key
            commands.append(pending.command)
            room -= len(pending.command)
        if commands:
            self._in_flight[key] = self._in_flight.get(key, 0) + len(commands)
        if queue:
            self._wake()
        return commands

    # --- outcomes -----------------------------------------------------------------------------------------------

    def applied(self, index: int, term: int, command_bytes: bytes, result: object) -> None:
        """Call it for each applied entry, in order, also for those of other nodes."""
        if term > self._applied_term:
            self._applied_term = term
            self._lost_before((term, 0))
        origin, sequence = token_numbers(command_bytes)
        if origin != self.origin:
            return
        pending = self._pending.get(sequence)
        if pending is None:
            return
        key = pending.key
        self._resolve(pending, Applied(index, result))
        if key is not None and self._in_flight and min(self._in_flight) < key:
            self._lost_before(key)

    def refused(self, tokens: list[bytes]) -> None:
        """Sends these proposals again. They surely took no effect: the receiver did not lead their term or had no
        room, or the link was gone.

        A node without a disk writes its commands as a row to a shared database instead. It calls this if all
        replicas ignore that row, as they may after the database was restored (raft/stored/rows.py)."""
        lost = []
        for token in tokens:
            # ``token_numbers`` expects a whole command, which has one byte before its token.
            origin, sequence = token_numbers(b"\0" + token)
            pending = self._pending.get(sequence) if origin == self.origin else None
            if pending is not None and pending.key is not None:
                lost.append(pending)
        self._send_again(lost)

    def restored(self, index: int, term: int) -> None:
        """Call it when a leader's snapshot has replaced our state. We cannot see which of our sent proposals it
        contains."""
        self._applied_term = max(self._applied_term, term)
        self.unanswered(f"a snapshot up to index {index} may hold it")

    def unanswered(self, reason: str) -> None:
        """Gives all sent proposals the outcome ``Unknown``."""
        for pending in [p for p in self._pending.values() if p.key is not None]:
            self._resolve(pending, Unknown(reason))

    def new_link(self) -> None:
        """Must be called when a link was made anew, because proposals on the old one may be lost.

        Proposes a no-op under the new key. When it is applied, we know which older proposals were lost."""
        self._links_made += 1
        if self._in_flight and not self._closed:
            self._add(NO_OP, b"", self._loop.create_future(), PROBE_MS)

    def close(self, reason: str) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        for pending in list(self._pending.values()):
            self._resolve(pending, ProposalRefused(reason) if pending.key is None else Unknown(reason))
        self._queue.clear()

    def _lost_before(self, key: Key) -> None:
        self._send_again([p for p in self._pending.values() if p.key is not None and p.key < key])

    def _send_again(self, lost: list[Pending]) -> None:
        """Puts lost proposals to the front of the queue, in their old order."""
        if not lost:
            return
        for pending in lost:
            self._unsend(pending)
        self._queue.extendleft(sorted(lost, key=lambda pending: pending.sequence, reverse=True))
        self._wake()

    def _unsend(self, pending: Pending) -> None:
        key = pending.key
        pending.key = None
        if key is None:
            return
        left = self._in_flight[key] - 1
        if left:
            self._in_flight[key] = left
        else:
            del self._in_flight[key]

    def _resolve(self, pending: Pending, outcome: Outcome) -> None:
        del self._pending[pending.sequence]
        self._pending_bytes -= len(pending.command)
        self._unsend(pending)
        pending.command = b""  # frees memory: _deadlines refers to this object until its deadline
        if not pending.future.done():
            pending.future.set_result(outcome)

    # --- deadlines: in steps of 20 ms, so that one timer serves all proposals -----------------------------------

    def _expect_by(self, pending: Pending, at: float) -> None:
        step = int(at / DEADLINE_STEP_S) + 1
        waiting = self._deadlines.get(step)
        if waiting is not None:
            waiting.append(pending)
            return
        self._deadlines[step] = [pending]
        if self._timer is None or self._timer_step > step:
            self._arm(step)

    def _arm(self, step: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_step = step
        self._timer = self._loop.call_at(step * DEADLINE_STEP_S, self._expire)

    def _expire(self) -> None:
        self._timer = None
        now = self._loop.time()
        for step in sorted(step for step in self._deadlines if step * DEADLINE_STEP_S <= now + 0.001):
            for pending in self._deadlines.pop(step):
                if pending.sequence not in self._pending:
                    continue
                if pending.key is None:
                    self._resolve(pending, ProposalRefused("no leader was reached in time"))
                else:
                    self._resolve(pending, Unknown("no answer in time"))
        if not self._pending:
            self._deadlines.clear()  # otherwise the timer would still fire for proposals that have their outcome
        if self._deadlines:
            self._arm(min(self._deadlines))
