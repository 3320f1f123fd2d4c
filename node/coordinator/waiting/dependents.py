"""Lets tasks wait until the tasks before them (``after`` in the message) were executed (pure: no I/O, no clock).

    due --wait--> in memory ----------2 s--> the log's store of waiting tasks
                     |                          |
                     `-- the awaited task ended --> looked at again: it runs, or waits for the next

Such a task is a *dependent*. The *log* has the submitted tasks, in *partitions* that each have one node as their
owner. The *store* is a table beside the log, in which waiting tasks have *rows*. The caller puts a dependent into
the store at once if it came from the store, or its message names an order (``per``, as among one customer's
tasks). Later tasks of that order may overtake a dependent while it waits, and ``is_waiting`` can confirm that wait
only for a dependent with a row.

A *batch* is tasks that were stored together, and a *piece* is some neighbouring tasks of one batch. A partition's
*position* is the offset at which its next owner would begin to read. A task's id is a number, or 16 bytes
(*keyed*): the hash of its idempotency key, or random. A *proposal* is a list of commands that the ledger applies in
one step.

Only the *ledger* (the cluster's replicated record of tasks) says whether a task has ended: executed, which is
final, or *failed* (dead or cancelled), which a person's retry undoes. So a dependent never starts early, whatever
was lost or forgotten here: at worst nobody looks at it again. The node may miss the end of a task. So it looks at
its dependents again when it gets a partition, and when a snapshot from the leader has replaced its replica of the
ledger. It also checks at intervals the rows that it has not indexed by their awaited task (ROWS_MAX).

The option ``if_fails`` says what a dependent does if a task in its ``after`` is dead or cancelled: "wait" for a
retry by a person (also ""), "cancel" or "run". A dependent waits for one task at a time, the *awaited* one: for a
failed one if there is any and ``if_fails`` is "wait", else for the last one that has not ended. So an ``after``
with a million tasks costs a few checks, and not one for each task. With ``if_fails="cancel"``, the failure of any
task in ``after`` cancels the dependent, even if the awaited task never ends. So the node also checks such
dependents at intervals.

In the store the row of a dependent has no due time, but a number made from the awaited id (``when_executed`` in
oncekeeper/log/delay_port.py). The partition's position may pass a task that has a row, so a dependent that waits
for a person for a week holds up nothing.

In a *chain*, each task waits for the one before it. If they are submitted together, they are usually neighbours in
one partition (oncekeeper/log/partitioning.py). Their node may then ask for the right to run a task (its *claim*) in
the same proposal that reports the end of the task before (``take_next``). The ledger rejects that claim if it has
not accepted the report.

A *flow* is a task with all that it submits, to any depth. A dependent of a whole flow waits in the same way, for an
unfinished task that a *walk* (a search through the flow) has found (node/coordinator/waiting/flows.py).

The ledger does not store dependents, because a million of them would fill the memory and snapshots of all nodes,
and each new rule about them would need a new ledger version. Another design would submit a dependent only after the
task before it has ended, but a crash between that end and the submit would lose the dependent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from oncekeeper.dedup.ids import NO_IDS, Ids, TaskId, id_text, ids_of
from oncekeeper.log.delay_port import (
    WHEN_EXECUTED_MS,
    Reservation,
    WaitRow,
    WaitsFor,
    has_order,
    when_executed,
)
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base.flow_walk import FAILED, Before, key_of, with_lost_leads
from oncekeeper.node.coordinator.base.mailbox import Mailbox
from oncekeeper.node.coordinator.base.messages import FlowsWalked, LedgerReads
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.pasts import divided
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice, is_keyed
from oncekeeper.node.coordinator.waiting.flows import Flows, flow_of
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.cancel_causes import LEAD_FAILED
from oncekeeper.raft.ledger.commands import Result, Settle
from oncekeeper.raft.ledger.events import Effects, MergeEnded, Resolved

HERE_MS = 2_000
"""How long a dependent waits in memory before it goes to the store. Most chains are done by then, and the store
would cost them two writes."""
HERE_MAX = 20_000
"""If more tasks than this wait in memory, the oldest go to the store early. The positions of their partitions
cannot pass them while they are in memory."""
ROWS_MAX = 200_000
"""How many rows of the store this node indexes by their awaited task, so that they are fetched as soon as it ends.
The other rows are found only by a periodic scan of the store (node/coordinator/waiting/resumed.py). Tasks that must
keep an order are indexed beyond this bound, because later ones may overtake them only if the index shows that they
still wait."""
_STARTED = frozenset({"retry", "released", "testimony"})
"""The ledger's ``TaskState.why`` says why a task waits. These values prove that a node has once claimed the task to
run it, and so that the tasks before it had ended: an attempt failed ("retry"), the claim was given back
("released"), or the holder of a lost claim reported that the task had failed or never begun ("testimony"). "ruled"
is left out. It means that the task was *in doubt* (nobody knew whether it had run), and a check, a policy or a
person has declared it not executed. That is no proof: a recovery from a backup cannot know which tasks have run
since, so it also puts dependents in doubt that never could start."""
_NOT_WALKED = Before(0, None)
"""What ``before`` returns while the dependent's flow was not walked yet, or must be walked again: it awaits the id
0, which no task has, and no failed task is known."""


def look_before(ledger: LedgerReads, batch: TaskBatch) -> Before:
    """Returns the task that the batch must wait for, and the last task before it that has failed. Each is None if
    there is none. With ``if_fails="cancel"``, nothing is awaited once a task has failed."""
    after = batch.after
    # With ``unique`` or ``debounce``, a task may be *merged* into another one, its *lead*, which runs in its place.
    # A recovery from a backup may have lost the record of a merge for a task in ``after``, so the unfinished tasks
    # that may be its lead are awaited, too.
    #
    # These leads are not awaited if each dependent of the batch has a ``fence``, a number that the ledger gives a
    # task in two cases. Either the dependent is claimed, which shows that its wait was over. Or a recovery puts it
    # in doubt. The recovery does so with an existing dependent if a possible lead has not ended, and a person then
    # decides when the dependent may run. The dependent must not also wait for that lead: the lead may have this
    # dependent in its own ``after``, and then both would wait for ever (node/recovery/lost_merges.py).
    if ledger.values.lost_leads and not all(ledger.describe(each).fence for each in batch.ids):
        after = with_lost_leads(ledger, after)
    still = failed = -1
    end = 0
    for span in ledger.classify(after):
        end += span.count
        if span.outcome in (Outcome.DEAD, Outcome.CANCELLED):
            failed = end - 1
        elif span.outcome is not Outcome.EXECUTED:
            still = end - 1
    waits_for_failed = failed >= 0 and batch.if_fails in ("", "wait")
    if failed >= 0 and batch.if_fails == "cancel":
        still = -1
    return Before(_at(after, failed if waits_for_failed else still), _at(after, failed))


def failed_before(ledger: LedgerReads, batch: TaskBatch) -> Ids:
    """For a dependent that starts now, returns which of the tasks before it did not take effect."""
    if batch.if_fails != "run":
        return NO_IDS  # it starts only if all of them did
    runs: list[tuple[int, int]] = []
    keys: list[bytes] = []
    at = 0
    for span in ledger.classify(batch.after):
        if span.outcome is not Outcome.EXECUTED:
            part = batch.after.part(at, span.count)
            runs += part.runs  # ids that are numbers, whose execution the ledger never forgets
            if span.outcome is not Outcome.NEW:  # a forgotten keyed task is NEW, and may have succeeded
                keys += part.keys
        at += span.count
    return Ids(tuple(runs), tuple(keys))


def _could_start(piece: TaskSlice) -> bool:
    """Whether the piece's wait for other tasks was already found over. The node checks the due time, then
    ``after``. Only then may it store the piece to wait for its turn under ``per`` (VALUE), or for a paused queue or
    room in memory (both QUEUE). So a row with one of these two reasons proves that the wait for other tasks was
    over."""
    return piece.row is not None and piece.row.reason in (WaitsFor.QUEUE, WaitsFor.VALUE)


def _at(ids: Ids, at: int) -> TaskId | None:
    return next(iter(ids.part(at, 1))) if at >= 0 else None


def ended_by(effects: Effects) -> Ids:
    """Returns the tasks that an applied proposal may have made executed or dead. Cancelled ones come in the event
    ``TasksCancelled`` instead (node/ledger_events.py)."""
    runs: list[tuple[int, int]] = []
    keys: list[bytes] = []
    settled = [
        settlement.ids
        for command in effects.proposal.commands
        if isinstance(command, Settle)
        for settlement in command.settlements
        if settlement.result in (Result.DONE, Result.DEAD)
    ]
    for ids in (
        *settled,
        *(event.ids for event in effects.events if isinstance(event, Resolved | MergeEnded)),
    ):
        runs += ids.runs
        keys += ids.keys
    return Ids(tuple(runs), tuple(keys))


class _Awaited(NamedTuple):
    """The task for which a row of the store waits."""

    id: TaskId
    end: Outcome | None
    """How that task had ended when the row was indexed; None: it had not. A row may wait for a task that has ended:
    for a dead or cancelled one until a person retries it, or, in a flow, for an executed one if the list of the
    tasks that it has submitted is unknown, as when it is missing or unreadable. If the ledger says something else
    by now, the wait may be over."""
    is_only: bool
    """Whether only the end of this task lets the row's tasks go on. Otherwise the failure of another task or a
    change in their flow may do so, too, and the row is checked at intervals."""


class Dependents:
    def __init__(self, ledger: LedgerReads, partitions: Partitions) -> None:
        self._ledger = ledger
        self._partitions = partitions  # the partitions that this node owns
        self._here: dict[int, tuple[int, int, TaskSlice]] = {}
        """The pieces that wait in memory, by a serial number, the oldest first. Each entry has the time at which it
        goes to the store (monotonic clock), the *key* of the awaited task (40 bits of its id; not its idempotency
        key), and the piece."""
        self.flows = Flows(ledger)
        """Keeps the dependents of a flow while it is walked."""
        self._number = 0
        """The number of the newest entry of ``_here``."""
        self._by_key: dict[int, set[int]] = {}
        """The numbers in ``_here``, by the key of the awaited task."""
        self._rows: dict[int, dict[WaitRow, _Awaited]] = {}
        """The rows in the store that this node has indexed, by the key of the awaited task."""
        self._known = 0
        """How many rows ``_rows`` has in all, to compare with ROWS_MAX."""
        self.due: Mailbox[WaitRow] = Mailbox()
        """The rows of the store whose wait may be over. The caller takes them out, and fetches their tasks."""
        self.freed: Mailbox[TaskSlice] = Mailbox()
        """The pieces from memory whose wait may be over, or whose flow was just walked. The caller takes them out,
        and decides anew where they wait."""
        self._cancels: dict[tuple[str, bool], list[TaskSlice]] = {}
        """The dependents that the next proposal cancels, because a task before them has failed. By (reason, whether
        their ids are keyed), because each such group is one command."""
        self._epochs: dict[int, int] = {}
        """The partitions that the last ``assign`` was given. Each has its *epoch*, a number that changes whenever
        the node gets the partition anew. By it, the next ``assign`` sees which indexed rows are outdated."""
        self._chained = 0
        """How many pieces of ``_here`` wait only for the batch just before them in their partition
        (``is_chained``). This node will probably run that batch itself, and so see its end at once. If all pieces
        are of this kind, and ``_rows`` is empty, the node need not hear at once of tasks that end on other nodes,
        so its replica of the ledger may lag to save messages (``awaits_other_nodes``)."""
        self.tasks = 0
        """How many tasks ``_here`` has, to compare with HERE_MAX. Those in ``flows`` and ``_cancels`` do not
        count."""

    # --- what waits -------------------------------------------------------------------------------------------

    def alike(self, piece: TaskSlice) -> list[TaskSlice]:
        """Divides the piece, so that all dependents of a part wait for the same tasks. Call it before ``holds`` and
        ``before``.

        A dependent may itself be a part of the flow that it waits for. Such *inner* dependents wait for the rest of
        the flow, but not for each other. The flow's other dependents wait for the inner ones, too. If both kinds
        stayed in one piece, that piece would wait for itself."""
        if (flow := flow_of(piece.batch)) is None or (state := self.flows.state(flow)) is None:
            return [piece]
        return [part for part, _ in divided(piece, state.all_inner.spans(piece.ids))]

    def before(self, piece: TaskSlice) -> Before:
        """Returns what this piece has to wait for, as of now. ``awaited`` is None if there is nothing, and 0 if the
        piece's flow must be walked first."""
        if _could_start(piece):
            return Before(None, None)
        found = self._awaited_by(piece)
        if flow_of(piece.batch) is not None:
            # Unlike below, an earlier claim does not end the wait for a flow: a person may since have retried a
            # failed task of the flow, which may submit further ones.
            return found
        if not isinstance(found.awaited, bytes) or self._ledger.describe(found.awaited).state != "new":
            return found
        # The awaited task is keyed, and the ledger calls it new. But the ledger forgets executed keyed tasks after
        # some weeks. If this dependent has started before, the awaited task must have ended and been forgotten, so
        # there is nothing to wait for.
        return Before(None, None) if self._has_started(piece) else found

    def _awaited_by(self, piece: TaskSlice) -> Before:
        if (flow := flow_of(piece.batch)) is None:
            return look_before(self._ledger, piece.batch)
        return self.flows.before(flow, piece.ids) or _NOT_WALKED

    def holds(self, piece: TaskSlice, now_ms: int) -> bool:
        """If the piece's flow must be walked before the method ``before`` can answer, keeps the piece until then,
        and returns True."""
        return not _could_start(piece) and self.flows.holds(piece, now_ms)

    def walked(self, event: FlowsWalked, now_ms: int) -> None:
        self.freed += filter(self._partitions.is_ours, self.flows.walked(event, now_ms))

    def _has_started(self, piece: TaskSlice) -> bool:
        return all(self._ledger.describe(task_id).why in _STARTED for task_id in piece.ids)

    def wait(self, piece: TaskSlice, before: Before, now_ms: int) -> None:
        """Keeps the piece in memory until the awaited task has ended, or ``for_store`` takes it out."""
        piece.enter(SliceState.BLOCKED)
        if not self._partitions.is_ours(piece):
            return
        self._number += 1
        self._here[self._number] = (now_ms + HERE_MS, before.key, piece)
        self._by_key.setdefault(before.key, set()).add(self._number)
        self.tasks += piece.count
        self._chained += piece.is_chained

    def cancel(self, piece: TaskSlice, failed: TaskId) -> None:
        """Has the next proposal cancel a dependent, because a task before it failed."""
        piece.enter(SliceState.BLOCKED)
        if not self._partitions.is_ours(piece):
            return
        by = LEAD_FAILED + id_text(failed)
        self._cancels.setdefault((by, is_keyed(piece)), []).append(piece)

    @property
    def has_business(self) -> bool:
        """Whether pieces must leave the memory before HERE_MS is over: their wait may be over, or they are too
        many."""
        return bool(self.freed) or self.tasks > HERE_MAX

    @property
    def has_cancels(self) -> bool:
        return bool(self._cancels)

    def take_cancels(self) -> list[tuple[str, list[TaskSlice]]]:
        """Returns groups of pieces to cancel, each with its reason. No group mixes keyed ids and numbers."""
        cancels = self._cancels
        self._cancels = {}
        return [(by, pieces) for (by, _), pieces in cancels.items()]

    def for_store(self, now_ms: int) -> Iterator[TaskSlice]:
        """Takes out the pieces that have waited in memory for HERE_MS, and the oldest ones beyond HERE_MAX."""
        while self._here:
            number = next(iter(self._here))
            if self._here[number][0] > now_ms and self.tasks <= HERE_MAX:
                return
            yield self._take(number)

    def _take(self, number: int) -> TaskSlice:
        _, key, piece = self._here.pop(number)
        numbers = self._by_key[key]
        numbers.remove(number)
        if not numbers:
            del self._by_key[key]
        self.tasks -= piece.count
        self._chained -= piece.is_chained
        return piece

    def stored(self, row: WaitRow, piece: TaskSlice) -> None:
        """The dependent waits in this row of the store now. Indexes the row by its awaited task, as far as ROWS_MAX
        allows. If the dependent no longer waits for the task that the row's ``due_ms`` names, as when that has
        ended meanwhile, the row is due at once."""
        before = self._awaited_by(piece)
        if not before.awaited or when_executed(before.key, row.may_have_run) != row.due_ms:
            self.due.append(row)
        elif self._known < ROWS_MAX or has_order(piece.batch):
            rows = self._rows.setdefault(before.key, {})
            is_single = len(with_lost_leads(self._ledger, piece.batch.after)) == 1
            is_plain = piece.batch.if_fails != "cancel" or is_single
            is_only = is_plain and flow_of(piece.batch) is None
            self._known += row not in rows
            rows[row] = _Awaited(before.awaited, self._end_of(before.awaited), is_only)

    def _end_of(self, task_id: TaskId) -> Outcome | None:
        (span,) = self._ledger.classify(ids_of([task_id]))
        return span.outcome if span.outcome in (Outcome.EXECUTED, *FAILED) else None

    # --- what ended -------------------------------------------------------------------------------------------

    def __bool__(self) -> bool:
        return bool(self._here or self._rows)

    @property
    def awaits_other_nodes(self) -> bool:
        return len(self._here) > self._chained or bool(self._rows)

    def awaits_any(self, ids: Ids) -> bool:
        """Whether ``ended`` may have something to do. Only a single task is looked up; for several the answer is
        always True."""
        if len(ids) != 1:
            return len(ids) > 0
        key = key_of(next(iter(ids)))
        return key in self._by_key or key in self._rows

    def ended(self, ids: Ids | None) -> None:
        """Moves the pieces and rows that await these tasks to ``freed`` and ``due``. The tasks have ended, or may
        have. None: any task may have ended."""
        if ids is None:
            for key in (*self._by_key, *self._rows):
                self._free(key)
            return
        for start, count in ids.runs:
            if count <= len(self._by_key) + len(self._rows):
                for number in range(start, start + count):
                    self._free(key_of(number))
            else:
                first = key_of(start)
                awaited = (*self._by_key, *self._rows)
                for key in [key for key in awaited if (key - first) % (1 << 40) < count]:
                    self._free(key)
        for task_id in ids.keys:
            self._free(key_of(task_id))

    def take_next(self, done: Iterable[Ids], may_go: Callable[[TaskSlice], bool]) -> Iterator[TaskSlice]:
        """``done``: groups of tasks whose success is about to be reported. Takes out the pieces whose ``after``
        equals one of these groups, if ``may_go`` allows it."""
        for ids in done:
            last = ids.keys[-1] if ids.keys else sum(ids.runs[-1]) - 1
            numbers = self._by_key.get(key_of(last), ())
            if len(numbers) != 1:
                # If several pieces wait for these tasks, none is taken: they must queue for a worker, so that
                # their priorities decide which runs first.
                continue
            (number,) = numbers
            piece = self._here[number][2]
            if piece.batch.after.is_same(ids) and flow_of(piece.batch) is None and may_go(piece):
                yield self._take(number)

    def _free(self, key: int) -> None:
        for number in sorted(self._by_key.get(key, ())):
            self.freed.append(self._take(number))
        if rows := self._rows.pop(key, None):
            self._known -= len(rows)
            self.due += rows

    # --- what the store has -------------------------------------------------------------------------------------

    def assign(self, epochs: Mapping[int, int]) -> None:
        """Forgets the waiting pieces, cancels and rows of partitions that are not ours any more, or that this node
        has got anew. ``freed`` is left as it is, and ``walked`` drops such pieces of ``flows`` later. If the log is
        Kafka, a partition has only one queue, and ``epochs`` leaves the partition out while that queue is paused.
        So its rows are forgotten, too, until a scan finds them after the pause. Its pieces in memory stay."""
        pieces = self._here.items()
        for number in [number for number, (_, _, piece) in pieces if not self._partitions.is_ours(piece)]:
            self._take(number)
        self._cancels = {
            way: still
            for way, pieces in self._cancels.items()
            if (still := [piece for piece in pieces if self._partitions.is_ours(piece)])
        }
        kept = {number for number, epoch in epochs.items() if self._epochs.get(number) == epoch}
        self.due[:] = [row for row in self.due if row.partition in kept]
        if self._rows and not self._epochs.keys() <= kept:
            ours = {
                key: {row: awaited for row, awaited in rows.items() if row.partition in kept}
                for key, rows in self._rows.items()
            }
            self._rows = {key: rows for key, rows in ours.items() if rows}
            self._known = sum(map(len, self._rows.values()))
        self._epochs = dict(epochs)

    def is_waiting(self, reservation: Reservation) -> bool:
        """Tasks that run in order (``per``) may overtake an earlier one while that waits for other tasks. Returns
        whether it surely still waits: its row is in the index, and the awaited task has not changed since. False
        may also mean "unknown". ``reservation`` keeps the earlier task's place in that order: it has the task's
        offset and row. The index may have that task in a row that begins or ends at another offset; such a row
        counts, too."""
        row = reservation.row
        offset = reservation.offset
        rows = self._rows_like(row)
        parts = (
            each for each in rows if each.partition == row.partition and each.offset <= offset < each.end
        )
        awaited = rows.get(row) or rows.get(next(parts, row))
        return awaited is not None and self._end_of(awaited.id) is awaited.end

    def _rows_like(self, row: WaitRow) -> Mapping[WaitRow, _Awaited]:
        # The row's ``due_ms`` is WHEN_EXECUTED_MS + 2 * (key of the awaited task), plus 1 if its tasks are keyed,
        # and were very old when they were stored (``may_have_run``). The ledger may then have forgotten an earlier
        # run of them.
        return self._rows.get((row.due_ms - WHEN_EXECUTED_MS) >> 1, {})

    def unknown(self, rows: Iterable[WaitRow]) -> list[WaitRow]:
        """Takes the rows that a scan has found, and returns those that must be fetched and checked. A row is
        left out if it is indexed, and only the end of its awaited task can free it."""
        return [row for row in rows if not ((awaited := self._rows_like(row).get(row)) and awaited.is_only)]

    # --- what the coordinator asks ------------------------------------------------------------------------------

    def next_look_ms(self) -> int | None:
        """Returns when the oldest piece goes to the store (monotonic clock). None: ``_here`` is empty."""
        return next(iter(self._here.values()))[0] if self._here else None

    def pieces(self) -> list[TaskSlice]:
        cancels = [each for some in self._cancels.values() for each in some]
        return [piece for _, _, piece in self._here.values()] + cancels + self.flows.pieces()
