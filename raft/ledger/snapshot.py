"""Turns the whole ledger into bytes, and back.

Equal ledgers give equal bytes, because every table is written in an order that depends on its content alone. The
indexes and counters beside the map of states are not written; they are built again from that map. A snapshot
contains the ledger's settings, because answers depend on them. A replica that restores the snapshot takes them
over.

A field that a later version of the ledger adds must be at the end of ``_Body`` (or of ``LedgerSettings``), with a
default. It is written only from that version on (``_FIELDS``), so that the bytes and digests of older versions stay
as they are.

Nearly all bytes of a snapshot are executed keyed ids, 21 bytes each. So ``freeze`` takes only a view of the
executed set, which takes the same time at any size. Another thread makes the bytes piece by piece, while entries
are applied.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

import msgspec
from msgspec.structs import astuple

from oncekeeper.dedup.claims import Held
from oncekeeper.dedup.executed import ExecutedSet, ExecutedView
from oncekeeper.dedup.ids import KEY_BYTES, RANGE_ID_MAX, Ids
from oncekeeper.dedup.pasts import Past
from oncekeeper.raft.ledger.codec import CodecError, seal_pieces
from oncekeeper.raft.ledger.limits import LimitsRow
from oncekeeper.raft.ledger.state import (
    Access,
    Firing,
    HandlerClass,
    LedgerSettings,
    LedgerState,
    NodeSeen,
    Overlap,
    QueueSetting,
    Schedule,
    Session,
    TaskValue,
    WorkerCode,
    WorkerLease,
)
from oncekeeper.raft.ledger.tokens import ProposerRow
from oncekeeper.raft.ledger.value_table import ValuesRow, ValueTable
from oncekeeper.raft.ledger.waiting_line import LinePlace


class _Body(msgspec.Struct, frozen=True, array_like=True):
    bloom_seed: int
    settings: LedgerSettings
    index: int
    now_ms: int
    timekeeper: str
    next_id: int
    last_session: int
    sessions: tuple[Session, ...]
    nodes: tuple[tuple[str, NodeSeen], ...]
    queues: tuple[tuple[str, QueueSetting], ...]
    classes: tuple[tuple[str, HandlerClass], ...]
    schedules: tuple[tuple[str, Schedule], ...]
    proposers: tuple[ProposerRow, ...]
    values: tuple[TaskValue, ...]
    """The distinct values in the map of states, in the order of their first ids."""
    runs: tuple[tuple[int, int, int], ...]
    """The map's runs, ascending: (start, count, position in ``values``)."""
    keyed: tuple[tuple[tuple[bytes, ...], int], ...]
    """The map's keys, ascending: (keys, position in ``values``)."""
    executed: memoryview
    firings: tuple[Firing, ...] = ()
    """Has a default, because snapshots from before there were schedules do not contain it."""
    version: int = 1
    limits: LimitsRow = LimitsRow()
    stopped: tuple[tuple[Ids, str], ...] = ()
    access: tuple[tuple[str, Access], ...] = ()
    pasts: tuple[tuple[Ids, Past], ...] = ()
    places: tuple[LinePlace, ...] = ()
    leases: tuple[WorkerLease, ...] = ()
    leases_given: int = 0
    codes: tuple[tuple[bytes, WorkerCode], ...] = ()
    value_places: ValuesRow = ValuesRow()
    overlaps: tuple[tuple[str, Overlap], ...] = ()


_FIELDS = {1: (18, 24), 2: (21, 24), 3: (21, 24), 4: (22, 24), 5: (22, 24), 6: (29, 24), 7: (29, 24)}
"""How many fields of _Body, and how many of LedgerSettings, are written, by version of the ledger."""

_SETTINGS_AT = _Body.__struct_fields__.index("settings")
_EXECUTED_AT = _Body.__struct_fields__.index("executed")
_ARRAY = struct.Struct(">BH")

BINARY_BYTES_MAX = 2**32 - 1
"""The largest byte string in MessagePack: some 200 million keyed ids.

A larger executed set is written behind the MessagePack data, in which its field is then empty. Before that data
come a mark and its length. The mark is a byte that MessagePack never uses."""
_APART = struct.Struct(">BQ")
_APART_MARK = 0xC1

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[_Body] = msgspec.msgpack.Decoder(_Body)


class FrozenState:
    """A ledger's state as it was at one moment. Another thread may turn it into bytes."""

    def __init__(self, version: int, before: bytes, executed: ExecutedView, behind: bytes) -> None:
        self._version, self._before, self._executed, self._behind = version, before, executed, behind

    def pieces(self) -> Iterator[bytes]:
        """Yields the bytes, in pieces of about a MiB."""
        yield self._before
        yield from self._executed.pieces()
        yield self._behind

    def sealed(self) -> Iterator[bytes]:
        """Yields a snapshot: a header with a checksum (raft/ledger/codec.py), and then the bytes."""
        size = len(self._before) + self._executed.size + len(self._behind)
        yield from seal_pieces(size, self._version, self.pieces)
        self.free()

    def free(self) -> None:
        """Frees what was kept for the pieces. The caller must ask for no more pieces."""
        self._executed.free()


