"""Forgets ended tasks after a time, their *retention*: executed keys, and *failed* (dead or cancelled) tasks.

A *key* is an id of 16 bytes: a hash, as of an idempotency key, or random. All other ids are numbers. A forgotten id
counts as new again. Executed ids that are numbers are never forgotten. The retention is the setting
``keyed_retention_ms`` for executed keys, and ``closed_retention_ms`` for failed tasks. The latter also applies to a
waiting task that has a state although it was never *claimed* (allowed to run), as after a change of its due time.
Forgetting that state does not lose the task: it stays in the task log, and still runs. If such a task was
postponed, its state stays for at least the retention after the new time, because its expiry counts from that. While
other tasks wait for an ended task, or its message is unread, the leader keeps restarting its retention
(raft/ledger/renewal.py).

The *ledger* is the replicated record of tasks, and *ledger time* is its clock, which the command ``Advance`` moves.
Two kinds of tasks stay even when their retention is over. The first kind was claimed before and waits again,
perhaps in a queue that is paused for months (before version 6 of the ledger's rules it was forgotten, too). If
forgotten, it would begin at attempt 1, with all its retries, and its worker would not look for what an earlier
attempt has left. The second kind has a *permit*: its turn among the tasks of one account or the like, which the
handler's option ``per`` limits or keeps in order. For example, a dead task with a permit must go on holding back
its account's later tasks.

A variable ``value`` is a task's state in the ledger. Its ``fence`` is the number of the task's last claim; 0 if
there was none.
"""

from __future__ import annotations

from msgspec.structs import replace

from oncekeeper.dedup.claims import Cancelled, Waiting, cut
from oncekeeper.dedup.ids import Ids, ids_of
from oncekeeper.raft.ledger.key_keeping import shrink
from oncekeeper.raft.ledger.late_reports import retire_late
from oncekeeper.raft.ledger.overlaps import note_ends
from oncekeeper.raft.ledger.state import FAILED_APART_SINCE, LedgerState, TaskValue
from oncekeeper.raft.ledger.transitions import forget, move

RETRIES_KEPT_SINCE = 6
"""The first version of the ledger that never forgets a task that waits for another attempt."""
FORGOTTEN_AT_ONCE = 256
"""From version 7 on, one ``Advance`` forgets at most so many failed tasks. Consecutive ids with an equal state
count as one. A million tasks may have expired in one minute, and forgetting them together would stall all nodes at
the same moment."""


def retire(state: LedgerState, before_ms: int) -> None:
    """Forgets what is due, after ledger time has moved on from ``before_ms``. Most of it happens only once in each
    *step*, a minute of ledger time."""
    step = state.now_ms // state.FORGET_STEP_MS
    is_new_step = step != before_ms // state.FORGET_STEP_MS
    if is_new_step:
        shrink(state)  # lowers ``keyed_retention_ms`` a little, if the nodes want a shorter time
        # A schedule may skip a time while its last task has not ended. Note which of those tasks have ended,
        # because once forgotten they would look as if they had not started.
        note_ends(state)
        state.executed.retire(state.now_ms)
        # With ``unique`` or ``debounce``, a task counts as executed if another ran in its place. The ledger's
        # statistics count such tasks for each *generation*, a group of keys that are forgotten together. Drop the
        # counts of the forgotten generations.
        state.values.retire(state.executed.generation_starts)
        _retire_lost_leads(state)
        _retire_waiting(state, step)
        # An attempt may be declared "not executed" while its silent node or worker might still report a success.
        # Drop the old notes of such attempts, and old warnings of a second effect that a person has dismissed.
        retire_late(state)
        # Drop the old checksums of executed tasks, which tell whether a later submit has the same arguments.
        state.firsts.retire(state.now_ms)
    if state.version >= FAILED_APART_SINCE:
        _retire_failed(state, step, FORGOTTEN_AT_ONCE)
    elif is_new_step:
        _retire_failed(state, step, state.states.failed.entries)


def _retire_lost_leads(state: LedgerState) -> None:
    """With ``unique`` or ``debounce``, one task (the *lead*) runs in place of others. After a recovery from a
    backup, the ledger may not know which task was the lead of a replaced one, so it notes all possible leads. A
    task that waits for the replaced one then waits for each of these. This function drops a note when it is as old
    as the shorter of the two retentions. Otherwise a task could wait for ever for a lead whose end the ledger has
    forgotten."""
    kept_ms = min(state.settings.keyed_retention_ms, state.settings.closed_retention_ms)
    state.values.lost_leads = state.values.lost_leads.newer_than(state.now_ms - kept_ms)


def _retire_waiting(state: LedgerState, step: int) -> None:
    """Goes through the waiting tasks whose retention, counted from their ``due_ms`` (ledger time), ended before
    this step. A task gets a new retention if it has a permit, or (from version 6 on) if it has been claimed. So
    does one whose expiry counts from a time that is less than a retention ago; only version 8 and later have such
    times. The others are forgotten, and so count as new tasks again."""
    kept_from_ms = state.wall_ms - state.settings.closed_retention_ms
    for expired in state.retiring.numbers():
        if expired >= step:
            return
        for part, count, value in list(state.under(state.retiring, expired)):
            if value.fence and state.version >= RETRIES_KEPT_SINCE:
                move(state, part, count, value, replace(value, due_ms=state.now_ms))
                continue
            for some, number, from_ms in list(cut(part, state.steering.expires_from.spans(part))):
                if from_ms is not None and from_ms >= kept_from_ms:
                    # ``at_ms`` moves, too. Otherwise the wait would look like a long delay that has just ended, and
                    # the expiry would count from now.
                    move(state, some, number, value, replace(value, due_ms=state.now_ms, at_ms=state.now_ms))
                else:
                    _forget(state, some, value)


def _retire_failed(state: LedgerState, step: int, entries_max: int) -> None:
    before_ms = step * state.FORGET_STEP_MS - state.settings.closed_retention_ms
    for ids, value in state.states.failed.older(before_ms, entries_max):
        _forget(state, ids, value)


def _forget(state: LedgerState, ids: Ids, value: TaskValue) -> None:
    """Forgets the tasks. Those that have a permit stay, and their retention begins anew."""
    # A cancelled task never has a permit. Skip the search for one then, because it goes id by id, and one cancel
    # may have named a million ids.
    if isinstance(value, Cancelled) or not state.values.permits or not any(state.values.of(ids)):
        forget(state, ids, len(ids), value)
        return
    since = "due_ms" if isinstance(value, Waiting) else "at_ms"
    renewed = replace(value, **{since: state.now_ms})
    others = ids_of(task_id for task_id in ids if task_id not in state.values.permits)
    for permit in list(state.values.of(ids)):
        move(state, ids_of([permit.id]), 1, value, renewed)
    forget(state, others, len(others), value)
