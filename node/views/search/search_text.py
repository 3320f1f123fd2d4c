"""Searches tasks by their arguments, keys and handlers, in all states.

The messages come from a scan (search_scan.py), the states from the ledger, and the attempts from all nodes. If the
text may be an id or a key, that task is looked up directly and comes first. The ledger knows it even after the log
has dropped its message.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial

from oncekeeper.dedup.ids import TaskId, id_text, keyed_id, parse_id
from oncekeeper.log.locating import message_of
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import faults_of
from oncekeeper.node.history.model import Attempt, Ending, EventKind, RecordedEvent, TaskFilter
from oncekeeper.node.views.search.search_arguments import add_arguments, show_arguments
from oncekeeper.node.views.search.search_scan import DELAYED, Hit, MessageScan, ScanCursor, first_cursor
from oncekeeper.node.views.search.search_terms import Terms
from oncekeeper.node.views.search.wanted_tasks import Searched, TaskRow, TasksAnswer, WantedTasks, task_row
from oncekeeper.node.views.task.attempts import doubt_of, last_failure
from oncekeeper.node.views.task.current_states import current_statuses
from oncekeeper.node.views.task.dependencies import Dependencies
from oncekeeper.node.views.task.inquiry import Inquiry
from oncekeeper.node.views.task.lost_tasks import has_gone_back
from oncekeeper.node.views.task.served_queues import declared_queues
from oncekeeper.node.views.task.state import (
    Reason,
    ShownState,
    TaskStatus,
    is_dead_since,
    ledger_state,
    state_in_history,
)
from oncekeeper.node.views.task.texts import when
from oncekeeper.text.words import span_text

PAGE_S = 0.2
EMPTY_PAGE_S = 1.0
"""How long a page looks for tasks: if it has found some, and if it has found none."""
HITS_AT_ONCE = 50
_OPEN = ("waiting", "delayed", "blocked")


class TextSearch:
    def __init__(self, node: NodeApi, wanted: WantedTasks) -> None:
        self._node = node
        self._wanted = wanted
        self._terms = Terms(wanted.text, wanted.key)
        self._rows: dict[str, TaskRow] = {}
        self._inquiry = Inquiry(node)
        self._dependencies = Dependencies(node)
        self._keys: dict[TaskId, tuple[str, str]] = {}  # queue and key of the ids that are looked up directly

    async def page(self) -> TasksAnswer:
        node = self._node
        wanted = self._wanted
        began = time.monotonic()
        await self._inquiry.catch_up()
        if wanted.after:
            cursor = ScanCursor.parse(wanted.after)
        else:
            cursor = await node.with_log(partial(first_cursor, self._is_only_of_parked()))
            await self._add(await self._named(), cursor)
            cursor.listed = list(self._rows)
            await add_arguments(
                node, [row for row in self._rows.values() if not isinstance(row.arguments, str)]
            )
        scan = MessageScan(node, cursor, self._terms.needles, self._pick)
        hits: list[Hit] = []
        is_late = False
        first_places = dict(cursor.places)
        while len(self._rows) < wanted.limit and not scan.is_over and not is_late:
            hit = await scan.step()
            if hit is not None and not _was_listed(hit.id, cursor) and self._may_fit(hit.id):
                hits.append(hit)
            is_late = time.monotonic() - began > (PAGE_S if self._rows or hits else EMPTY_PAGE_S)
            is_late &= cursor.places != first_places  # each page gets further, however slow the log is
            if is_late or scan.is_over or len(hits) == min(HITS_AT_ONCE, wanted.limit - len(self._rows)):
                await self._add(hits, cursor)
                hits = []
        if not await node.with_log(lambda log: log.costs.has_index):
            cursor.remember(map(parse_id, self._rows))
        following = None if scan.is_over else str(cursor)
        silent = self._inquiry.silent
        is_stale = self._inquiry.is_stale
        searched = self._searched(scan)
        if scan.is_over and not (self._rows or wanted.after) and wanted.text.lower() != wanted.text.upper():
            searched = Searched(None, f"{searched.summary} Only whole words match, and case matters.")
        return TasksAnswer(
            list(self._rows.values()), following, sorted(silent), faults_of(silent), searched, is_stale
        )

    def _is_only_of_parked(self) -> bool:
        """A log that went back may have the message of a dead letter only at its first place."""
        return self._wanted.state == "dead" and not has_gone_back(self._node.ledger)

    def _searched(self, scan: MessageScan) -> Searched:
        if not scan.is_over:
            back_to = when(scan.back_to_ms)
            reach = f"the tasks that were stored since {back_to}" if back_to else "only a part of the tasks"
            return Searched(back_to, f"Searched {reach}.")
        if self._is_only_of_parked():
            return Searched(None, "Searched all dead letters.")
        keeps = span_text(self._node.identity.log_keep_ms)
        return Searched(None, f"Searched the whole log. It keeps executed and cancelled tasks for {keeps}.")

    def _pick(self, batch: TaskBatch) -> Iterable[int]:
        return self._terms.positions(batch) if self._wanted.fits(batch.queue, batch.handler) else ()

    def _may_fit(self, task_id: TaskId) -> bool:
        """False saves asking the log and the other nodes."""
        wanted = self._wanted.state
        state = ledger_state(self._node.ledger, task_id, ShownState.UNKNOWN)
        return wanted in ("", state) or state == "unknown" or (wanted in _OPEN and state in _OPEN)

    async def _named(self) -> list[Hit]:
        """Returns the tasks whose id or key is the whole search."""
        node = self._node
        wanted = self._wanted
        word = self._terms.only_word
        key = word or ("" if wanted.text else wanted.key)
        queues = {wanted.queue} if wanted.queue else declared_queues(node.handlers) | {"default"}
        self._keys = {keyed_id(queue, key): (queue, key) for queue in sorted(queues) if key}
        ids = list(self._keys)
        with suppress(ValueError):
            ids.insert(0, parse_id(word))
        hits = await node.with_log(lambda log: [Hit(each, message_of(each, log, scan=False)) for each in ids])
        return [
            hit
            for hit in hits
            if hit.batch or ledger_state(node.ledger, hit.id, ShownState.UNKNOWN) != ShownState.UNKNOWN
        ]

    async def _add(self, hits: Sequence[Hit], cursor: ScanCursor) -> None:
        """Adds a row for each of these tasks that passes the other filters."""
        if not hits:
            return
        node = self._node
        found = await node.with_log(partial(_first_copies, hits, cursor))
        # A passed entry does not say that its task waits, unless the ledger does.
        tasks = {
            hit.id: None if is_passed and node.ledger.describe(hit.id).state == "new" else hit.batch
            for hit, is_passed in found
        }
        attempts = await self._inquiry.attempts(list(tasks))
        current = await current_statuses(node, tasks, self._dependencies)
        events = await self._inquiry.events(
            [each for each in tasks if current[each].state is ShownState.CANCELLED]
        )
        for hit, _ in found:
            row = self._row(hit, current[hit.id], attempts[hit.id], events.get(hit.id, ()))
            if row is not None and len(self._rows) < self._wanted.limit:
                self._rows.setdefault(row.id, row)

    def _row(
        self, hit: Hit, status: TaskStatus, attempts: Sequence[Attempt], events: Sequence[RecordedEvent]
    ) -> TaskRow | None:
        ledger = self._node.ledger
        wanted = self._wanted
        batch = hit.batch
        if status.state is ShownState.UNKNOWN:
            status = TaskStatus(state_in_history(attempts))
        row = task_row(hit.id, status)
        row.queue, row.key = self._keys.get(hit.id, (None, None))
        at_ms = 0
        if batch is not None:
            row.queue = batch.queue
            row.handler = batch.handler
            at_ms = batch.submitted_ms
            row.submitted = when(at_ms)
            show_arguments(row, batch)
        if attempts:
            last = attempts[-1]
            row.queue = row.queue or last.queue or None
            row.handler = row.handler or last.handler or None
            row.attempt = last.attempt or None
            row.node = last.node or None
            at_ms = last.ended_ms
            row.started = when(last.started_ms)
            row.ended = when(last.ended_ms)
        if row.state != ShownState.EXECUTED and (failure := last_failure(attempts)):
            row.error = failure.error
        standing = ledger.describe(hit.id)
        blocked = ""
        if batch is not None and Reason.FAILED_DEPENDENCY in status.reason:
            blocked = self._dependencies.failure(batch)
        elif row.state == ShownState.RUNNING:
            row.attempt = standing.attempt
            row.node = standing.node
            row.started = None
            row.ended = None
        elif row.state == ShownState.CANCELLED:
            at_ms = max((each.at_ms for each in events if each.kind is EventKind.CANCELLED), default=at_ms)
            row.ended = when(at_ms)
        reason = hit.parked.reason if hit.parked and row.state == ShownState.DEAD else ""
        own_error = blocked or doubt_of(standing, attempts) or reason
        row.error = own_error or row.error
        fits = (
            wanted.fits_status(status)
            and wanted.fits(row.queue or "", row.handler or "")
            and wanted.fits_time(at_ms)
            and self._fits_failure(hit.id, own_error, attempts)
        )
        return row if fits else None

    def _fits_failure(self, task_id: TaskId, own_error: str, attempts: Sequence[Attempt]) -> bool:
        wanted = self._wanted
        if not wanted.cause and wanted.fits_error(own_error):
            return True
        if wanted.state == "dead":  # a task that was retried may have failed again, for another cause
            attempts = [each for each in attempts if is_dead_since(self._node.ledger, task_id, each.fence)]
        matches = TaskFilter((), "", "", 0, 0, wanted.error, wanted.cause).matches
        return any(matches(each) for each in attempts if each.ending is not Ending.DONE)


def _was_listed(task_id: TaskId, cursor: ScanCursor) -> bool:
    return id_text(task_id) in cursor.listed or cursor.remembers(task_id)


def _first_copies(hits: Sequence[Hit], cursor: ScanCursor, log: TaskLog) -> list[tuple[Hit, bool]]:
    """Leaves out the hits that are listed at another place. Says of the others whether the committed position has
    passed them. Runs in the log's thread."""
    committed = log.committed()
    return [
        (hit, hit.source.isdigit() and int(hit.after) < committed.get(int(hit.source), 0))
        for hit in hits
        if not _is_copy(log, hit, cursor)
    ]


def _is_copy(log: TaskLog, hit: Hit, cursor: ScanCursor) -> bool:
    """A retry stores a task again, and a dead letter is also parked. Without an index, most copies are
    known only by the cursor's memory."""
    if not hit.source or hit.source == DELAYED:
        return False
    if (copies := log.look_up(hit.id)) is None:
        return hit.parked is None and bool(log.delays.having_rows([hit.id]))
    if not cursor.ends:
        return False  # the partitions are not searched
    places = [(each.partition, each.offset) for each in copies]
    scanned = [place for place in places if place[1] < cursor.ends.get(place[0], place[1] + 1)]
    return bool(scanned) and (hit.parked is not None or min(scanned) != (int(hit.source), int(hit.after)))
