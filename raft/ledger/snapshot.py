"""Turns the whole ledger into bytes, and back.

The *ledger* is the replicated record of tasks. Its *map of states* has each task that is neither new nor executed:
ids that are numbers as *runs* (start, count), and ids of 16 bytes (*keys*) one by one. The *executed set* has the
ids of the executed tasks. Equal ledgers give equal bytes, because each table is written either sorted, or in an
order that depends only on the applied commands. The indexes and counters beside the map of states are not written;
they are built again from that map. A snapshot contains the ledger's settings, because answers depend on them. A
replica that restores the snapshot takes them over.

``freeze`` runs on the event loop, so it must be quick. Of the six large tables in ``FrozenState`` it takes only
shallow copies or *views*, which go on showing the old content when the table changes. Another thread makes their
bytes piece by piece, while the loop applies further Raft entries. ``freeze`` encodes all other tables at once, even
``value_permits``, which may be large, too.

    from version 7 on   tag | length | the row | failed tasks | executed set
    before              the row, with the failed tasks and the executed set in it

The *row* is a ``SnapshotRow`` (raft/ledger/snapshot_row.py) as MessagePack, and the *failed* tasks are the dead
(failed for good) and cancelled ones. The row must be in memory as a whole to be decoded. All that follows it is
read piece by piece.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Iterable, Iterator
from heapq import merge

import msgspec
from msgspec.structs import astuple

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.dedup.claims import IdIndex, OpenClaim, Waiting
from oncekeeper.dedup.executed import ExecutedSet
from oncekeeper.dedup.failed import FailedMap
from oncekeeper.dedup.first_submits import FirstSubmits
from oncekeeper.dedup.ids import KEY_BYTES, RANGE_ID_MAX, Ids
from oncekeeper.dedup.overruled import OverruledClaims
from oncekeeper.dedup.runmap import batches
from oncekeeper.dedup.views import in_pieces
from oncekeeper.raft.ledger.absences import GRACES_SINCE
from oncekeeper.raft.ledger.codec import CodecError, seal_pieces
from oncekeeper.raft.ledger.records import Session, WorkerLease
from oncekeeper.raft.ledger.retry_delays import WHOLE_DELAYS_SINCE
from oncekeeper.raft.ledger.snapshot_row import FIELD_COUNTS, SnapshotRow
from oncekeeper.raft.ledger.state import FAILED_APART_SINCE, LedgerState, TaskValue
from oncekeeper.raft.ledger.steering import Steering
from oncekeeper.raft.ledger.transitions import enter
from oncekeeper.raft.ledger.value_table import ValueTable

BINARY_BYTES_MAX = 2**32 - 1
"""The size of the largest byte string in MessagePack. An executed set of some 200 million keys is that large.

Before version 7 the executed set is a byte string in the row. Only if it is larger than this does it follow the
row, and its field in the row is then empty."""
_APART = struct.Struct(">BQ")  # begins a snapshot in which tables follow the row: the tag, the row's length
_APART_TAG = 0xC1  # MessagePack never uses this byte, so no older snapshot begins with it

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[SnapshotRow] = msgspec.msgpack.Decoder(SnapshotRow)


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
            "values": _array(_in_version(value, self._version) for value in values),
            "pasts": _array(self._pasts.items()),
            "lost_fences": _array(self._lost_fences.items()),
            "firsts": [_encoder.encode(self._firsts)],
        }

    def _encode_row(self) -> tuple[list[bytes], list[bytes]]:
        """Returns the bytes of the row: those before the executed set, and behind it."""
        large = self._large_fields()
        fields = [large.get(name, parts) for name, parts in self._fields.items()]
        at = SnapshotRow.__struct_fields__.index("executed")
        return [_array_head(len(fields)), *itertools.chain(*fields[:at])], [
            *itertools.chain(*fields[at + 1 :])
        ]


def freeze(state: LedgerState) -> FrozenState:
    """Returns the state as it is now, ready to be turned into bytes. Later changes of ``state`` do not show."""
    body_fields, setting_fields = FIELD_COUNTS[state.version]
    absent = [state.absent[number] for number in sorted(state.absent)]
    body = SnapshotRow(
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
    row = dict(zip(SnapshotRow.__struct_fields__[:body_fields], astuple(body), strict=False))
    row["settings"] = astuple(state.settings)[:setting_fields]
    return FrozenState(state, {name: [_encoder.encode(field)] for name, field in row.items()})


def _in_version(value: TaskValue, version: int) -> object:
    """Returns a state as this version stores it. Before 7, a running task (``OpenClaim``, with the tag "o") lacks
    ``grace_ms``, the time for which it may run on after its node's or remote worker's registration has expired.
    Before 8, a waiting task (tag "w") lacks ``due_wall_ms``, the end of its delay by the wall clock."""
    if version < GRACES_SINCE and isinstance(value, OpenClaim):
        return "o", value.fence, value.session, value.attempt
    if version < WHOLE_DELAYS_SINCE and isinstance(value, Waiting):
        return "w", value.fence, value.attempt, value.due_ms, value.how, value.at_ms
    return value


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


def _load_states(state: LedgerState, body: SnapshotRow) -> None:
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
