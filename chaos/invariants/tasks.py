"""Invariants 1, 2, 11 and 12: what became of the tasks, as seen by the clients and by the sink, which records the
effects."""

from __future__ import annotations

from collections import defaultdict

from oncekeeper.chaos.invariants.task_life import TERMINAL, LifeStage, TaskLife, lives
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording.events import History
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Fact, Result

MS = 1_000_000


def each_acknowledged_task_ends_once(history: History) -> list[str]:
    """1: each acknowledged task ends in exactly one final state. (A task in doubt that waits for a person has not
    ended.)"""
    wrong = []
    known = lives(history)
    for submitted in history.submitted.values():
        life = known.get(submitted.id)
        state = life.state if life is not None else LifeStage.NEW
        if submitted.acknowledged and state not in TERMINAL:
            wrong.append(f"{id_text(submitted.id)} ({submitted.policy}): acknowledged, and is {state.value}")
    return wrong


def nothing_runs_that_nobody_submitted(history: History) -> list[str]:
    """1: each effect and each claim belongs to a task that a client submitted, or may have submitted."""
    if not history.submitted:
        return []
    strangers = {each.id for each in history.effects} - history.submitted.keys()
    return [
        f"{id_text(each)}: took effect, and nobody submitted it" for each in sorted(strangers, key=id_text)
    ]


def effects_are_as_many_as_allowed(history: History) -> list[str]:
    """2: a task with a sound check has exactly one effect. Other tasks may have one more for each resolution that
    let them run again."""
    wrong = []
    known = lives(history)
    effects = history.effects_by_id()
    entered = set() if history.sink_is_exact else {each.id for each in history.starts}
    for submitted in history.submitted.values():
        life = known.get(submitted.id) or TaskLife(submitted.id)
        count = len(effects.get(submitted.id, ()))
        least, most = _allowed(life, submitted.policy)
        if submitted.id in entered:
            least = 0
        if not least <= count <= most:
            wrong.append(
                f"{id_text(submitted.id)} ({submitted.policy}): {count} effects, {least} to {most} are right; "
                f"it is {life.state.value}, claimed under {life.fences}, {life.reruns} reruns"
            )
    return wrong


def _allowed(life: TaskLife, policy: str) -> tuple[int, int]:
    if life.into is not None:
        return 0, 0
    executed = life.state is LifeStage.EXECUTED
    # a policy or a person closed the task, without looking for its effect
    told = executed and life.by not in ("", "testimony", "check")
    least = 1 if executed and not told else 0
    most = 1 if policy == "check" else 1 + life.revivals + _permitted(life, policy)
    if life.state is LifeStage.NEW:
        most = 0
    elif life.state is LifeStage.CANCELLED:
        # The task was cancelled while it waited for its next attempt. The lost attempt may have taken effect.
        most = _permitted(life, policy)
    return least, most


def _permitted(life: TaskLife, policy: str) -> int:
    """Returns how many additional effects were allowed. With "rerun", each attempt that did not succeed may add an
    effect. With "hold", only a person can allow another effect."""
    return {"rerun": life.reruns, "hold": life.rulings}.get(policy, 0)


def merged_tasks_end_with_the_task_that_stands_for_them(history: History) -> list[str]:
    """2: a merged task is executed in the entry in which the other task is, or at once if that one was executed
    before. It is cancelled only in an entry in which the other one dies or is cancelled."""
    wrong = []
    known = lives(history)
    merged = {(each.index, each.into) for each in history.decisions if isinstance(each, h.Merged)}
    for each in history.decisions:
        if not isinstance(each, h.MergeEnded):
            continue
        fits = (LifeStage.EXECUTED,) if each.is_executed else (LifeStage.DEAD, LifeStage.CANCELLED)
        before, *standings = (known.get(each.into) or TaskLife(each.into)).at(each.index)
        # A debounced task may be merged into one that has ended long ago, and brings along those that it stood for.
        if (each.index, each.into) in merged:
            standings.append(before)
        if not any(standing.state in fits for standing in standings):
            what = "executed" if each.is_executed else "cancelled"
            wrong.append(
                f"{id_text(each.id)}: {what} with {id_text(each.into)}, which has not ended like that"
            )
    return wrong


