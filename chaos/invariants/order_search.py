"""Invariant 3 for histories whose answers lack their index in the ledger's log, as those of release 107214b7 do.

chaos/invariants/linearizable.py needs that index. Without it, we search for an order of each task's operations, as
Wing and Gong do ("Testing and Verifying Concurrent Objects", 1993). Each operation must take effect between its
call and its return. If a decision appears in no answer, we only know that it took effect before it was first seen.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from oncekeeper.chaos.invariants.task_life import LifeStage
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording.events import History
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Result, Verdict
from oncekeeper.raft.ledger.events import TESTIMONY

STEPS_MAX = 200_000
"""The most steps of the search for one task. A limit is needed because the search can take exponential time."""
_NEVER = 1 << 63
_MAY_START = (LifeStage.NEW, LifeStage.WAITING)
_SHOWS = {
    Outcome.EXECUTED: LifeStage.EXECUTED,
    Outcome.CANCELLED: LifeStage.CANCELLED,
    Outcome.DEAD: LifeStage.DEAD,
    Outcome.SUSPECT: LifeStage.SUSPECT,
    Outcome.EARLY: LifeStage.WAITING,
    Outcome.UNALLOCATED: LifeStage.NEW,
}
_SETTLES = {Result.DONE: LifeStage.EXECUTED, Result.DEAD: LifeStage.DEAD, Result.DOUBT: LifeStage.SUSPECT}


class _Task(NamedTuple):
    state: LifeStage = LifeStage.NEW
    fence: int = 0
    holder: int = 0
    """The session of the open claim; 0: there is none."""


class _Timed(NamedTuple):
    called_ns: int
    returned_ns: int
    event: h.Operation | h.Decision


def answers_without_indexes_have_an_order(history: History) -> list[str]:
    """3: the claims and settles of each task have an order in which all answers are right. A task for which the
    search cannot decide this is reported, too."""
    if any(each.index for each in history.operations):
        return []
    by_id: dict[TaskId, list[_Timed]] = defaultdict(list)
    told: set[tuple[str, TaskId, int]] = set()
    for each in history.operations:
        if each.outcome is not None:
            by_id[each.id].append(_Timed(each.called_ns, each.returned_ns, each))
        if each.outcome in (Outcome.GRANTED, Outcome.SETTLED, Outcome.LAPSED):
            told.add((each.kind, each.id, each.fence))
    for decision in history.decisions:
        kind = "CLAIM" if isinstance(decision, h.Claimed) else "SETTLE"
        is_told = isinstance(decision, h.Claimed | h.Settled) and (kind, decision.id, decision.fence) in told
        if decision.id in by_id and not is_told:
            by_id[decision.id].append(_Timed(0, decision.t_ns or _NEVER, decision))
    return [f"{id_text(task_id)}: {why}" for task_id, events in by_id.items() if (why := _search(events))]


def _search(events: Sequence[_Timed]) -> str:
    """Returns what is wrong, or "" if there is an order. Sets of events are bit masks, with one bit for each
    event."""
    for _, _, event in events:
        if isinstance(event, h.Operation) and event.kind not in ("CLAIM", "SETTLE"):
            return f"cannot be judged: the answer to {event.kind} lacks its index"
    needed = sum(1 << at for at, each in enumerate(events) if each.returned_ns != _NEVER)
    stack = [(0, _Task())]
    seen = set(stack)
    most = 0
    while stack:
        done, task = stack.pop()
        if done & needed == needed:
            return ""
        if len(seen) > STEPS_MAX:
            return f"cannot be judged: its answers lack their index, and {len(events)} events have too many orders"
        most = max(most, done, key=int.bit_count)
        left = [at for at in range(len(events)) if not done >> at & 1]
        first_return_ns = min(events[at].returned_ns for at in left)
        for at in (at for at in left if events[at].called_ns <= first_return_ns):
            event = events[at].event
            for after in _answered(task, event) if isinstance(event, h.Operation) else _decided(task, event):
                if (step := (done | 1 << at, after)) not in seen:
                    seen.add(step)
                    stack.append(step)
    over = [str(each.event) for at, each in enumerate(events) if not most >> at & 1]
    return f"no order fits its answers; left over: {'; '.join(over[:3])}"


# Each of these functions yields the states that an event can lead to, and none if it cannot happen now.


def _answered(task: _Task, asked: h.Operation) -> Iterator[_Task]:
    is_open = task == (LifeStage.CLAIMED, asked.fence, asked.holder)
    match asked.outcome:
        case Outcome.GRANTED:
            yield from _granted(task, asked.fence, asked.holder)
        case Outcome.SETTLED:
            if task.fence == asked.fence and (is_open or task.state is not LifeStage.CLAIMED):
                yield _settled(task, asked.result if isinstance(asked.result, Result) else Result.DONE)
        case Outcome.HELD:
            if task.state is LifeStage.CLAIMED and (asked.lease or task.holder != asked.session):
                yield task
        case Outcome.FENCED:
            if not is_open:
                yield task
        case other:
            if other is None or _SHOWS.get(other, task.state) is task.state:
                yield task


def _decided(task: _Task, decision: h.Decision) -> Iterator[_Task]:
    match decision:
        case h.Claimed(fence=fence, session=session):
            yield from _granted(task, fence, session)
        case h.Settled(fence=task.fence, result=result):
            yield _settled(task, result)
        case h.Suspected(fence=task.fence) if task.state in (LifeStage.CLAIMED, LifeStage.SUSPECT):
            yield _Task(LifeStage.SUSPECT, task.fence)
        case h.Ruled(fence=task.fence, verdict=verdict) if task.state is LifeStage.SUSPECT:
            if verdict is Verdict.NOT_EXECUTED:  # it is dead if that was its last attempt
                yield from (_Task(LifeStage.WAITING, task.fence), _Task(LifeStage.DEAD, task.fence))
            else:
                yield _Task(LifeStage.EXECUTED, task.fence) if verdict is Verdict.EXECUTED else task
        case h.Ruled(verdict=Verdict.EXECUTED, by=by) if (
            by == TESTIMONY
        ):  # a late word about an earlier claim
            if task.state in (LifeStage.WAITING, LifeStage.SUSPECT):
                yield _Task(LifeStage.EXECUTED, task.fence)
        case h.Cancelled() if task.state in _MAY_START:
            yield _Task(LifeStage.CANCELLED, task.fence)
        case h.Revived() if task.state in (LifeStage.DEAD, LifeStage.CANCELLED):
            yield _Task(LifeStage.WAITING, task.fence)
        case h.Testified() | h.Postponed():
            yield task


def _granted(task: _Task, fence: int, session: int) -> Iterator[_Task]:
    claimed = _Task(LifeStage.CLAIMED, fence, session)
    if task == claimed or (task.state in _MAY_START and fence > task.fence):  # a session may ask again
        yield claimed


def _settled(task: _Task, result: Result) -> _Task:
    """A settlement changes nothing if it is a repetition, or counts as testimony."""
    return (
        _Task(_SETTLES.get(result, LifeStage.WAITING), task.fence)
        if task.state is LifeStage.CLAIMED
        else task
    )
