"""The handlers that remote workers have declared, as the ledger keeps them (raft/ledger/leases.py)."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping

import msgspec

from oncekeeper.raft.ledger.leases import DIGEST_BYTES
from oncekeeper.raft.ledger.reads import LedgerReads
from oncekeeper.worker.messages import HandlerInfo

decode_handlers = msgspec.msgpack.Decoder(tuple[HandlerInfo, ...]).decode


def encode_code(handlers: Iterable[HandlerInfo], scope: tuple[str, ...]) -> tuple[bytes, bytes]:
    """Returns the digest of a code, and its handlers as the ledger stores them."""
    # Remote workers may run several versions of a handler, so they check its bodies themselves.
    kept = [msgspec.structs.replace(info, plain_types="") for info in handlers]
    encoded = msgspec.msgpack.encode(sorted(kept, key=lambda info: info.name))
    return hashlib.blake2b(encoded + repr(scope).encode(), digest_size=DIGEST_BYTES).digest(), encoded


def _with_outbox(handlers: Iterable[HandlerInfo]) -> set[str]:
    return {info.app for info in handlers if info.has_outbox}


class Catalog:
    """``keeps_unused``: whether a code counts after its workers have gone. A node with an application of its own
    must not keep it: a handler or a schedule that was removed from that application would stay for ever."""

    def __init__(self, ledger: LedgerReads, keeps_unused: bool) -> None:
        self._ledger = ledger
        self._keeps_unused = keeps_unused
        self._codes: dict[bytes, tuple[HandlerInfo, ...]] = {}  # the oldest first
        self._takes: dict[bytes, dict[str, str]] = {}
        self._lanes: dict[bytes, set[tuple[str, str]]] = {}  # each with a queue
        self._outboxes: dict[bytes, set[str]] = {}  # the applications of each code that have an outbox
        self._all_outboxes: set[str] = set()  # of those whose handlers count
        self._orders_of: dict[bytes, set[tuple[str, ...]]] = {}  # of the codes that have orders of queues
        self._orders: tuple[tuple[str, ...], ...] = ()
        self.handlers: dict[str, HandlerInfo] = {}
        """Those of all codes. Of two with the same name, that of the newer code counts, unless its token
        is not for the handler's queue."""

    def refresh(self) -> bool:
        """Follows the ledger. Returns whether the codes have changed."""
        codes = self._ledger.codes
        digests = sorted(codes if self._keeps_unused else self._used(), key=lambda digest: codes[digest].rank)
        if digests == list(self._codes) and self._orders_in_use() == self._orders:
            return False
        self._codes = {
            each: self._codes.get(each) or decode_handlers(codes[each].handlers) for each in digests
        }
        self._takes = {each: {info.name: info.takes for info in infos} for each, infos in self._codes.items()}
        declared = [(info, codes[each].scope) for each, infos in self._codes.items() for info in infos]
        # Celery's own worker has these handlers without their schedules, which must stay while hosted workers do.
        declared.sort(key=lambda pair: bool(pair[0].schedule) and pair[0].name.startswith("celery.beat:"))
        declared.sort(key=lambda pair: not pair[1] or pair[0].queue in pair[1])
        self._lanes = {each: {(one.queue, one.lane) for one in infos} for each, infos in self._codes.items()}
        self._orders_of = {
            each: orders
            for each, infos in self._codes.items()
            if (orders := {order for info in infos for order in info.queue_orders})
        }
        self._orders = self._orders_in_use()
        self.handlers = {
            info.name: msgspec.structs.replace(info, queue_orders=self._orders) for info, _ in declared
        }
        self._outboxes = {each: _with_outbox(infos) for each, infos in self._codes.items()}
        self._all_outboxes = _with_outbox(self.handlers.values())
        return True

    def _used(self) -> set[bytes]:
        return {lease.code for lease in self._ledger.all_leases()}

    def _orders_in_use(self) -> tuple[tuple[str, ...], ...]:
        """Returns the orders of queues of all present workers. That of a worker which has gone must not count."""
        if not self._orders_of:
            return ()
        return tuple(sorted({order for code in self._used() for order in self._orders_of.get(code, ())}))

    def outbox_leases(self) -> dict[str, list[int]]:
        """Returns the live leases of each application that has an outbox and a worker, the oldest first."""
        found: dict[str, list[int]] = {}
        for number, lease in sorted(self._ledger.leases.items()):
            for app in sorted(self._outboxes.get(lease.code, ())):
                found.setdefault(app, []).append(number)
        return found

    def unwatched_outboxes(self) -> list[str]:
        """Returns the applications that have an outbox, and no worker that could move its rows."""
        return sorted(self._all_outboxes - self.outbox_leases().keys())

    def outbox_keepers(self) -> tuple[tuple[str, ...], ...]:
        """Returns the queues of the oldest worker of each application that has an outbox."""
        return tuple(self._ledger.leases[some[0]].queues for some in self.outbox_leases().values())

    def slots(self, code: bytes, queues: Collection[str], rooms: Mapping[str, int]) -> dict[str, int]:
        """Returns the rooms of a worker in those lanes that the handlers of its queues have."""
        lanes = {lane for queue, lane in self._lanes.get(code, ()) if not queues or queue in queues}
        return {lane: rooms.get(lane, 0) for lane in lanes or ("io",)}

    def takes(self, code: bytes) -> Mapping[str, str] | None:
        """Returns ``HandlerInfo.takes`` of each handler; None until ``refresh`` has found the code."""
        return self._takes.get(code)
