"""Turns the whole ledger into bytes, and back.

The *ledger* is the replicated record of tasks. Its *map of states* has each task that is neither new nor executed:
ids that are numbers as *runs* (start, count), and ids of 16 bytes (*keys*) one by one. The *executed set* has the
ids of the executed tasks. Equal ledgers give equal bytes, because each table is written either sorted, or in an
order that depends only on the applied commands. The indexes and counters beside the map of states are not written;
they are built again from that map. A snapshot contains the ledger's settings, because answers depend on them. A
replica that restores the snapshot takes them over.

The ledger's rules have versions. A field that a later version adds must be at the end of ``_Body`` (or of
``LedgerSettings``), with a default. It is written only from that version on (``_FIELDS``), so that the bytes and
digests of older versions stay as they are.

``freeze`` runs on the event loop, so it must be quick. Of the six large tables in ``FrozenState`` it takes only
shallow copies or *views*, which go on showing the old content when the table changes. Another thread makes their
bytes piece by piece, while the loop applies further Raft entries. ``freeze`` encodes all other tables at once, even
``value_permits``, which may be large, too.

    from version 7 on   tag | length | the row (``_Body``, as MessagePack) | failed tasks | executed set
    before              the row, with the failed tasks and the executed set in it

The *row* is the encoded ``_Body``, and the *failed* tasks are the dead (failed for good) and cancelled ones. The
row must be in memory as a whole to be decoded. All that follows it is read piece by piece.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Iterable, Iterator
from heapq import merge

import msgspec
from msgspec.structs import astuple

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.dedup.claims import IdIndex, OpenClaim
from oncekeeper.dedup.executed import ExecutedSet
from oncekeeper.dedup.failed import FailedMap
from oncekeeper.dedup.first_submits import FirstSubmits, FirstSubmitsRow
from oncekeeper.dedup.ids import KEY_BYTES, RANGE_ID_MAX, Ids, TaskId
from oncekeeper.dedup.overruled import LateEffect, Overruled, OverruledClaims
from oncekeeper.dedup.pasts import Past
from oncekeeper.dedup.runmap import batches
from oncekeeper.dedup.views import in_pieces
from oncekeeper.raft.ledger.absences import GRACES_SINCE
from oncekeeper.raft.ledger.codec import CodecError, seal_pieces
from oncekeeper.raft.ledger.limit_queue import LimitTicket
from oncekeeper.raft.ledger.limits import LimitsRow
from oncekeeper.raft.ledger.records import (
    Access,
    Firing,
    HandlerClass,
    KeyKeeping,
    NodeCode,
    NodeSeen,
    Overlap,
    QueueSetting,
    RunDoubt,
    Schedule,
    ScheduleClock,
    Session,
    SetAside,
    WorkerCode,
    WorkerLease,
)
from oncekeeper.raft.ledger.settings import LedgerSettings
from oncekeeper.raft.ledger.state import FAILED_APART_SINCE, LedgerState, TaskValue
from oncekeeper.raft.ledger.steering import Steering, SteeringRow
from oncekeeper.raft.ledger.tokens import ProposerRow
from oncekeeper.raft.ledger.transitions import enter
from oncekeeper.raft.ledger.value_table import AddedRow, ValuesRow, ValueTable


class _Body(msgspec.Struct, frozen=True, array_like=True):
    """The state as it is stored. Unless it says otherwise, a field is that of LedgerState with the same name.

    Only the order of the fields is stored, not their names. Dictionaries are stored as pairs."""

    bloom_seed: int
    """The seed of the hashes in the executed set. Each cluster has its own."""
    settings: LedgerSettings
    index: int  # of the last Raft entry that was applied
    now_ms: int
    """The ledger's own clock. It starts at 0, and only reports of elapsed time (``Advance``) move it."""
    timekeeper: str
    """The node that last reported elapsed time; "": none yet. The first report of a different node adds no time,
    because the former node may have reported the same time already. The exception is a report that lets the clock
    catch up after an outage (see ``database_ms``)."""
    next_id: int
    """The first number of the next range of task ids. The ledger never gives out a lower one."""
    last_session: int
    """The number of the newest *session*, a node's registration; 0: none yet. It is not a count: a session's number
    is the index of the Raft entry that opened it, or the previous session's number plus one if that is higher."""
    sessions: tuple[Session, ...]  # those of the live nodes
    nodes: tuple[tuple[str, NodeSeen], ...]
    """By the node's name: its *incarnation* at its last join, and the ledger's time of that. A node raises this
    number at each start, and after it has lost its session. The ledger refuses a join with a lower one. Beyond the
    setting ``nodes_max``, the node without a session that joined longest ago is forgotten."""
    queues: tuple[tuple[str, QueueSetting], ...]  # those that were ever paused or resumed, by name
    classes: tuple[tuple[str, HandlerClass], ...]  # by handler: its tasks compute or wait, are short or long
    schedules: tuple[tuple[str, Schedule], ...]
    """By name: each schedule's definition, whether it is paused, and up to which time it has fired."""
    proposers: tuple[ProposerRow, ...]
    """The answers to each node's recent batches of commands, so that a repeated batch changes nothing
    (``LedgerState.tokens``)."""
    values: tuple[TaskValue, ...]
    """The distinct states in the map of states (not ``LedgerState.values``). Each is stored once, in the order in
    which ``runs`` and then ``keyed`` first name it. From version 7 on, this field, ``runs`` and ``keyed`` lack the
    failed tasks, which follow the row."""
    runs: tuple[tuple[int, int, int], ...]
    """The map's runs, ascending: (start, count, position in ``values``)."""
    keyed: tuple[tuple[tuple[bytes, ...], int], ...]
    """The map's keys, ascending: (keys, position in ``values``)."""
    executed: memoryview
    """The bytes of the executed set. Empty if they follow the row."""
    firings: tuple[Firing, ...] = ()
    """The tasks that schedules have decided to submit, until the leader reports that the task log has them. So some
    may be in the log already. Snapshots from before there were schedules lack this field and all later ones."""
    version: int = 1  # of the ledger's rules
    limits: LimitsRow = LimitsRow()
    """How many tasks of a queue or handler may run at once, or start within a time, and the running tasks and
    recent starts that count for that. Also each queue's share of the workers (raft/ledger/limits.py)."""
    stopped: tuple[tuple[Ids, str], ...] = ()
    """Tasks that were cancelled while they ran, and by whom. If such a task would wait for another attempt, the
    ledger cancels it instead. A task stays listed while it is *in doubt* (it may or may not have taken effect). It
    is removed if the doubt is left to a person, who then decides whether the task runs again."""
    access: tuple[tuple[str, Access], ...] = ()
    """The people and programs that have an access key of their own, by name. The cluster's token, and the tokens of
    roles, work without being listed here."""
    pasts: tuple[tuple[Ids, Past], ...] = ()
    """What a task's earlier attempts mean for its next: for example, how many were lost in crashes and so use up no
    retry. Few tasks have such a record. It stays until the task is executed or forgotten (dedup/pasts.py)."""
    limit_tickets: tuple[LimitTicket, ...] = ()
    """The queue for ``limits``: each pool of workers, of any node, that a limit has refused a start, sorted by
    the priority and age of its next task (``LedgerState.limits.queue.tickets``)."""
    leases: tuple[WorkerLease, ...] = ()  # the registrations of the live remote workers
    leases_given: int = 0  # how many leases there have ever been; the next one's number follows from it
    codes: tuple[tuple[bytes, WorkerCode], ...] = ()
    """Each list of handlers that remote workers have declared, by the digest of the list."""
    value_permits: ValuesRow = ValuesRow()
    """A handler's option ``per`` limits or orders its tasks for each customer or the like, and such a task runs
    only with a *permit*. This has the permits, and the recent starts that count for each customer's rate (from
    ``LedgerState.values``)."""
    overlaps: tuple[tuple[str, Overlap], ...] = ()
    """By the schedule's name: its last task, and whether it skips a due time while that task has not ended."""
    absent_sessions: tuple[Session, ...] = ()
    """With ``absent_leases``: the silent nodes and remote workers whose tasks may still run
    (``LedgerState.absent``)."""
    absent_leases: tuple[WorkerLease, ...] = ()
    key_keeping: KeyKeeping = KeyKeeping()
    """For how long each node asks the ledger to remember executed keys. The longest time counts: the ledger raises
    ``settings.keyed_retention_ms`` to it at once, or lowers it slowly."""
    queues_of_permits: tuple[tuple[TaskId, str], ...] = ()
    """With a handler's option ``unique="waiting"``, a task that has not started also does the work of later ones,
    which then never run. That must not happen if its queue is paused and theirs is not. So this has the queue of
    each task that can still do the work of later ones, by id (``ValueTable.queues``)."""
    overruled: tuple[tuple[Ids, Overruled], ...] = ()
    """Attempts that were in doubt because their node or worker had gone silent or registered anew, and were then
    declared "not executed": by a person, the handler's option ``on_doubt``, or its function that looks for the
    effect. If the node or worker reports a success after all, that can still prevent a second run. An attempt stays
    listed until its node or worker reports, ``settings.closed_retention_ms`` have passed, or there are too many."""
    late_effects: tuple[tuple[Ids, LateEffect], ...] = ()
    """Tasks that may have taken effect twice, because an attempt in ``overruled`` has finished after all, or still
    ran when its silent node or worker should have killed it. These notes only inform people."""
    added_to_values: AddedRow = AddedRow()
    """The tables that version 8 has added to ``LedgerState.values``, such as the submit times of unique and
    debounced tasks. In ``value_permits`` they would change the bytes of older versions."""
    steering: SteeringRow = SteeringRow()
    """Notes on cancels and reschedules (raft/ledger/steering.py). With them, a person's retry that was sent before
    a cancel cannot undo it, no copy of a rescheduled task starts before the new time, and reschedules of one task
    take turns. They also name the tasks that may finish their present attempt, but get no further one."""
    node_codes: tuple[tuple[bytes, NodeCode], ...] = ()  # the versions of nodes' applications, by digest
    code_of: tuple[tuple[str, bytes], ...] = ()  # the digest that each node has declared last, by its name
    ranks: tuple[tuple[bytes, int], ...] = ()
    """A number for each version of the application's code, which grows in the order in which the versions first
    ran. If nodes run several versions that share a handler, the leader takes the schedules of the one with the
    highest number. A node's version is named by its digest in ``node_codes``, and a remote worker's by its digest
    in ``codes`` followed by that of its source."""
    schedule_clocks: tuple[tuple[str, ScheduleClock], ...] = ()
    """For each schedule whose times have jumped (a changed wall clock, or a long outage), by name: its last jumps,
    and how often the leader has moved it back to before a time that had fired. That count is part of its tasks'
    ids, so such a time can fire again."""
    set_aside: tuple[tuple[str, SetAside], ...] = ()
    """By name: schedules as they were before the leader deleted them or changed their times, kept in case the code
    that declares them comes back. If it does within a day, they go on from the state kept here. The leader asks to
    keep a schedule if that code is an application's newest version and no node runs it. It asks for every schedule
    if ``codes`` is not empty, because any schedule may then be that of a remote worker that has gone. A changed
    schedule is in ``schedules``, too, in its new form."""
    declared_index: int = 0
    """The index of the last Raft entry in which the leader changed the schedules that the code declares. 0: none. A
    change from a leader that has not seen this entry is refused, because it could undo a newer deploy."""
    database_ms: int = 0
    """If the ledger is in PostgreSQL: the database's clock, about at the timekeeper's last report; otherwise, and
    before the first, 0. ``now_ms`` stands still while no node reaches the database. The next report sees the gap by
    this time, and adds it if it is over five seconds, but at most a quarter of the time for which the ledger
    remembers ended tasks."""
    worked_ms: int = 0
    """When the timekeeper made its last report, or a later command asked to run tasks, reported their results, or
    began a wait (by the sender's wall clock); 0 while ``database_ms`` is 0. After a gap, ``now_ms`` gains no more
    than the time since then, so a delay that such a command has just begun is not cut short."""
    firsts: FirstSubmitsRow = FirstSubmitsRow()
    """The task log may have several submits of one id: Kafka stores a repeated idempotency key again, and a program
    that submits without Oncekeeper's client may choose a number that is in use. For such an id, this has a checksum
    of handler, arguments and some options of the first submit that asked to run. A submit with another checksum
    cannot run; an equal one is the same task (dedup/first_submits.py)."""
    lost_fences: tuple[tuple[Ids, int], ...] = ()
    """Ensures that the application gets only one *notice* that a task has failed for good. A node stores the notice
    before it tells the ledger. If the node dies in between, the attempt is put in doubt or given back unstarted,
    and the task may fail again, with a second notice. So this has the *fence* (the Raft index that granted it) of
    each task's first attempt that ended in one of these two ways. A notice's idempotency key contains that fence,
    or the failing attempt's own if the task is not listed here. Both notices thus have the same key.

    A task's fence is removed when the task is executed or forgotten, or when a person's retry or a recovery from a
    backup lets a dead or cancelled task wait again."""
    run_doubt: RunDoubt = RunDoubt()
    """After the task log has lost data, as in a restore from a backup, any workflow that was submitted before
    ``before_ms`` (wall clock; 0: no loss) may repeat a *step*, one of its tasks. So nodes put each step of these
    workflows in doubt instead of running its first attempt, unless it is safe to repeat (``on_doubt="rerun"``).
    That lasts until a person says to trust these workflows, all at once."""
    handler_queues: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """For each handler, the last few queues that its code has declared. Handlers and queues are in the order in
    which they were last declared. A key's id depends on the queue, so after a handler has moved, a node needs these
    to find the key's former ids."""


