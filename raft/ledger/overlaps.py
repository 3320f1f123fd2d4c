"""Schedules with ``overlap="skip"``: a firing is left out while the task of the last one has not ended.

A *firing* is one time at which a schedule submits its task. The *ledger*, the replicated record of tasks, decides
whether to leave it out when it applies the leader's command ``Fire``. So the rule holds whichever node leads. A
task has ended if it is executed, dead or cancelled. The ledger notes the last task of every schedule, so the rule
holds from the first firing after a schedule was changed to "skip". If a person starts the schedule's task by hand,
that does not count as a firing.

To the ledger, a task that has not started yet looks the same as one that ended long ago and is forgotten: it has no
state for either. So before the ledger forgets any ids, it notes whether each schedule's last task has ended
(``has_ended``). A task that the task log has lost never starts, so its schedule leaves out all firings until a
person cancels that task. The command ``oncekeeper attention`` lists such schedules.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from oncekeeper.dedup.claims import Cancelled, Dead
from oncekeeper.dedup.firing_ids import firing_id
from oncekeeper.dedup.ids import Ids
from oncekeeper.raft.ledger.leaps import clock_of
from oncekeeper.raft.ledger.records import Overlap
from oncekeeper.raft.ledger.state import LedgerState

OVERLAPS_SINCE: Final = 6  # the first version of the ledger's rules that has the option ``overlap``
OVERLAPS: Final = ("allow", "skip")


def overlap_of(state: LedgerState, name: str) -> Overlap:
    """Returns the schedule's record: its ``rule`` (one of OVERLAPS), the id and due time of its last ``task``
    (empty: none), and whether that had ended when the ledger last looked."""
    if (known := state.overlaps.get(name)) is not None:
        return known
    schedule = state.schedules.get(name)
    if schedule is None or not schedule.fired_ms:
        return Overlap()
    # The schedule has no record, so it last fired before OVERLAPS_SINCE, if at all. Compute that task's id from
    # ``fired_ms``, the last due time that has fired or was left out. The ledger may have forgotten that task. Or
    # the task never existed, because the option for missed times (``catch_up``) left that time out. So assume that
    # it has ended, unless it is still on its way to the task log (``firings``). If the ledger has a state for the
    # task, the function ``has_ended`` uses that state instead.
    has_ended = (name, schedule.fired_ms) not in state.firings
    return Overlap(task=firing_id(name, schedule.fired_ms), task_ms=schedule.fired_ms, has_ended=has_ended)


def has_ended(state: LedgerState, overlap: Overlap) -> bool:
    """Whether the task of the schedule's last firing has ended, or there is none."""
    if overlap.task and (value := state.states.get(overlap.task)) is not None:
        return isinstance(value, Dead | Cancelled)
    return overlap.has_ended or all(is_in for _, is_in in state.executed.spans(Ids((), (overlap.task,))))


def holds_back(state: LedgerState, overlap: Overlap) -> bool:
    """Whether a firing would be left out now."""
    return overlap.rule == "skip" and not has_ended(state, overlap)


def leave_out(state: LedgerState, name: str, overlap: Overlap, at_ms: int) -> None:
    """Counts the firing that was due at ``at_ms`` (wall clock) as left out, and notes the task that was in its way
    (``behind``). ``skipped`` counts all left-out firings of the schedule. ``in_a_row`` counts only the present
    streak, which ends when a task is fired, the rule is changed or the schedule is deleted. ``held_since_ms`` is
    when that streak began, by the ledger's own clock."""
    state.overlaps[name] = replace(
        overlap,
        in_a_row=overlap.in_a_row + 1,
        held_since_ms=overlap.held_since_ms if overlap.in_a_row else state.now_ms,
        skipped=overlap.skipped + 1,
        skipped_ms=at_ms,
        behind=overlap.task,
    )


def note_task(state: LedgerState, name: str, overlap: Overlap, at_ms: int) -> None:
    """Notes the task of this firing as the schedule's last one. Its id is computed from the name, the due time
    ``at_ms`` and the *era*: how often the schedule was moved back to before a firing, because the clock was set
    back. So a time that fires again gets a new id."""
    task = firing_id(name, at_ms, clock_of(state, name).era)
    state.overlaps[name] = replace(
        overlap, task=task, task_ms=at_ms, has_ended=False, in_a_row=0, held_since_ms=0
    )


def note_ends(state: LedgerState) -> None:
    """Notes which last tasks have ended. Call it before the ledger forgets ids."""
    for name, overlap in state.overlaps.items():
        if has_ended(state, overlap) != overlap.has_ended:
            state.overlaps[name] = replace(overlap, has_ended=not overlap.has_ended)
