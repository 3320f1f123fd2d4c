"""Makes a write to several partitions all or none. docs/internals/crashes.md says why not with transactions.

    step  the writer stores                       if it dies after this step
    1     the whole write (pending_topic.py)      the leader does 3 to 5; but nothing if the write needs a mark
    2     the mark, and reads if it is the first  the leader does 3 to 5, and so does any reader of the mark
    3     the lists of children                   the same
    4     each task in its partition              the same; some tasks are in the log twice, and run once
    5     tombstones for the pending write

Nobody but the writer stores the mark. Otherwise it could appear long after the task has begun its next attempt.
A reader of the mark cannot wait for the leader: it relies on the lists, and later tasks must not overtake these.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from attrs import define

from oncekeeper.dedup.ids import Ids, ids_of
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.owned_results import OwnedResults
from oncekeeper.log.kafka.pending_topic import PendingTopic, PendingWrite
from oncekeeper.log.kafka.sender import nothing_sent
from oncekeeper.log.port import RESULTS_KEPT_MS, Appended, ReturnMark, TaskResult, UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms

_TURN_S = 1.0  # then the node gets its thread for the log back
_FAILURES = (Unsent, UnknownAppend, LogUnusable)


@define(eq=False)
class WholeWrites:
    """``store`` does steps 3 and 4. Some methods get one of their own, for tasks that are prepared."""

    _pending: PendingTopic
    _results: OwnedResults
    _store: Callable[[Sequence[TaskBatch]], object]

    def append(self, batches: Sequence[TaskBatch], store: Callable[[], list[Appended]]) -> list[Appended]:
        with nothing_sent():
            write = self._pending.begin(batches, None)
        return self._complete(write, store)

    def append_once(
        self, batches: Sequence[TaskBatch], mark: ReturnMark, store: Callable[[], list[Appended]]
    ) -> list[Appended] | None:
        with nothing_sent():
            write = self._pending.begin(batches, mark) if batches else None
            self._results.keep([mark])
        try:
            first = [each.result for each in self._results.find(ids_of([mark.id]))]
            if not first:
                raise LogUnusable("its mark is not in the topic of results")
            if first[0].text != mark.text:
                if write is not None:
                    self._pending.end(write)
                self._finish_with(first)
                return None
        except _FAILURES as error:
            raise UnknownAppend(f"it is not known whether the tasks count: {error}") from error
        appended = [] if write is None else self._complete(write, store)
        with suppress(*_FAILURES):  # the notes of a task that has a mark are never stored
            self._results.drop(mark.replaces)
        return appended

    def _complete(self, write: PendingWrite, store: Callable[[], list[Appended]]) -> list[Appended]:
        try:
            appended = store()
        except _FAILURES as error:
            raise UnknownAppend(f"{error}; a node will store the tasks when it can") from error
        self._pending.end(write)
        return appended

    def results(self, ids: Ids) -> list[TaskResult]:
        """Returns results. The tasks of the marks among them are in their partitions. Raises LogUnusable."""
        found = self._results.find(ids)
        if marks := [each.result for each in found if each.is_mark]:
            try:
                self._finish_with(marks)
            except (Unsent, UnknownAppend) as error:
                raise LogUnusable(f"what a handler has submitted cannot be stored yet: {error}") from error
        return [each.result for each in found]

    def _finish_with(self, marks: Sequence[TaskResult]) -> None:
        by_id = {mark.id: mark for mark in marks}
        for write in self._pending.unfinished():
            if write.mark_id in by_id and write.is_whole and write.has(by_id[write.mark_id]):
                self._finish(write)

    def finish_overdue(self) -> None:
        """Finishes the writes that their writers have left. Raises UnknownAppend while one of them fails."""
        overdue = [write for write in self._pending.unfinished() if write.is_overdue]
        overdue.sort(key=lambda write: write.seen_s)  # one that fails again and again holds up no other
        mark_ids = {write.mark_id for write in overdue if write.mark_id is not None}
        marks = (
            {each.result.id: each.result for each in self._results.find(ids_of(mark_ids))} if mark_ids else {}
        )
        until = time.monotonic() + _TURN_S
        for write in overdue:
            if time.monotonic() > until:
                break
            mark = None if write.mark_id is None else marks.get(write.mark_id)
            has_lost = mark is not None and not write.has(mark)
            is_decided = write.is_whole and (write.mark_id is None or mark is not None)
            try:
                if is_decided and not has_lost:
                    self._finish(write)
                # The writer of an undecided write may only be suspended, and go on.
                elif has_lost or write.stored_ms < wall_ms() - RESULTS_KEPT_MS:
                    self._pending.end(write)
            except _FAILURES as error:
                write.seen_s = time.monotonic()
                write.failure = str(error)
        if failures := [write.failure for write in self._pending.seen if write.failure]:
            raise UnknownAppend(f"{len(failures)} writes are not finished: {failures[0]}")

    def _finish(self, write: PendingWrite) -> None:
        if batches := self._pending.tasks_of(write):
            self._store(batches)
            self._pending.end(write)
