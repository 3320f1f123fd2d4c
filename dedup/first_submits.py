"""Fingerprints of first submits, for ids that several records may have. They exist from ledger version 8 on.

The *ledger* is the replicated state that says who may run which task. A *record* is one submit in the task log. A
task's id is a number (a *range id*), or 16 bytes (a *key*), such as the hash of an idempotency key. Several records
may have one id, in any partitions, and they may differ. That has two causes. Some logs (Kafka) store every submit
of a key. And in any log, *another producer* (a program that submits without Oncekeeper's client) may choose as its
task's id a number that the cluster has not given to it.

A *fingerprint* is a checksum of a record. When a node asks to run a task whose id may have other records, it sends
the fingerprint. Such ids are: a key in a log like Kafka, a number that another producer may have chosen, and a
number for which the ledger has had a fingerprint before. The ledger *binds* the id of a new or waiting task to the
first fingerprint that it gets, and lets no record with another fingerprint run. (In a log like Kafka, a person's
retry binds the id anew.) So a later submit cannot change a bound task's arguments, or the options that the
fingerprint covers.

A fingerprint is two checksums: that of handler and arguments, and that of the options for time limit, priority, the
tasks to wait for, and what to do if one of these fails (oncekeeper/log/fingerprints.py). It is kept until its task
is executed or forgotten. For an executed task, the checksum of handler and arguments is kept for up to two days.

Of records with the same fingerprint any one may run, but only one. A node drops a later submit that differs from
the first only in its options. One with another handler or other arguments becomes a dead letter (fails for good)
under a new id. But the node drops that, too, if its id is a key and the conflict is tolerated: for Celery's tasks,
for the cluster's notices to the application, or because the record says so.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

import mmh3
import msgspec

from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.dedup.runmap import RunMap

FIRSTS_SINCE: Final = 8
"""The first version of the ledger's rules that keeps fingerprints."""
ARGUMENTS_BYTES: Final = 4  # the first part of a fingerprint: the checksum of handler and arguments
FINGERPRINT_BYTES: Final = 8  # both parts together
RECENT_MS: Final = 86_400_000
RECENT_MAX: Final = 2_000_000
"""A period of ``RecentArguments`` ends after RECENT_MS, or after RECENT_MAX tasks, and two periods are kept. All
replicas of the ledger must use the same two limits.

RECENT_MS has a second use. A node may read a record whose range id was bound and executed, and whose checksum the
ledger no longer has. If the record was stored and became due at least RECENT_MS ago, it may be the first submit,
read a second time. So the node drops it. A newer record is taken for a later submit, and becomes a dead letter."""
_NAME_BYTES: Final = 8  # of the hash that stands for an id in RecentArguments
_BUCKETS: Final = 16_384  # of the hash table in RecentArguments


class Likeness(Enum):
    """How a record compares with the first submit of its id."""

    UNKNOWN = auto()
    """No fingerprint of the first submit is known."""
    SAME = auto()
    """No difference is known. If the task was executed, only handler and arguments are compared."""
    OTHER_OPTIONS = auto()
    """Handler and arguments are the same, but the options differ."""
    OTHER_ARGUMENTS = auto()
    """The handler or the arguments differ."""


def compared(first: bytes | None, fingerprint: bytes) -> Likeness:
    """Compares a record's fingerprint with that of the first submit. ``first`` is None if that is unknown, and
    lacks the checksum of the options if the task was executed."""
    if first is None:
        return Likeness.UNKNOWN
    if fingerprint.startswith(first):
        return Likeness.SAME
    has_same_arguments = first[:ARGUMENTS_BYTES] == fingerprint[:ARGUMENTS_BYTES]
    return Likeness.OTHER_OPTIONS if has_same_arguments else Likeness.OTHER_ARGUMENTS


class RecentArguments(msgspec.Struct, array_like=True):
    """The checksums of handler and arguments of the bound tasks that were executed in one period, 12 bytes each."""

    start_ms: int = 0
    """When the period began, by the ledger's own clock, which starts at 0 (``LedgerState.now_ms``). Each ``now_ms``
    in this file is by that clock."""
    count: int = 0
    """How many tasks were added. At RECENT_MAX the period ends early, which bounds the memory."""
    buckets: dict[int, bytes] = {}
    """A hash table. Each bucket has its entries end to end: 8 bytes of a hash of the id, and 4 of the checksum."""

    def add(self, task_id: TaskId, arguments: bytes) -> None:
        number, name = _place(task_id)
        self.buckets[number] = self.buckets.get(number, b"") + name + arguments
        self.count += 1

    def get(self, task_id: TaskId) -> bytes | None:
        number, name = _place(task_id)
        bucket = self.buckets.get(number, b"")
        at = bucket.rfind(name)
        return None if at < 0 else bucket[at + _NAME_BYTES : at + _NAME_BYTES + ARGUMENTS_BYTES]

    def copy(self) -> RecentArguments:
        return RecentArguments(self.start_ms, self.count, dict(self.buckets))


