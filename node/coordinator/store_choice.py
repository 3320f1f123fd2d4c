"""Decides whether tasks that were just read, or have waited, go to the store now or stay in memory (no I/O).

The *store* is a table beside the log, in which waiting tasks have *rows*; ``piece.row`` is set for tasks that came
from there. node/coordinator/waiting/delay_rules.py has the rules that follow from a task's message alone. This file
adds those that depend on its handler, or on the *ledger* (the cluster's replicated record of tasks), which grants
the *claim* to run a task. ``span`` is what the ledger says of all tasks of a piece; with the outcome EARLY, they
may be claimed only after ``span.detail`` milliseconds.

A *piece* is a part of one batch of tasks, or single tasks that the node has joined. With ``per``, a task needs a
*permit* for its *value*, such as one customer, and waits for it in the value's *line*. The *rule* of ``per`` may
keep the *order* of each value's tasks. To *reschedule* a task is to change its due time, which writes a row and
leaves its message in the log as it is.
"""

from __future__ import annotations

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.delay_port import ENQUEUE, has_order
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.node.coordinator.waiting.delay_rules import always_goes_to_store, due_by_message, is_far_retry
from oncekeeper.raft.ledger.answers import Outcome, Span

_ENDED = (Outcome.EXECUTED, Outcome.DEAD, Outcome.CANCELLED, Outcome.MERGED)
"""The outcomes of tasks that have ended, for good or not. MERGED: another task runs in its place."""


def is_for_store(state: CoordinatorState, piece: TaskSlice, span: Span) -> bool:
    """Whether the tasks go to the store now. ``always_goes_to_store``: they were submitted with a delay of over
    two seconds, or with a delay and an order."""
    if span.outcome is Outcome.EARLY and is_far_retry(span.detail) and not _is_held(state, piece):
        # The ledger wants a wait of over a minute, for a retry or after a reschedule. So the tasks go to the
        # store, unless they are ordered and have no permit (``values.of``). Such a task has not run, so its
        # time comes from a reschedule. It stays in memory: with that later time in a row, the tasks behind it
        # in its line would overtake it.
        return not has_order(piece.batch) or any(state.ledger.values.of(piece.ids))
    if (
        piece.row is not None
        or span.outcome in _ENDED
        or not (always_goes_to_store(piece.batch) or _changes_place(state, piece))
    ):
        return False
    # A row with a due time is taken as proof that its task has not run. So a task that is due must not get one
    # if it is so old that the ledger may have forgotten its run (``may_have_run``).
    return due_by_message(piece) > state.wall_ms or not state.partitions.may_have_run(piece)


def is_near_retry(state: CoordinatorState, piece: TaskSlice, span: Span) -> bool:
    """Whether the tasks are retries that are due within a minute. The ledger keeps their due time by its own
    clock. That time is not written to the store, where a wrong wall clock could make them late."""
    return not is_far_retry(span.detail) and all(
        state.ledger.describe(each).why == "retry" for each in piece.ids
    )


def _is_held(state: CoordinatorState, piece: TaskSlice) -> bool:
    """Whether only a reschedule before their first claim keeps the tasks waiting: by its new time, or by the
    *hold* that it sets while it works. Unlike a retry's delay, that is no reason to go to the store, however
    long it is. A reschedule takes a row as proof that a task is still delayed. So if a task that already waits
    in its queue for a worker got a row, the reschedule would wrongly delay it."""
    if not piece.is_delayed and all(_is_rescheduled_far(state, each) for each in piece.ids):
        # Neither a row nor its message delays the task (``is_delayed``). But the ledger has a due time for it
        # that is over a minute away, as after two reschedules that overlapped. So it is delayed again, and
        # needs a row by which people can see and move it.
        return False
    return all(state.ledger.describe(each).why == "held" for each in piece.ids)


def _is_rescheduled_far(state: CoordinatorState, task_id: TaskId) -> bool:
    return is_far_retry(state.ledger.rescheduled_to_ms(task_id) - state.wall_ms)


def _changes_place(state: CoordinatorState, piece: TaskSlice) -> bool:
    """Whether the tasks must keep an order, and are delayed with ENQUEUE: when they are due, a copy of them is
    appended to the log, and so they go to the end of their queue.

    Only the store appends that copy, so they go there even if their delay is short. The copy is needed if a
    submitter did not know the rule, so that the value has tasks in several partitions. The nodes then search
    all partitions to find the order, and that search lists the copy, but not the first message
    (node/coordinator/waiting/strays.py). A task that ran without the copy could overtake an earlier one of its
    value."""
    rule = state.lanes.rule_of(piece) if piece.batch.then == ENQUEUE else None
    return rule is not None and rule.keeps_order
