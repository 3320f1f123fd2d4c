"""Says how tasks have ended that their worker has not reported, usually because its process has died.

The evidence is each task's *state byte* in the work journal, which the worker writes before and after the handler.
A task that has started and not finished is in doubt. Its report also names a *culprit*: what may have ended the
process. A *Work* is some tasks of one handler that were handed over together.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from oncekeeper.node.pools.handed import Handed
from oncekeeper.worker.causes import cause_of_text
from oncekeeper.worker.frames import ProcessRules
from oncekeeper.worker.messages import Culprit, Ended, Mode, Part, ttr_text
from oncekeeper.worker.work_journal import State


class ProcessFacts(NamedTuple):
    """What the node knows of the process that had the tasks."""

    why: str  # why the tasks were not reported, for people
    is_by_node: bool  # whether it was killed because the node stops, or has lost its lease
    is_single: bool  # whether it has no threads for tasks, and so runs them in their order
    is_shared: bool  # whether several tasks run in it at once
    was_held_up: bool  # whether a task has kept the others in it from going on
    rules: ProcessRules  # what it has asked for at its start


def unreported_parts(handed: Handed, process: ProcessFacts) -> Iterator[Part]:
    """Yields how the unreported tasks of a Work have ended, in parts of neighbours that ended alike."""
    states = bytes(handed.record.states)
    left = handed.leftovers()  # these are reported when they are stored (node/pools/adopted_tasks.py)
    ends = [
        None
        if told or position in left
        else _ended(handed.work.mode, states[position], position in handed.timed_out)
        for position, told in enumerate(handed.told)
    ]
    # Tasks before the last one that began have returned. They are in doubt if their results were not stored
    # yet.
    last = len(states.rstrip(bytes((State.NOT_STARTED,)))) - 1 if process.is_single else -1
    at = 0
    for position in range(1, len(ends) + 1):
        is_culprit = position == last and states[last] == State.STARTED
        if position < len(ends) and ends[position] is ends[at] and not is_culprit:
            continue
        ended = ends[at]
        if ended is not None:
            error = _error(ended, handed, process.why)
            culprit = _culprit(ended, process)
            if at < last and states[at] == State.STARTED and culprit is Culprit.ITSELF:
                culprit = Culprit.LATER_TASK
            if ended is Ended.TIMED_OUT and _fails_at_limit(handed, process) and at == last:
                ended = Ended.INVALID
            # Without a cause, INVALID would say that the handler was never called.
            cause = cause_of_text(error) if ended is Ended.INVALID else None
            ran_on = handed.journal.ran_on and ended in (Ended.CRASHED, Ended.TIMED_OUT)
            yield Part(at, position - at, ended, None, error, cause=cause, culprit=culprit, ran_on=ran_on)
        at = position


def part_by_state(mode: Mode, state: int, why: str) -> Part:
    """Returns how one task has ended of which only the state byte tells."""
    ended = _ended(mode, state, False)
    error = _lost(ended, why)
    return Part(0, 1, ended, None, error, cause=cause_of_text(error) if ended is Ended.INVALID else None)


def _culprit(ended: Ended, process: ProcessFacts) -> Culprit:
    if ended is Ended.TIMED_OUT:
        return Culprit.ANY_TASK if process.is_shared and process.was_held_up else Culprit.ITSELF
    if process.is_by_node:
        return Culprit.NODE
    return Culprit.ANY_TASK if process.is_shared else Culprit.ITSELF


def _fails_at_limit(handed: Handed, process: ProcessFacts) -> bool:
    return handed.work.handler in process.rules.failing_at_limit and not handed.stopped


def _ended(mode: Mode, state: int, has_timed_out: bool) -> Ended:
    if mode is Mode.CHECK:
        return Ended.NOT_STARTED if state == State.NOT_STARTED else Ended.UNSURE
    if state == State.NOT_STARTED:
        return Ended.NOT_STARTED
    if state == State.FINISHED:
        return Ended.DONE
    if state == State.FAILED:
        return Ended.RAISED
    if state == State.REFUSED:
        return Ended.INVALID
    return Ended.TIMED_OUT if has_timed_out else Ended.CRASHED


def _lost(ended: Ended, why: str) -> str:
    if ended is Ended.DONE:
        return f"the result was lost with its worker: {why}"
    if ended in (Ended.RAISED, Ended.INVALID):
        return f"the error was lost with its worker: {why}"
    return why


def _error(ended: Ended, handed: Handed, why: str) -> str:
    if ended is Ended.TIMED_OUT and handed.stopped:
        return "stopped while it ran"
    if ended is Ended.TIMED_OUT:
        return f"killed at {ttr_text(handed.work.ttr_ms)}"
    return _lost(ended, why)
