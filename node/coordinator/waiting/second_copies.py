"""Skips the second copy of a waiting task, for logs that cannot refuse it when it is submitted (no I/O).

On Kafka every submit of an idempotency *key* is a record, a *copy* of the task. The *ledger* (the cluster's
replicated record of tasks) lets the id run only once, but each copy would wait by its own options: a copy without a
delay would start a task that is due tomorrow. So the owner of the partition looks for an earlier copy of each task
that has a key or a due time:

1. among the tasks that it has read, and that the partition's *position* (its committed offset) may not pass yet;
2. then in the *store* of waiting tasks, beside the log. A waiting task that the position has passed is there;
3. in the queue's other partitions, if ``per`` (a rule such as one task at a time for each customer) or another
   producer may have chosen the partition, and not the key (node/effects/key_probes.py).

A long backlog is *left* in the log, to be read again, and other *streams* (the tasks of one queue, handler and
priority, either delayed or not) overtake it (node/coordinator/backlog.py). So the owner notes the ids at the first
read, which goes in the order of the log. It looks for earlier copies when a task gets room in memory. A *piece* is
some neighbouring tasks of one batch.

A second copy may also be the one that must run: when a person retries a task, it is appended to the log again, and
the earlier copy may be gone at any moment. So a copy is skipped only if the ledger says that nothing has happened
to the task yet, except perhaps a *reschedule* (a change of its due time). If the copy has other arguments than the
first, it becomes a dead letter instead, unless its submitter accepts such a conflict (``fate_of``). The node first
makes sure that its replica is up to date (a *Confirm*). Once a node has asked to run the task, the ledger itself
tells the copies apart (node/coordinator/waiting/later_submits.py).

An id is 16 bytes (``is_keyed``: the hash of a key, or random) or a *number*. Usually Oncekeeper has given out the
number (``has_own_number``). But another Kafka producer may write any number, even that of an existing task.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby

from attrs import define, field

from oncekeeper.dedup.first_submits import Likeness, compared
from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.dedup.runmap import in_spans
from oncekeeper.log.delay_port import WaitRow
from oncekeeper.log.fingerprints import fingerprints_of, has_own_number, may_be_anywhere
from oncekeeper.log.port import Fetched
from oncekeeper.message.envelope import ENQUEUED
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.pasts import divided
from oncekeeper.node.coordinator.base.slices import StreamName, TaskSlice, is_keyed, stream_name
from oncekeeper.node.coordinator.waiting.later_submits import Fate, fate_of

LEFT_IDS_MAX = 1_000_000
"""How many ids a node notes of tasks that are left in the log, before it stops reading the partitions that have
more than their share (``has_room``). Each takes some 250 bytes."""


@define(slots=False)
class _Read:
    """The tasks that were read of one partition."""

    epoch: int
    """Changes whenever this node gets the partition anew. The notes of an earlier epoch are dropped."""
    first_offsets: dict[TaskId, int] = field(factory=dict)
    """The offset of each task's first copy, until the position may pass it."""
    fingerprints: dict[TaskId, bytes] = field(factory=dict)
    """The *fingerprint* of each first copy: a checksum of handler, arguments and some options, by which a later
    copy is found to be a repeat or a conflict. There is none if the id is a number that Oncekeeper has given
    out."""
    pieces: dict[StreamName, deque[tuple[int, Ids]]] = field(factory=dict)
    """For each stream: the offset and the ids of each noted piece, in the order of the log. When the position
    may pass a piece, its ids are removed from the two dictionaries above."""
    left: int = 0
    """About how many of the noted tasks were left in the log, for LEFT_IDS_MAX. A task is added when it is noted,
    unless it is ENQUEUED. It is subtracted by ``look_up``, which happens when it gets room in memory."""

    def forget(self, offset: int, ids: Ids) -> None:
        for at, task_id in enumerate(ids, offset):
            if self.first_offsets.get(task_id) == at:
                del self.first_offsets[task_id]
                self.fingerprints.pop(task_id, None)

    def add(self, piece: TaskSlice) -> None:
        """Notes the piece's tasks as first copies, unless an earlier one is noted.

        A delayed task may be appended to the log again once it is due, and is then marked ENQUEUED. The earlier
        copy then leaves the store, so the new one always counts as first."""
        is_enqueued = piece.batch.then == ENQUEUED
        is_compared = is_keyed(piece) or not has_own_number(piece.batch)
        fingerprints = piece.fingerprints if is_compared else []
        for at, task_id in enumerate(piece.ids):
            if is_enqueued or task_id not in self.first_offsets:
                self.first_offsets[task_id] = piece.offset + at
                if is_compared:
                    self.fingerprints[task_id] = fingerprints[at]
        self.pieces.setdefault(stream_name(piece.batch), deque()).append((piece.offset, piece.ids))
        self.left += 0 if is_enqueued else piece.count


@define(slots=False)
class _Look:
    """A question to the store, whether it has earlier copies of these ``pieces``."""

    pieces: list[TaskSlice]
    firsts: set[TaskId]
    """The ids of ``pieces`` that have no earlier copy among the noted tasks of their partition. They are first
    copies, unless the answer has them in the store or in another partition."""
    fingerprints: dict[TaskId, bytes | None]
    """The ids of ``pieces`` that do have an earlier copy among the noted tasks, each with the first copy's
    fingerprint. None: no fingerprint of it is noted, as for a number that Oncekeeper has given out."""