_FIELDS = {
    1: (18, 22),
    2: (21, 22),
    3: (21, 22),
    4: (22, 22),
    5: (22, 22),
    6: (29, 22),
    7: (33, 22),
    8: (49, 22),
}
"""For each version of the ledger: (how many fields of _Body, how many of LedgerSettings) its snapshots have,
counted from the first. The remaining fields get their defaults when a snapshot is read."""


BINARY_BYTES_MAX = 2**32 - 1
"""The size of the largest byte string in MessagePack. An executed set of some 200 million keys is that large.

Before version 7 the executed set is a byte string in the row. Only if it is larger than this does it follow the
row, and its field in the row is then empty."""
_APART = struct.Struct(">BQ")  # begins a snapshot in which tables follow the row: the tag, the row's length
_APART_TAG = 0xC1  # MessagePack never uses this byte, so no older snapshot begins with it

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[_Body] = msgspec.msgpack.Decoder(_Body)


class FrozenState:
    """A ledger's state as it was at one moment. Another thread may turn it into bytes."""

    def __init__(self, state: LedgerState, fields: dict[str, list[bytes]]) -> None:
        self._version = state.version
        self._fields = fields
        """The fields of the row, by name, each as the pieces of its bytes. Those of the large tables are still
        empty here; ``_encode_row`` puts the real ones in their place."""
        self._unended = state.states.unended.copy()
        """The map of states without the failed tasks. This field and the next five are the copies or views of the
        large tables, which are encoded only later."""
        self._pasts = state.pasts.copy()
        self._lost_fences = state.lost_fences.copy()
        self._failed = state.states.failed.view()
        self._executed = state.executed.view()
        self._firsts = state.firsts.row()
        self._row: tuple[list[bytes], list[bytes]] | None = None
        """The row's bytes before and behind the executed set, once ``pieces`` has made them."""

    def pieces(self) -> Iterator[bytes]:
        """Yields the bytes in pieces, so that other threads can run in between."""
        before, behind = self._row = self._row or self._encode_row()
        if self._version < FAILED_APART_SINCE and (size := self._executed.size) <= BINARY_BYTES_MAX:
            yield from in_pieces((*before, _binary_head(size)))
            yield from self._executed.pieces()
            yield from in_pieces(behind)
            return
        row = (*before, _binary_head(0), *behind)
        yield from in_pieces((_APART.pack(_APART_TAG, sum(map(len, row))), *row))
        if self._version >= FAILED_APART_SINCE:
            yield from in_pieces(self._failed.pieces())
        yield from self._executed.pieces()

    def sealed(self) -> Iterator[bytes]:
        """Yields a snapshot: a header with a checksum (raft/ledger/codec.py), and then the bytes. It calls
        ``pieces`` twice, first for the checksum, so both calls must yield equal bytes."""
        yield from seal_pieces(self._version, self.pieces)
        self.free()

    def free(self) -> None:
        """Frees the old content that the view of the executed set has kept. After this, do not call ``pieces``."""
        self._executed.free()

    def _large_fields(self) -> dict[str, list[bytes]]:
        runs: Iterable[tuple[tuple[int, int], TaskValue]] = self._unended.each_run()
        keys: Iterable[tuple[bytes, TaskValue]] = self._unended.each_key()
        if self._version < FAILED_APART_SINCE:
            runs = merge(runs, self._failed.each_run())
            keys = merge(keys, self._failed.each_key())
        values: dict[TaskValue, int] = {}
        return {
            "runs": _array((*run, values.setdefault(value, len(values))) for run, value in runs),
            "keyed": _array(
                (ids.keys, values.setdefault(value, len(values))) for ids, value in batches((), keys)
            ),
            "values": _array(values if self._version >= GRACES_SINCE else map(_without_grace, values)),
            "pasts": _array(self._pasts.items()),
            "lost_fences": _array(self._lost_fences.items()),
            "firsts": [_encoder.encode(self._firsts)],
        }

    def _encode_row(self) -> tuple[list[bytes], list[bytes]]:
        """Returns the bytes of the row: those before the executed set, and behind it."""
        large = self._large_fields()
        fields = [large.get(name, parts) for name, parts in self._fields.items()]
        at = _Body.__struct_fields__.index("executed")
        return [_array_head(len(fields)), *itertools.chain(*fields[:at])], [
            *itertools.chain(*fields[at + 1 :])
        ]


