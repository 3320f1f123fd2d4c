"""Invariant 3: the nodes' operations on the ledger are linearizable, in the order of the Raft log.

Operations are linearizable if all of them can be put into one order so that each takes effect between its call and
its return, and all answers are right (Herlihy and Wing, "Linearizability", 1990). Usually one must search for such
an order, which takes exponential time. But Raft promises that the order of its log is such an order. So two fast
checks are enough, and they are stricter than a search:

- Each answer must be right for the state that the log had produced at that index. The model for this is in
  chaos/invariants/task_life.py.
- If an operation was answered before another one was called, it must come first in the log.

Operations without an answer are left out. If they had an effect, it is in the log.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from oncekeeper.chaos.invariants.task_life import UNTOUCHED, LifeStage, Standing, lives
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording.events import History
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Result, Verdict

_FITS: Mapping[Outcome, tuple[LifeStage, ...]] = {
    Outcome.EXECUTED: (LifeStage.EXECUTED,),
    Outcome.CANCELLED: (LifeStage.CANCELLED,),
    Outcome.DEAD: (LifeStage.DEAD,),
    Outcome.SUSPECT: (LifeStage.SUSPECT,),
    Outcome.MERGED: (LifeStage.MERGED,),
    Outcome.HELD: (LifeStage.CLAIMED,),
    Outcome.BUSY: (LifeStage.CLAIMED, LifeStage.SUSPECT),
    Outcome.EARLY: (LifeStage.WAITING,),
    Outcome.STALE: (LifeStage.NEW, LifeStage.WAITING, LifeStage.CLAIMED),
    Outcome.NEW: (LifeStage.NEW, LifeStage.WAITING),
    Outcome.UNALLOCATED: (LifeStage.NEW,),
    Outcome.LIMITED: tuple(LifeStage),  # any state: the node may just not have known the present limits
}
"""The states in which a task may be if the ledger gives this answer without changing anything."""

_TAKEN: Mapping[str | Result | Verdict, tuple[LifeStage, ...]] = {
    "CANCEL": (LifeStage.CANCELLED,),
    "REVIVE": (LifeStage.WAITING,),
    "HOLD": (LifeStage.NEW, LifeStage.WAITING),
    Verdict.EXECUTED: (LifeStage.EXECUTED,),
    Verdict.NOT_EXECUTED: (LifeStage.WAITING,),
    Verdict.HELD: (LifeStage.SUSPECT,),
}
"""The states in which a task may be after a command was accepted. For settlements the log itself has the new
state."""


class Sessions:
    """Knows for each session at which entries it was live, absent and closed."""

    def __init__(self, history: History) -> None:
        self._changes: dict[int, list[h.SessionChanged]] = {}
        for each in history.sessions:
            self._changes.setdefault(each.session, []).append(each)

    def may_be(self, session: int, index: int, *states: str) -> bool:
        """Whether the session may have been in one of these states at some moment of the entry ``index``."""
        during = {"closed"}
        for each in self._changes.get(session, ()):
            if each.index <= index:
                state = {"": "live", "back": "live", "absent": "absent"}.get(each.why, "closed")
                during = {state} if each.index < index else {*during, state}
        return not self._changes or not during.isdisjoint(states)


def answers_fit_the_log(history: History) -> list[str]:
    """3: each answer is right for the state at its index. The state comes from a model that does not use the
    ledger's code."""
    wrong = []
    known = lives(history)
    decisions = history.by_id()
    sessions = Sessions(history)
    settled = {(each.index, each.id, each.fence) for each in history.decisions if isinstance(each, h.Settled)}
    for each in history.operations:
        if each.outcome is None or not each.index:
            continue
        if history.forgets and each.kind in ("CANCEL", "REVIVE", "HOLD"):
            # The ledger may have forgotten a dead or cancelled task, and treat it as new. The model never forgets.
            continue
        life = known.get(each.id)
        standings = life.at(each.index) if life is not None else [UNTOUCHED]
        if each.kind == "HOLD" and each.outcome is Outcome.HELD:
            is_waiting = any(standing.state is LifeStage.WAITING for standing in standings)
            fits = is_waiting and _has_open_hold(decisions.get(each.id, ()), each.index)
        else:
            fits = _fits(each, standings, sessions, settled)
        if not fits:
            now = standings[-1]
            wrong.append(
                f"{id_text(each.id)}: {each.process} asked {each.kind} of session {each.session} under "
                f"{each.fence} and heard {each.outcome.name} at index {each.index}; it is {now.state.value} "
                f"under {now.fence}"
            )
    return wrong


