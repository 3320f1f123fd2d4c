"""Merges a task into another one. Also keeps a debounced task from running after a newer one.

The *ledger* is the replicated record of tasks. With a handler's option ``unique`` or ``debounce``, tasks of one
*value* (the arguments that ``per`` names, such as one customer) are *merged*: one of them, the *lead*, runs in
place of the others, and they end as it does. A lead has the value's *permit*, without which no node may claim it.
raft/ledger/values.py gives permits, and chooses the lead among tasks that come in the order of their submits.

With ``debounce``, older arguments must not run last. A newer task can get ahead of an older one in two ways:

- The older one asks *late* for its permit, as after a delay or a person's retry (``merge_into_newer``).
- After a *recovery* from a backup, both are *in doubt*: nobody knows whether they have run. The older one may have
  been merged into the newer one then, and the ledger has lost that (``merge_overtaken``).
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from oncekeeper.dedup.claims import MergedTask, Waiting
from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.dedup.submits import SubmitOrder, SubmitTimes
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.events import TasksMerged
from oncekeeper.raft.ledger.permit import Permit, is_surely_before, order_of
from oncekeeper.raft.ledger.state import LedgerState
from oncekeeper.raft.ledger.transitions import end_merged, move
from oncekeeper.raft.ledger.value_table import SUBMITS_SINCE


def merge_into(state: LedgerState, task_id: TaskId, lead: Permit, had_permit: bool = False) -> None:
    """``had_permit``: the task had the value's permit, until ``lead`` replaced it (debounce)."""
    ids = ids_of([task_id])
    task_state = state.states.get(task_id)
    fence = task_state.fence if task_state is not None and state.version >= SUBMITS_SINCE else 0
    move(state, ids, 1, task_state, MergedTask(fence, state.values.merge_number(lead)))
    state.events.append(TasksMerged(ids, lead.id, had_permit))


def keep_fresh(state: LedgerState, lead: Permit, merged: SubmitTimes | None) -> None:
    """Puts off the lead's expiry, so that it does not expire before the task that was merged into it would.
    ``merged``: that task's times; None if they are unknown."""
    submits = state.values.submits
    if merged is not None and merged.expires_from_ms > state.values.expires_from_ms(lead.id):
        # A lead that got its permit before SUBMITS_SINCE has no entry in ``submits``. Then ``last_ms`` serves as
        # its submit time. The 0 is ``expires_from_ms``, which is replaced at once.
        own = submits.get(lead.id) or SubmitTimes(lead.last_ms, 0)
        submits[lead.id] = replace(own, expires_from_ms=merged.expires_from_ms)


def merge_into_newer(state: LedgerState, late: Permit, submit: SubmitTimes) -> Outcome | None:
    """Merges a late debounced task into a newer one that was executed (EXECUTED), or has a permit (MERGED).
    ``late``: the permit that it asks for.

    Returns None if the ledger knows of no such task, and HELD if the node must ask again later."""
    order = order_of(late, submit)
    if (executed := state.values.last_runs.newer_than(late.key, order)) is not None:
        _end_with(state, late, executed)
        return Outcome.EXECUTED
    outcome = None
    for other, newer in _holders(state, late.key):
        if not order.is_before(newer):
            continue
        if state.stopped.get(other.id) is None:
            merge_into(state, late.id, other)
            keep_fresh(state, other, submit)
            return Outcome.MERGED
        # Somebody has cancelled the newer task while it runs. If the late task were merged into it, the late task
        # would be cancelled, too. But the late task must not run either, if the newer one is executed after all. So
        # the late task waits.
        outcome = Outcome.HELD
    return outcome


def merge_overtaken(state: LedgerState, ids: Ids) -> None:
    """Call it when tasks in doubt have turned out not to be executed. Merges each debounced one into a newer task
    of its value that was executed, or that may have started.

    The doubt must end first. A merged task is cancelled if its lead fails, and a person may then retry it. That
    would repeat its effect, if it had had one."""
    values = state.values
    for old in list(values.of(ids)) if values.submits else ():
        submit = values.submits.get(old.id)
        if not (old.rule.debounce_ms and submit and isinstance(state.states.get(old.id), Waiting)):
            continue
        order = order_of(old, submit)
        newer = (each for each, other in _holders(state, old.key) if is_surely_before(order, other))
        if (executed := values.last_runs.newer_than(old.key, order)) is not None:
            values.remove([old])
            _end_with(state, old, executed)
        elif lead := next((each for each in newer if each.was_claimed), None):
            values.remove([old])
            # The tasks that were merged into the old one get the new lead, too.
            for part, count, merged in list(state.under(state.merged, old.merge)) if old.merge else ():
                move(state, part, count, merged, MergedTask(merged.fence, values.merge_number(lead)))
            merge_into(state, old.id, lead, had_permit=True)
            keep_fresh(state, lead, submit)


def _holders(state: LedgerState, key: bytes) -> Iterator[tuple[Permit, SubmitOrder]]:
    """Yields the permits of the value with this key, from the last in turn, and when their tasks were submitted."""
    values = state.values
    for permit in reversed(values.holders(key)):
        yield permit, order_of(permit, values.submits.get(permit.id) or SubmitTimes(permit.last_ms, 0))


def _end_with(state: LedgerState, permit: Permit, executed: TaskId) -> None:
    """Counts the permit's task, and all that were merged into it, as executed by the run of ``executed``.
    ``permit`` must not be in the table of permits."""
    lead = replace(permit, id=executed)  # that task has ended, and so has no permit of its own any more
    merge_into(state, permit.id, lead)
    state.values.leads.pop(lead.merge, None)
    end_merged(state, lead, is_executed=True)