def failed_attempts_took_no_effect(history: History) -> list[str]:
    """2: an attempt that was reported as failed, or as never started, had no effect.

    This is true because the handlers of the fault suite and of the simulator only raise before their effect. Tasks
    with "rerun" are left out: they are reported as failed even if their worker died after the effect.
    """
    failed = {
        (each.id, each.fence)
        for each in history.decisions
        if (isinstance(each, h.Settled) and each.result in (Result.RETRY, Result.DEAD, Result.RELEASED))
        or (isinstance(each, h.Testified) and each.fact in (Fact.FAILED, Fact.GAVE_UP))
    }
    return [
        f"{id_text(each.id)} ({history.submitted[each.id].policy}): took effect under fence {each.fence}, and was "
        "reported as failed, or as never started"
        for each in history.effects
        if (each.id, each.fence) in failed
        and each.id in history.submitted
        and history.submitted[each.id].policy != "rerun"
    ]


def what_was_acknowledged_survives(history: History) -> list[str]:
    """11: acknowledged tasks are in the log or in the ledger, and acknowledged claims and settlements are in the
    ledger."""
    wrong = []
    known = lives(history)
    if history.placed:
        there = {placed.id for placed in history.placed} | history.parked
        wrong += [
            f"{id_text(each.id)}: acknowledged, and neither in the log nor in the ledger"
            for each in history.submitted.values()
            if each.acknowledged and each.id not in there and each.id not in known
        ]
    granted = {(d.id, d.fence) for d in history.decisions if isinstance(d, h.Claimed)}
    settled = {(d.id, d.fence) for d in history.decisions if isinstance(d, h.Settled)}
    for each in history.operations:
        if each.outcome is Outcome.GRANTED and (each.id, each.fence) not in granted:
            wrong.append(f"{id_text(each.id)}: {each.process} was granted fence {each.fence}, which is gone")
        if each.kind == "SETTLE" and each.outcome is Outcome.SETTLED and (each.id, each.fence) not in settled:
            wrong.append(f"{id_text(each.id)}: {each.process} settled under {each.fence}, which is gone")
    return wrong


def cancelled_tasks_never_start(history: History) -> list[str]:
    """12: a task that a client has cancelled successfully never starts, unless it was retried afterwards."""
    if not history.cancels:
        return []
    decisions = history.by_id()
    moments: dict[TaskId, list[h.Started | h.Effect]] = defaultdict(list)
    every: list[h.Started | h.Effect] = [*history.starts, *history.effects]
    for moment in every:
        moments[moment.id].append(moment)
    wrong = []
    for told in history.cancels:
        mine = decisions.get(told.id, [])
        cancelled = [each.index for each in mine if isinstance(each, h.Cancelled) and each.t_ns <= told.t_ns]
        if not cancelled:
            wrong.append(f"{id_text(told.id)}: told cancelled, and it was not")
            continue
        since = cancelled[-1] if told.t_ns else cancelled[0]
        revived = [each.index for each in mine if isinstance(each, h.Revived) and each.index > since]
        for each in moments[told.id]:
            # The fence is the index of the claim, so it shows whether the claim came after the cancel. Attempts
            # before the cancel had ended by then.
            is_late = each.fence > since or 0 < told.t_ns < each.t_ns
            if is_late and not any(index < each.fence for index in revived):
                what = "started" if isinstance(each, h.Started) else "took effect"
                wrong.append(f"{id_text(told.id)}: told cancelled, and {what} under fence {each.fence}")
    return wrong


def delayed_tasks_are_never_early(history: History) -> list[str]:
    """12: nothing starts, and nothing takes effect, before it is due."""
    wrong = []
    due = {each.id: each.due_ns for each in history.submitted.values() if each.due_ns}
    moments: list[h.Started | h.Effect] = [*history.starts, *history.effects]
    for each in moments:
        early_ns = due.get(each.id, 0) - each.t_ns
        if each.t_ns and early_ns > 0:
            what = "started" if isinstance(each, h.Started) else "took effect"
            wrong.append(f"{id_text(each.id)}: {what} {early_ns / MS:.1f} ms before it was due")
    return wrong