def _has_open_hold(decisions: Iterable[h.Decision], index: int) -> bool:
    """Whether a reschedule had taken a hold on the task, and not given it back, at some moment of this entry."""
    is_open = False
    for each in decisions:
        if isinstance(each, h.Postponed) and each.index <= index:
            is_open = each.hold_ms > 0 or (is_open and each.index == index)
    return is_open


def _fits(
    asked: h.Operation, standings: list[Standing], sessions: Sessions, settled: set[tuple[int, TaskId, int]]
) -> bool:
    """Whether the answer is right. ``standings``: the task's states before, during and after the entry that gave
    the answer."""
    outcome = asked.outcome
    assert outcome is not None
    under = (asked.fence, asked.holder)
    is_open = any(each.state is LifeStage.CLAIMED and each[2:] == under for each in standings)
    if asked.kind == "SETTLE":
        taken = (asked.index, asked.id, asked.fence) in settled
        if outcome is Outcome.SETTLED:
            # Several nodes may settle for a remote worker. A repetition is accepted even after the lease.
            is_repeated = standings[0].state in (LifeStage.WAITING, LifeStage.DEAD)
            return taken and (is_repeated or sessions.may_be(asked.session, asked.index, "live", "absent"))
        if outcome is Outcome.LAPSED:
            return taken and sessions.may_be(asked.session, asked.index, "closed")
        if taken or (outcome is Outcome.FENCED and is_open):
            return False
    if outcome is Outcome.GRANTED:
        return is_open and sessions.may_be(asked.session, asked.index, "live")
    if outcome is Outcome.LAPSED:
        return any(
            sessions.may_be(each, asked.index, "absent", "closed") for each in (asked.session, asked.holder)
        )
    if outcome is Outcome.FENCED:
        return asked.kind == "SETTLE" or any(
            each.state is LifeStage.SUSPECT and each.fence != asked.fence for each in standings
        )
    if outcome is Outcome.HELD and asked.kind == "CLAIM":
        claims = (each for each in standings if each.state is LifeStage.CLAIMED)
        return any(asked.lease or each.session != asked.session for each in claims)
    states = _TAKEN.get(asked.result or asked.kind, ()) if outcome is Outcome.SETTLED else _FITS[outcome]
    return any(each.state in states for each in standings)


def the_log_keeps_the_order_of_time(history: History) -> list[str]:
    """3: an operation that was answered before another one was called comes first in the log."""
    # All operations of a proposal were called and answered together. A decision has the time at which a node first
    # applied it, which is between the call and any answer.
    moments = {
        (each.index, each.called_ns, each.returned_ns, each.process)
        for each in history.operations
        if each.index and each.returned_ns
    }
    moments |= {(each.index, each.t_ns, each.t_ns, "the ledger") for each in history.decisions if each.t_ns}
    wrong = []
    # (called, index, process) of the latest call, with and without the operations of this index.
    latest = before = (0, 0, "")
    for index, called_ns, returned_ns, process in sorted(moments):
        if index != latest[1]:
            before = max(before, latest)
        if returned_ns < before[0]:
            wrong.append(
                f"{process} was answered at index {index} before {before[2]} asked what has index {before[1]}"
            )
        latest = (
            max(latest, (called_ns, index, process)) if index == latest[1] else (called_ns, index, process)
        )
    return wrong


def claims_are_of_open_sessions(history: History) -> list[str]:
    """3: no claim is granted to a session or lease that is absent, has ended, or was never opened."""
    sessions = Sessions(history)
    return [
        f"{id_text(each.id)}: granted at index {each.index} to session {each.session}, which is not open"
        for each in history.decisions
        if isinstance(each, h.Claimed) and not sessions.may_be(each.session, each.index, "live")
    ]