def may_have_copies(piece: TaskSlice) -> bool:
    """Whether the tasks may have a second copy that would wait differently. Two submits of a key may have any
    options. If Oncekeeper writes a task without a key twice, both copies have the same options. They can wait
    differently only if the task is delayed, and a person has changed the due time of one. A copy that was appended
    again after its delay was over (ENQUEUED) always counts as first."""
    return bool(piece.batch.keys or piece.batch.due_ms) and piece.batch.then != ENQUEUED


@define(eq=False, slots=False)
class SecondCopies:
    _ledger: m.LedgerReads
    _partitions: Partitions  # the partitions that this node owns, and how far their positions may move
    _numbers: Iterator[int]
    """Gives out the tickets, by which the store's answers name their questions."""

    tasks = 0
    """How many tasks are being looked up. They take room in memory, so the node reads that many fewer."""
    _read: dict[int, _Read] = field(factory=dict, init=False)
    """What is noted of each partition, by its number."""
    _looks: dict[int, _Look] = field(factory=dict, init=False)
    """The questions that the store has not answered yet, by ticket."""
    _looking: Counter[tuple[StreamName, int]] = field(factory=Counter, init=False)
    """How many tasks the questions in ``_looks`` ask about, by stream and partition."""
    _unconfirmed: dict[TaskSlice, Mapping[TaskId, bytes | None]] = field(factory=dict, init=False)
    """Possible second copies that wait until our replica of the ledger is up to date, each with the fingerprints of
    the first copies, by id. None: that fingerprint is unknown."""

    def __contains__(self, ticket: int) -> bool:
        return ticket in self._looks

    def pieces(self) -> Iterator[TaskSlice]:
        return (piece for look in self._looks.values() for piece in look.pieces)

    def looked_up_of(self, stream: StreamName, partition: int) -> int:
        """Returns how many tasks of a stream in this partition are being looked up."""
        return self._looking.get((stream, partition), 0)

    def has_room(self, partition: int) -> bool:
        """Whether further ids of this partition may be noted, so that it may be read on. Each partition always gets
        its equal part of LEFT_IDS_MAX, so that a long backlog in one does not stop the others."""
        read = self._read.get(partition)
        if read is None or read.left <= LEFT_IDS_MAX // len(self._partitions):
            return True
        return sum(each.left for each in self._read.values()) <= LEFT_IDS_MAX

    def assign(self) -> None:
        """Forgets the partitions that were given up."""
        is_current = self._partitions.is_current
        self._read = {number: read for number, read in self._read.items() if is_current(number, read.epoch)}

    def note(self, number: int, epoch: int, pieces: Sequence[TaskSlice]) -> None:
        """Notes the pieces of a first read, after each of them has got room in memory or was left in the log."""
        read = self._read.get(number)
        if read is not None:
            self._forget_passed(number, read)
        for piece in pieces:
            if piece.batch.keys or may_have_copies(piece):
                read = self._read.get(number) or self._read.setdefault(number, _Read(epoch))
                read.add(piece)

    def _forget_passed(self, number: int, read: _Read) -> None:
        """Forgets the ids of tasks that the position may pass. This goes stream by stream, and not by the position
        itself, because one slow stream may hold the position back for a day."""
        for stream, pieces in list(read.pieces.items()):
            while pieces:
                offset, ids = pieces[0]
                if not self._partitions.are_passed(number, stream, offset, offset + len(ids)):
                    break
                read.forget(*pieces.popleft())
            if not pieces:
                del read.pieces[stream]
        if not read.pieces:
            # No task is noted, so ``left`` should be 0, but it may have drifted. A task without a key of its own
            # counts only if its batch has a key or a due time, and each read forms the batches anew. So if the task
            # was read twice, it may have been added at its first read and not subtracted at its look-up, or the
            # reverse.
            read.left = 0

    def look_up(self, pieces: list[TaskSlice]) -> m.LookUp:
        """Returns the look-up that asks the store for earlier copies of noted pieces of one partition."""
        number = pieces[0].partition
        read = self._read.setdefault(number, _Read(pieces[0].epoch))
        look = _Look(pieces, set(), {})
        for piece in pieces:
            for at, task_id in enumerate(piece.ids, piece.offset):
                if read.first_offsets.get(task_id, at) == at:
                    look.firsts.add(task_id)
                else:
                    look.fingerprints[task_id] = read.fingerprints.get(task_id)
        ticket = next(self._numbers)
        self._looks[ticket] = look
        for piece in pieces:
            self._looking[stream_name(piece.batch), number] += piece.count
            self.tasks += piece.count
            read.left -= piece.count
        asked = tuple(Fetched(number, each.offset, each.own_batch) for each in pieces)
        is_wide = any(may_be_anywhere(each.batch) for each in pieces)
        return m.LookUp(ticket, asked, by_id=True, is_wide=is_wide)

    def looked_up(self, event: m.LookedUp) -> tuple[list[TaskSlice], list[TaskSlice]]:
        """Returns the first copies, and the possible second ones. Pass the latter to ``confirmed`` after a Confirm.
        Both are empty if the partition was lost meanwhile. ``event.stored`` has the ids that the store has, and
        ``event.elsewhere`` those with an earlier copy in another partition, each with that copy's fingerprint."""
        look = self._looks.pop(event.ticket)
        count = sum(piece.count for piece in look.pieces)
        self.tasks -= count
        for piece in look.pieces:
            key = stream_name(piece.batch), piece.partition
            self._looking[key] -= piece.count
            if not self._looking[key]:
                del self._looking[key]
        if not self._partitions.is_ours(look.pieces[0]):
            return [], []
        new = look.firsts.difference(event.stored, event.elsewhere)
        if event.elsewhere:
            self._give_way(look, look.firsts.intersection(event.elsewhere))
        if event.rows:
            self._forget_at_rows(look, event.rows)
        if len(new) == count:
            return look.pieces, []

        def is_first(task_id: TaskId) -> bool:
            if task_id not in new:
                return False
            new.remove(task_id)
            return True

        firsts, others = _divided(look.pieces, is_first)
        fingerprints = {**look.fingerprints, **event.elsewhere, **event.stored}
        self._unconfirmed |= dict.fromkeys(others, fingerprints)
        return firsts, others

    def _forget_at_rows(self, look: _Look, rows: Iterable[WaitRow]) -> None:
        """Forgets the noted tasks at whose offsets the store has rows.

        The store keeps one task for each offset. A Kafka topic that was created anew begins at offset 0 again, so
        such a row may hold a task of the old topic. When the store is to keep our task, and finds another id there,
        it appends ours to the log again to get a free offset. That copy must not be skipped as a second one. A task
        at an offset without a row stays noted, because nothing else knows of it."""
        read = self._read[look.pieces[0].partition]
        taken = {offset for row in rows for offset in range(row.offset, row.end)}
        for piece in look.pieces:
            for offset, task_id in enumerate(piece.ids, piece.offset):
                if offset in taken:
                    read.forget(offset, ids_of([task_id]))

    def _give_way(self, look: _Look, ids: set[TaskId]) -> None:
        """Another partition had these tasks first, so their copies in ours are not the first ones. This forgets
        them. Further copies in ours are then compared with the real first one."""
        number = look.pieces[0].partition
        read = self._read[number]
        for task_id in ids:
            if (offset := read.first_offsets.get(task_id)) is not None:
                read.forget(offset, ids_of([task_id]))
        # Other look-ups of this partition may be under way for further copies of these ids. The earlier copy that
        # they have seen is forgotten now. So count them among ``firsts``, and let the answer to their own look-up
        # decide.
        for other in self._looks.values():
            if other.pieces[0].partition == number:
                other.firsts |= ids.intersection(other.fingerprints)

    def confirmed(self, piece: TaskSlice) -> Iterable[tuple[TaskSlice, Fate]]:
        """Call it after a Confirm. Divides a piece by what becomes of its tasks: those that are no second copies go
        on. If an earlier submit was found, the piece is marked ``may_be_repeat``, also where it goes on: the task
        may have started before this copy was submitted, so the node must not take this copy's submit time for that
        of the first submit."""
        if (firsts := self._unconfirmed.pop(piece, None)) is None:
            return ((piece, Fate.GOES_ON),)
        piece.may_be_repeat = True
        fates = []
        for task_id, fingerprint in zip(piece.ids, fingerprints_of(piece.batch, piece.bodies), strict=True):
            likeness = compared(firsts.get(task_id), fingerprint)
            if not self._is_untouched(task_id):
                fates.append(Fate.GOES_ON)
            elif likeness is Likeness.UNKNOWN and not (is_keyed(piece) or has_own_number(piece.batch)):
                # Another producer may have named this number, and we have no fingerprint of the first copy. So
                # the node searches the log for that copy, to tell a repeat from another task with the same number.
                fates.append(Fate.TO_COMPARE)
            else:
                fates.append(fate_of(piece, task_id, likeness))
        return divided(piece, in_spans(fates))

    def _is_untouched(self, task_id: TaskId) -> bool:
        # If ``bound`` has the id, somebody has asked to run the task, or for its turn under ``per``.
        if task_id in self._ledger.firsts.bound:
            return False
        standing = self._ledger.describe(task_id)
        # "held": somebody has rescheduled the task, or is doing so now. That is no sign that it has run.
        return standing.state == "new" or (standing.state, standing.why) == ("waiting", "held")


def _divided(
    pieces: Sequence[TaskSlice], test: Callable[[TaskId], bool]
) -> tuple[list[TaskSlice], list[TaskSlice]]:
    """Returns the parts whose tasks pass the test, and the other parts."""
    parts: dict[bool, list[TaskSlice]] = {True: [], False: []}
    for piece in pieces:
        at = 0
        for passes, same in groupby(map(test, piece.ids)):
            count = len(list(same))
            parts[passes].append(piece.part(at, count))
            at += count
    return parts[True], parts[False]