def freeze(state: LedgerState) -> FrozenState:
    """Returns the state as it is now, ready to be turned into bytes. ``state`` may change meanwhile."""
    values: dict[TaskValue, int] = {}
    runs: list[tuple[int, int, int]] = []
    keyed: list[tuple[tuple[bytes, ...], int]] = []
    for ids, value in state.states.items():
        number = values.setdefault(value, len(values))
        runs += [(start, count, number) for start, count in ids.runs]
        if ids.keys:
            keyed.append((ids.keys, number))
    body_fields, setting_fields = _FIELDS[state.version]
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
        values=tuple(values),
        runs=tuple(runs),
        keyed=tuple(keyed),
        executed=memoryview(b""),
        firings=tuple(firing for _, firing in sorted(state.firings.items())),
        version=state.version,
        limits=state.limits.row(),
        stopped=tuple(state.stopped.items()),
        access=tuple(sorted(state.access.items())),
        pasts=tuple(state.pasts.items()),
        places=tuple(state.limits.line.places),
        leases=tuple(state.leases[number] for number in sorted(state.leases)),
        leases_given=state.leases_given,
        codes=tuple(sorted(state.codes.items())),
        value_places=state.values.row(),
        overlaps=tuple(sorted(state.overlaps.items())),
    )
    row = list(astuple(body)[:body_fields])
    row[_SETTINGS_AT] = astuple(state.settings)[:setting_fields]
    # Together these are the bytes that the encoder would make of the whole row, except for those of the executed
    # set.
    fields = [_encoder.encode(field) for field in row]
    executed = state.executed.view()
    before = b"".join((_ARRAY.pack(0xDC, len(fields)), *fields[:_EXECUTED_AT]))
    behind = b"".join(fields[_EXECUTED_AT + 1 :])
    if executed.size > BINARY_BYTES_MAX:
        row_bytes = before + _binary_head(0) + behind
        return FrozenState(state.version, _APART.pack(_APART_MARK, len(row_bytes)) + row_bytes, executed, b"")
    return FrozenState(state.version, before + _binary_head(executed.size), executed, behind)


def _binary_head(size: int) -> bytes:
    """Returns the MessagePack header of a byte string of this size."""
    if size < 1 << 8:
        return struct.pack(">BB", 0xC4, size)
    return struct.pack(">BH", 0xC5, size) if size < 1 << 16 else struct.pack(">BI", 0xC6, size)


def state_from(data: bytes | memoryview, bloom_seed: int, speaks: int) -> LedgerState:
    """Returns the state in these bytes. Raises CodecError if they hold none, or that of another cluster."""
    apart = None
    try:
        if data[:1] == bytes((_APART_MARK,)):
            row_at = _APART.size
            row_end = row_at + _APART.unpack_from(data)[1]
            data, apart = data[row_at:row_end], data[row_end:]
        body = _decoder.decode(data)
        executed = ExecutedSet.restore(body.executed if apart is None else apart)
    except (
        struct.error,
        msgspec.DecodeError,
        RecursionError,
        ValueError,
    ) as error:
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
    state.next_id = body.next_id
    state.last_session = body.last_session
    state.nodes = dict(body.nodes)
    state.queues = dict(body.queues)
    state.classes = dict(body.classes)
    state.schedules = dict(body.schedules)
    state.overlaps = dict(body.overlaps)
    state.access = dict(body.access)
    state.firings = {(firing.name, firing.at_ms): firing for firing in body.firings}
    state.tokens.load(body.proposers)
    state.executed = executed
    state.limits.load(body.limits, body.places)
    state.values = ValueTable(body.value_places)
    for ids, by in body.stopped:
        state.stopped.set(ids, by)
    for ids, past in body.pasts:
        state.pasts.set(ids, past)
    for session in body.sessions:
        state.sessions[session.session] = session
        state.session_of[session.node] = session.session
        state.open[session.session] = Held()
    state.leases_given, state.codes = body.leases_given, dict(body.codes)
    for lease in body.leases:
        state.leases[lease.session] = lease
        state.lease_of[lease.node] = lease.session
        state.open[lease.session] = Held()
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
    for start, count, number in body.runs:  # in the map's order, so that ``set`` only appends
        if not (start >= 1 and 1 <= count <= RANGE_ID_MAX - start + 1):
            raise ValueError(f"run ({start}, {count}) holds what are no ids")
        state.states.set(Ids(((start, count),)), body.values[number])
        runs[number].append((start, count))
    for some, number in body.keyed:
        if any(len(key) != KEY_BYTES for key in some):
            raise ValueError(f"a key must have {KEY_BYTES} bytes")
        state.states.set(Ids((), some), body.values[number])
        keys[number] += some
    for number, value in enumerate(body.values):
        ids = Ids(tuple(runs[number]), tuple(keys[number]))
        state.enter(ids, len(ids), value)