def freeze(state: LedgerState) -> FrozenState:
    """Returns the state as it is now, ready to be turned into bytes. Later changes of ``state`` do not show."""
    body_fields, setting_fields = _FIELDS[state.version]
    absent = [state.absent[number] for number in sorted(state.absent)]
    body = _Body(
        bloom_seed=state.bloom_seed,
        settings=state.settings,
        index=state.index,
        now_ms=state.now_ms,
        timekeeper=state.timekeeper,
        next_id=state.next_id,
        last_session=state.last_session,
        sessions=tuple(state.sessions[number] for number in sorted(state.sessions)),
        nodes=tuple(sorted(state.nodes.items())),
        queues=tuple(sorted(state.queues.items())),
        classes=tuple(sorted(state.classes.items())),
        schedules=tuple(sorted(state.schedules.items())),
        proposers=state.tokens.rows(),
        values=(),
        runs=(),
        keyed=(),
        executed=memoryview(b""),
        firings=tuple(firing for _, firing in sorted(state.firings.items())),
        version=state.version,
        key_keeping=state.key_keeping,
        limits=state.limits.row(),
        stopped=tuple(state.stopped.items()),
        access=tuple(sorted(state.access.items())),
        limit_tickets=tuple(state.limits.queue.tickets),
        leases=tuple(state.leases[number] for number in sorted(state.leases)),
        leases_given=state.leases_given,
        codes=tuple(sorted(state.codes.items())),
        value_permits=state.values.row(),
        added_to_values=state.values.added_row(),
        queues_of_permits=tuple(state.values.queues.items()),
        overruled=tuple(state.overruled.rows()),
        late_effects=tuple(state.late_effects.items()),
        overlaps=tuple(sorted(state.overlaps.items())),
        absent_sessions=tuple(each for each in absent if isinstance(each, Session)),
        absent_leases=tuple(each for each in absent if isinstance(each, WorkerLease)),
        steering=state.steering.row(),
        node_codes=tuple(sorted(state.node_codes.items())),
        code_of=tuple(sorted(state.code_of.items())),
        ranks=tuple(sorted(state.ranks.items())),
        schedule_clocks=tuple(sorted(state.schedule_clocks.items())),
        set_aside=tuple(sorted(state.set_aside.items())),
        declared_index=state.declared_index,
        database_ms=state.database_ms,
        worked_ms=state.worked_ms,
        run_doubt=state.run_doubt,
        handler_queues=tuple(state.handler_queues.items()),
    )
    row = dict(zip(_Body.__struct_fields__[:body_fields], astuple(body), strict=False))
    row["settings"] = astuple(state.settings)[:setting_fields]
    return FrozenState(state, {name: [_encoder.encode(field)] for name, field in row.items()})