def _place(task_id: TaskId) -> tuple[int, bytes]:
    """Returns the number of the id's bucket, and the hash that stands for the id there."""
    digest = mmh3.mmh3_x64_128_digest(task_id if isinstance(task_id, bytes) else b"%d" % task_id)
    return (digest[-1] << 8 | digest[-2]) % _BUCKETS, digest[:_NAME_BYTES]


class FirstSubmitsRow(msgspec.Struct, frozen=True, array_like=True):
    """``FirstSubmits`` as it stands in a snapshot, with the same fields.

    A snapshot keeps the order of the dictionaries. That order depends only on the ledger's commands, so all
    replicas have the same. The fields are stored by their position, so adding a field would change the snapshot
    format of version 8."""

    unknown_until: int = 0
    bound: dict[TaskId, bytes] = {}
    numbers: tuple[Ids, ...] = ()
    recent: tuple[RecentArguments, ...] = ()
    unknown_until_ms: int = 0


class FirstSubmits:
    def __init__(self, row: FirstSubmitsRow | None = None) -> None:
        row = row or FirstSubmitsRow()
        self.unknown_until = row.unknown_until
        """Some claims (grants to run a task) carry no fingerprint even if the task needs one: those before version
        8, and those of a recovery from a backup. This is the index of the last Raft entry that may have granted
        such a claim; 0 before version 8. A claim's *fence* is the index of the entry that granted it. If the fence
        of a task's last claim is not above this index, the task may have run although it has no fingerprint here.
        So a node must not conclude from the missing fingerprint that the task's record is a later submit."""
        self.unknown_until_ms = row.unknown_until_ms
        """The same limit as a time (wall clock; 0 before version 8), because the ledger keeps no fences of executed
        tasks. It matters when another producer's record has an executed number that never had a fingerprint. If
        that record was stored and due by this time, it may be the one that ran, and the node drops it as executed.
        Otherwise it is taken for a later submit, and the node searches the log for the first one, to compare their
        arguments."""
        self.bound = dict(row.bound)
        """The fingerprint of each bound id, until its task is executed or *forgotten*: the ledger keeps a dead or
        cancelled task only for a time. raft/ledger/fingerprints.py also adds keys directly, without ``bind``."""
        self.numbers: RunMap[bool] = RunMap()
        """All range ids that were ever bound; the value is always True. Nodes send a fingerprint for each record
        with such a number. So if another producer has used the number first, the record for which the cluster gave
        out that number is compared, too, however late it comes. If another producer chooses a used number that is
        not here, the node searches the log for the first submit, unless that producer's record may itself be the
        first (see ``unknown_until`` and ``unknown_until_ms``)."""
        self._recent = list(row.recent)
        """The checksums of executed tasks' arguments, for at most two periods, the newest first. A period is
        dropped when a third begins, or twice RECENT_MS after its start."""
        for ids in row.numbers:
            self.numbers.set(ids, True)

    def __len__(self) -> int:
        return len(self.bound) + self.numbers.runs + sum(each.count for each in self._recent)

    def row(self) -> FirstSubmitsRow:
        """Returns a copy that later changes do not touch."""
        numbers = tuple(ids for ids, _ in self.numbers.items())
        recent = tuple(each.copy() for each in self._recent)
        return FirstSubmitsRow(self.unknown_until, dict(self.bound), numbers, recent, self.unknown_until_ms)

    def note_unknown(self, fence: int, wall_ms: int) -> None:
        """Notes that tasks may have been claimed without their fingerprints until now. ``fence`` is the index of
        the Raft entry that is being applied."""
        self.unknown_until = fence
        self.unknown_until_ms = wall_ms

    def bind(self, task_id: TaskId, fingerprint: bytes) -> None:
        self.bound[task_id] = fingerprint
        if isinstance(task_id, int):
            self.numbers.set(ids_of([task_id]), True)

    def has_any(self, ids: Ids) -> bool:
        """Whether one of the keys is bound now, or one of the numbers ever was. So nodes notice that a number was
        used before."""
        if ids.keys and not self.bound.keys().isdisjoint(ids.keys):
            return True
        return bool(ids.runs and self.numbers) and any(was for _, was in self.numbers.spans(ids))

    def of_executed(self, task_id: TaskId) -> bytes | None:
        """Returns the checksum of the arguments, if it is still known."""
        return next(filter(None, (each.get(task_id) for each in self._recent)), None)

    def executed(self, ids: Ids, now_ms: int) -> None:
        """Ends the binding of these executed tasks, and keeps only the checksums of their arguments."""
        if not self.has_any(ids):
            return
        newest = self._recent[0] if self._recent else None
        if newest is None or newest.count >= RECENT_MAX or now_ms >= newest.start_ms + RECENT_MS:
            newest = RecentArguments(now_ms)
            self._recent = [newest, *self._recent[:1]]
        for task_id in ids:
            if (fingerprint := self.bound.pop(task_id, None)) is not None:
                newest.add(task_id, fingerprint[:ARGUMENTS_BYTES])

    def forget(self, ids: Ids) -> None:
        for task_id in ids if self.has_any(ids) else ():
            self.bound.pop(task_id, None)

    def retire(self, now_ms: int) -> None:
        self._recent = [each for each in self._recent if now_ms < each.start_ms + 2 * RECENT_MS]
