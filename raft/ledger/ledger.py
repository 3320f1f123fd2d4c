"""The ledger: a pure, deterministic function of its commands, defined for every input.

The ledger records which tasks are *claimed* (a node may run them), and how tasks have ended. Each node has a
*replica* of it. Commands come in *proposals*, each of which is one *entry* of the replicated log (not of the task
log). A claim's *fence* is a number that tells it from the task's earlier claims. A node holds claims under its
*session*, a registration that ends if its heartbeats stop. A program *speaks* the versions of the ledger's rules
that it knows.

``effects = ledger.apply(index, payload)``. Replicas that apply the same entries have the same state and give the
same answers; ``digest`` compares them. The ledger reads no clock, and has no I/O or randomness: its time moves only
by the command ``Advance``, and the fence of a claim is the index of its log entry, which only grows (Gray &
Cheriton, Leases, SOSP 1989, for the sessions; Kleppmann, How to do distributed locking, 2016, for why a lease needs
a fence).

What can go wrong: Bytes or commands that break a rule are answered ``Rejected`` and not carried out. An id that a
command cannot act on gets an outcome that says why. A broken invariant raises ``LedgerCorrupt``, and the node must
stop. A node whose program is too old for this ledger must stop too (``NewerLedger``). ``apply`` raises nothing
else.

``apply`` first looks up the *token* of a proposal: its proposer's id and its sequence number. A known token gets
its first answers again, and changes nothing. So it is safe to repeat a proposal while its token is remembered
(raft/ledger/tokens.py has the limits). ``_RULES`` names the function for each command. The state is in
raft/ledger/state.py, and the rules change that of a task through raft/ledger/transitions.py.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.raft.ledger import claims as ledger_claims
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger import queues as ledger_registry
from oncekeeper.raft.ledger import schedules as ledger_schedules
from oncekeeper.raft.ledger import sessions as ledger_sessions
from oncekeeper.raft.ledger import suspects as ledger_suspects
from oncekeeper.raft.ledger.absences import abandon
from oncekeeper.raft.ledger.access import put_access
from oncekeeper.raft.ledger.answers import Answer, Rejected
from oncekeeper.raft.ledger.code_versions import declare
from oncekeeper.raft.ledger.codec import CodecError, decode_proposal, open_snapshot
from oncekeeper.raft.ledger.commands import Proposal
from oncekeeper.raft.ledger.events import Effects, ValuesFreed
from oncekeeper.raft.ledger.expiry import put_off_expiry
from oncekeeper.raft.ledger.input_checks import BadInput
from oncekeeper.raft.ledger.invariants import check_invariants
from oncekeeper.raft.ledger.key_keeping import keep_keys
from oncekeeper.raft.ledger.late_reports import dismiss
from oncekeeper.raft.ledger.leaps import move_schedule
from oncekeeper.raft.ledger.leases import enlist, keep
from oncekeeper.raft.ledger.records import Session
from oncekeeper.raft.ledger.renewal import renew
from oncekeeper.raft.ledger.run_doubts import doubt_runs, trust_runs
from oncekeeper.raft.ledger.schedule_reads import ScheduleReads
from oncekeeper.raft.ledger.settings import LedgerSettings
from oncekeeper.raft.ledger.snapshot import freeze, state_from
from oncekeeper.raft.ledger.state import FAILED_APART_SINCE, Counts, LedgerCorrupt, LedgerState
from oncekeeper.raft.ledger.suspect_listing import SuspectListing
from oncekeeper.raft.ledger.task_state import TaskState
from oncekeeper.raft.ledger.tokens import UINT64_MAX
from oncekeeper.raft.ledger.value_table import VALUES_SINCE
from oncekeeper.raft.ledger.values import (
    admit,
    change_rule,
    expire,
    forget_leads,
    note_lost_merges,
    note_strays,
)
from oncekeeper.raft.ledger.versions import NEWEST, NewerLedger, is_readable, raise_version

__all__ = ["Counts", "Ledger", "LedgerCorrupt", "LedgerSettings", "NewerLedger", "Session", "TaskState"]

DIGEST_BYTES = 16
_CHECKED = (
    "({}, {}, {}, {}, {}, Counts(executed={executed}, claimed={claimed}, suspect={suspect}, held={held}, "
    "dead={dead}, cancelled={cancelled}, retrying={retrying}, allocated={allocated}, merged={merged}, "
    "spared={spared}))"
)
"""The text that ``checksum`` fills in and hashes for a large state. The first five placeholders are the ledger's
version, index, time, next unallocated id and last session. Nodes of different releases compare the result, so the
text must not change."""
CHECKSUM_ITEMS_MAX = 4000
"""A state is large if the tables that ``checksum`` adds up have more *items* than this: rows, each of which may
stand for several consecutive ids. Its checksum then covers only its counts, because a digest of everything would
hold up the node."""
CONTAINER_ITEMS = 32
"""Executed ids that are numbers are stored in blocks of 65,536. For CHECKSUM_ITEMS_MAX, one block counts as this
many items, because hashing it may take as long as hashing so many rows. Neighbouring full blocks count as one."""

# The function that carries out each kind of command. It checks the command before it changes a task's state, so a
# command that is rejected (``BadInput``) is not carried out in part. It may have made notes by then, such as the
# time of the last claim.
_RULES: Final[Mapping[type, Callable[[LedgerState, Any], Answer]]] = {
    c.Claim: ledger_claims.claim,
    c.Admit: admit,
    c.ForgetLeads: forget_leads,
    c.ChangeRule: change_rule,
    c.NoteStrays: note_strays,
    c.Expire: expire,
    c.PutOffExpiry: put_off_expiry,
    c.NoteLostMerges: note_lost_merges,
    c.Settle: ledger_claims.settle,
    c.Extend: ledger_claims.extend,
    c.Heartbeat: ledger_sessions.heartbeat,
    c.Advance: ledger_sessions.advance,
    c.Join: ledger_sessions.join,
    c.Leave: ledger_sessions.leave,
    c.Lapse: ledger_sessions.lapse,
    c.Abandon: abandon,
    c.Enlist: enlist,
    c.Keep: keep,
    c.RaiseVersion: raise_version,
    c.AllocateIds: ledger_registry.allocate_ids,
    c.StartIds: ledger_registry.start_ids,
    c.Testify: ledger_suspects.testify,
    c.Rule: ledger_suspects.rule,
    c.Dismiss: dismiss,
    c.DoubtRuns: doubt_runs,
    c.TrustRuns: trust_runs,
    c.Cancel: ledger_registry.cancel,
    c.Revive: ledger_registry.revive,
    c.Close: ledger_registry.close,
    c.Hold: ledger_registry.hold,
    c.Renew: renew,
    c.KeepKeys: keep_keys,
    c.PutQueue: ledger_registry.put_queue,
    c.PutClass: ledger_registry.put_class,
    c.PutAccess: put_access,
    c.PutLimit: ledger_registry.put_limit,
    c.PutSchedule: ledger_schedules.put_schedule,
    c.DeleteSchedule: ledger_schedules.delete_schedule,
    c.PauseSchedule: ledger_schedules.pause_schedule,
    c.Declare: declare,
    c.MoveSchedule: move_schedule,
    c.Fire: ledger_schedules.fire,
    c.Launched: ledger_schedules.launched,
}

_UNREADABLE = Proposal(0, 0, ())
"""Stands in the result of ``apply`` for an entry that could not be decoded, or has a command of a later version
than the ledger's."""