def _without_grace(value: TaskValue) -> object:
    """Returns a state as versions before 7 store it: a running task (``OpenClaim``, with the tag "o") lacks
    ``grace_ms``, the time for which it may run on after its node's or remote worker's registration has expired."""
    return ("o", value.fence, value.session, value.attempt) if isinstance(value, OpenClaim) else value


def _array(items: Iterable[object]) -> list[bytes]:
    """Returns a MessagePack array in pieces. Other threads can run between two items."""
    counter = itertools.count()
    pieces = list(in_pieces(_encoder.encode(item) for item, _ in zip(items, counter, strict=False)))
    return [_array_head(next(counter)), *pieces]


def _array_head(length: int) -> bytes:
    if length < 16:
        return bytes((0x90 + length,))
    return struct.pack(">BH", 0xDC, length) if length < 1 << 16 else struct.pack(">BI", 0xDD, length)


def _binary_head(size: int) -> bytes:
    """Returns the MessagePack header of a byte string of this size."""
    if size < 1 << 8:
        return struct.pack(">BB", 0xC4, size)
    return struct.pack(">BH", 0xC5, size) if size < 1 << 16 else struct.pack(">BI", 0xC6, size)


def state_from(data: ByteReader, bloom_seed: int, speaks: int) -> LedgerState:
    """Returns the state in these bytes. Raises CodecError if they hold none, or that of another cluster.
    ``speaks``: the highest version of the rules that this program knows. It is only stored in the state. The caller
    must first refuse a snapshot whose header has a higher version, as ``Ledger.load`` does."""
    failed = FailedMap()
    try:
        is_apart = data.peek(1) == bytes((_APART_TAG,))
        body = _decoder.decode(data.take(data.unpack(_APART)[1] if is_apart else len(data)))
        numbers = failed.restore(data).items() if body.version >= FAILED_APART_SINCE else ()
        executed = ExecutedSet.restore(data if is_apart else body.executed)
    except (msgspec.DecodeError, RecursionError, ValueError) as error:
        # ValueError includes UnicodeDecodeError. The checksum was right, so the bytes are as they were written: by
        # a program with another format, or with a bug.
        raise CodecError(f"the snapshot does not hold a ledger: {error}") from None
    if body.bloom_seed != bloom_seed:
        raise CodecError(
            f"bloom_seed={body.bloom_seed} of the snapshot must be {bloom_seed}: it is another cluster's"
        )
    try:
        state = LedgerState(bloom_seed, body.settings, speaks)
    except ValueError as error:
        raise CodecError(f"the snapshot's settings cannot be: {error}") from None
    state.version = body.version
    state.index = body.index
    state.now_ms = body.now_ms
    state.timekeeper = body.timekeeper
    state.database_ms = body.database_ms
    state.worked_ms = body.worked_ms
    state.run_doubt = body.run_doubt
    state.next_id = body.next_id
    state.last_session = body.last_session
    state.nodes = dict(body.nodes)
    state.queues = dict(body.queues)
    state.classes = dict(body.classes)
    state.schedules = dict(body.schedules)
    state.overlaps = dict(body.overlaps)
    state.schedule_clocks = dict(body.schedule_clocks)
    state.set_aside = dict(body.set_aside)
    state.declared_index = body.declared_index
    state.node_codes = dict(body.node_codes)
    state.code_of = dict(body.code_of)
    state.ranks = dict(body.ranks)
    state.handler_queues = dict(body.handler_queues)
    state.steering = Steering(body.steering)
    state.firsts = FirstSubmits(body.firsts)
    state.access = dict(body.access)
    state.firings = {(firing.name, firing.at_ms): firing for firing in body.firings}
    state.tokens.load(body.proposers)
    state.executed = executed
    state.key_keeping = body.key_keeping
    state.states.failed = failed
    state.count_by_state.update(numbers)
    state.limits.load(body.limits, body.limit_tickets)
    state.values = ValueTable(body.value_permits, body.added_to_values)
    state.values.queues = dict(body.queues_of_permits)
    for ids, by in body.stopped:
        state.stopped.set(ids, by)
    state.overruled = OverruledClaims(body.overruled)
    for ids, effect in body.late_effects:
        state.late_effects.set(ids, effect)
    for ids, past in body.pasts:
        state.pasts.set(ids, past)
    for ids, fence in body.lost_fences:
        state.lost_fences.set(ids, fence)
    for session in body.sessions:
        state.sessions[session.session] = session
        state.session_of[session.node] = session.session
        state.open[session.session] = IdIndex()
    state.leases_given = body.leases_given
    state.codes = dict(body.codes)
    for lease in body.leases:
        state.leases[lease.session] = lease
        state.lease_of[lease.node] = lease.session
        state.open[lease.session] = IdIndex()
    for holder in body.absent_sessions + body.absent_leases:
        state.absent[holder.session] = holder
        state.open[holder.session] = IdIndex()
    try:
        _load_states(state, body)
    except (IndexError, KeyError) as error:
        raise CodecError(f"the snapshot contradicts itself: {error!r} is named and not there") from None
    except (ValueError, OverflowError) as error:
        raise CodecError(f"the snapshot contradicts itself: {error}") from None
    return state


def _load_states(state: LedgerState, body: _Body) -> None:
    runs: list[list[tuple[int, int]]] = [[] for _ in body.values]
    keys: list[list[bytes]] = [[] for _ in body.values]
    for start, count, number in body.runs:  # in the map's order, so that it only appends
        if not (start >= 1 and 1 <= count <= RANGE_ID_MAX - start + 1):
            raise ValueError(f"run ({start}, {count}) holds what are no ids")
        state.states.change(Ids(((start, count),)), None, body.values[number])
        runs[number].append((start, count))
    for some, number in body.keyed:
        if any(len(key) != KEY_BYTES for key in some):
            raise ValueError(f"a key must have {KEY_BYTES} bytes")
        state.states.change(Ids((), some), None, body.values[number])
        keys[number] += some
    for number, value in enumerate(body.values):
        ids = Ids(tuple(runs[number]), tuple(keys[number]))
        enter(state, ids, len(ids), value)