class Ledger(ScheduleReads):
    """One replica's ledger. Its base classes have the reads. Only one thread at a time may use it."""

    def __init__(self, bloom_seed: int, settings: LedgerSettings | None = None, speaks: int = NEWEST) -> None:
        """``bloom_seed`` (the seed for hashing the ids of executed tasks) and ``settings`` must be equal on all
        replicas of a cluster.

        ``speaks`` below NEWEST makes the ledger behave like that of an older program (the setting
        ``ledger_version_max``)."""
        self._state = LedgerState(bloom_seed, settings or LedgerSettings(), speaks)
        self._suspect_listing = SuspectListing()

    # --- changes ----------------------------------------------------------------------------------------------

    def apply(self, index: int, payload: bytes) -> Effects:
        """Applies the log entry ``index``. The returned Effects have an answer for each command, and events that
        tell all nodes what has changed. Raises like ``apply_proposal``.

        For bytes that are no proposal, the Effects have a single ``Rejected`` and ``Proposal(0, 0, ())``.
        """
        try:
            proposal = decode_proposal(payload)
        except CodecError as error:
            # Every replica refuses these bytes in the same way. Only the applied index changes.
            return self._pass_over(index, str(error))
        return self.apply_proposal(index, proposal)

    def apply_proposal(self, index: int, proposal: Proposal) -> Effects:
        """Applies a decoded log entry.

        Indexes may have gaps, because some entries only concern the Raft engine. Raises LedgerCorrupt if ``index``
        is not above the last one, or if the state contradicts itself. Raises NewerLedger if the entry upgrades the
        ledger to a version that this program does not know.
        """
        state = self._state
        if state.version < NEWEST and not is_readable(proposal, state.version):
            # The entry has a command that the ledger's present version lacks. Replicas with an older program cannot
            # decode it, and skip the whole entry. This replica must skip it, too, or their states would differ.
            return self._pass_over(index, f"a command is not known in version {state.version} of the ledger")
        self._step(index)
        proposer = proposal.proposer
        sequence = proposal.sequence
        commands = proposal.commands
        if not (0 <= proposer <= UINT64_MAX and 1 <= sequence <= UINT64_MAX):
            return self._refuse(
                index, proposal, "proposer and sequence must fit 64 bits, and sequence be >= 1"
            )
        if len(commands) > state.settings.commands_max:
            limit = state.settings.commands_max
            return self._refuse(index, proposal, f"commands: {len(commands)} are more than {limit}")
        known = state.tokens.recall(proposer, sequence, len(commands))
        if known is not None:
            return Effects(index, proposal, known, (), True)
        state.wall_ms = proposal.wall_ms
        answers = tuple([self._answer(command) for command in commands])
        state.tokens.keep(proposer, sequence, answers, state.now_ms)
        # A handler's option ``per`` limits or orders its tasks for each *value* of some arguments, such as each
        # customer. Tell the nodes for which values the commands have made room, because tasks may wait for that.
        if state.values.freed:
            state.events.append(ValuesFreed(tuple(state.values.freed)))
            state.values.freed.clear()
        events = tuple(state.events)
        state.events.clear()
        return Effects(index, proposal, answers, events)

    def _step(self, index: int) -> None:
        if index <= self._state.index:
            raise LedgerCorrupt(f"entry {index} must be above {self._state.index}, which was applied")
        self._state.index = index

    def _pass_over(self, index: int, reason: str) -> Effects:
        self._step(index)
        return Effects(index, _UNREADABLE, (Rejected(reason),), ())

    def _answer(self, command: object) -> Answer:
        try:
            return _RULES[type(command)](self._state, command)
        except BadInput as bad:
            return Rejected(str(bad))

    def _refuse(self, index: int, proposal: Proposal, reason: str) -> Effects:
        return Effects(index, proposal, (Rejected(reason),) * len(proposal.commands), ())

    # --- the whole state --------------------------------------------------------------------------------------

    def freeze(self) -> Iterator[bytes]:
        """Returns a snapshot of the state as it is now, in pieces. Equal states give equal bytes.

        The call itself encodes most tables, but only takes copies or views of the largest
        (raft/ledger/snapshot.py). Those are encoded while the caller iterates, which takes time in proportion to
        the whole state. Another thread may do that while entries are applied: later entries do not change the
        pieces."""
        return freeze(self._state).sealed()

    def load(self, data: bytes | memoryview | ByteReader) -> Callable[[], None]:
        """Reads a snapshot, and returns a function that replaces the ledger's state by it.

        Another thread may do the reading, because it does not change the ledger. The returned function is fast, and
        is for the thread that applies entries. It also replaces the ledger's version and settings. Raises
        CodecError if the bytes are no snapshot of this cluster, NewerLedger if this program does not know their
        version.
        """
        version, body = open_snapshot(data)
        if version > self._state.speaks:
            raise NewerLedger(version, self._state.speaks)
        loaded = state_from(body, self._state.bloom_seed, self._state.speaks)
        if loaded.version != version:
            raise CodecError(f"the snapshot's head says version {version}, its body says {loaded.version}")

        def become() -> None:
            loaded.executed.succeed(self._state.executed)  # frees the old ids gradually, to avoid a stall
            self._state = loaded
            self._suspect_listing = SuspectListing()

        return become

    def snapshot(self) -> bytes:
        """Returns all pieces of ``freeze`` as one."""
        return b"".join(self.freeze())

    def restore(self, data: bytes | memoryview | ByteReader) -> None:
        """Replaces the ledger's state by this snapshot. Raises like ``load``."""
        self.load(data)()

    def digest(self) -> bytes:
        """Returns 16 bytes that are equal on all replicas that applied the same entries.

        Takes time in proportion to the whole state."""
        return self.digest_later()()

    def digest_later(self) -> Callable[[], bytes]:
        """Returns a function that computes the digest of the state as it is now. Any thread may call it, but only
        once."""
        frozen = freeze(self._state)

        def digest() -> bytes:
            found = hashlib.blake2b(digest_size=DIGEST_BYTES, person=b"oncekeeper-state")
            for piece in frozen.pieces():
                found.update(piece)
            frozen.free()
            return found.digest()

        return digest

    def checksum(self) -> bytes:
        """Returns a quick digest, so that nodes can compare their ledgers often. If the checksums differ, a node
        stops unless a majority of the nodes has the same checksum as it has
        (node/session/ledger_comparison.py).

        For a small state it is ``digest``. For a large one (CHECKSUM_ITEMS_MAX) it covers only numbers, such as the
        index and the counts, and not the ids. Before version 6 of the ledger's rules (VALUES_SINCE), a large state
        has no checksum: the result is empty."""
        state = self._state
        items = state.states.unended.runs + state.states.failed.entries + state.executed.keyed_count
        items += state.tokens.spans + len(state.leases)
        items += state.overruled.entries + state.late_effects.runs
        items += len(state.values.permits) + state.values.starts.total
        items += len(state.firsts)
        items += len(state.values.last_runs) + len(state.values.lost_leads)
        # All nodes must agree on whether a state is large, or equal states would get different checksums. Programs
        # that do not speak version 7 (FAILED_APART_SINCE) do not count the blocks of executed ids. So the blocks
        # count only from that version on, when no such program is left.
        if state.version >= FAILED_APART_SINCE:
            items += state.executed.range_containers * CONTAINER_ITEMS
        if items <= CHECKSUM_ITEMS_MAX:
            return self.digest()
        if state.version < VALUES_SINCE:
            return b""  # releases 0.1.1 and 0.2.0 would get different checksums for the same state
        numbers = state.version, state.index, state.now_ms, state.next_id, state.last_session
        text = _CHECKED.format(*numbers, **msgspec.structs.asdict(state.counts()))
        return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).digest()

    def check_invariants(self) -> None:
        """Raises LedgerCorrupt if the state contradicts itself. Slow, because it reads everything: for tests."""
        check_invariants(self._state)
