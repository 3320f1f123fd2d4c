"""Invariant 9: suspects, and the evidence that closes them."""

from __future__ import annotations

from collections import defaultdict

from oncekeeper.chaos.invariants.linearizable import Sessions
from oncekeeper.chaos.invariants.task_life import LifeStage, lives
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording.events import History
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.raft.ledger.commands import Fact


def one_testimony_each(history: History) -> list[str]:
    """9: testimony closes a suspect only once, and never says both "started" and "never started"."""
    wrong = []
    words: dict[tuple[TaskId, int], list[Fact]] = defaultdict(list)
    for each in history.decisions:
        if isinstance(each, h.Testified):
            words[each.id, each.fence].append(each.fact)
    for (task_id, fence), facts in words.items():
        closing = [fact for fact in facts if fact not in (Fact.STARTED, Fact.UNKNOWN, Fact.RAN_ON)]
        if len(closing) > 1 or (Fact.NEVER_STARTED in facts and len(closing) < len(facts)):
            wrong.append(f"{id_text(task_id)} under {fence}: testified {[fact.name for fact in facts]}")
    return wrong


def testimony_tells_the_truth(history: History) -> list[str]:
    """9: if the testimony says "never started", there is no start and no effect under that fence. If it says
    "finished", there is an effect."""
    started = {(each.id, each.fence) for each in history.starts}
    acted = {(each.id, each.fence) for each in history.effects}
    wrong = []
    for each in history.decisions:
        if not isinstance(each, h.Testified):
            continue
        under = (each.id, each.fence)
        if each.fact is Fact.NEVER_STARTED and (under in started or under in acted):
            wrong.append(f"{id_text(each.id)} under {each.fence}: testified never started, and it had")
        if each.fact is Fact.FINISHED and under not in acted and history.starts:
            wrong.append(f"{id_text(each.id)} under {each.fence}: testified finished, without an effect")
    return wrong


def only_the_holder_causes_doubt(history: History) -> list[str]:
    """9: a claim becomes a suspect only if its own session or lease ends, or reports a doubt. So the end of a node
    leaves the tasks of remote workers alone, and the end of a worker those of all others."""
    holders = {
        (each.id, each.fence): each.session for each in history.decisions if isinstance(each, h.Claimed)
    }
    names = {each.session: each.node for each in history.sessions}
    sessions = Sessions(history)
    return [
        f"{id_text(each.id)} under {each.fence}: in doubt because of {each.node} ({each.why}) at index "
        f"{each.index}, and was claimed for {names[holder]}"
        for each in history.decisions
        if isinstance(each, h.Suspected)
        and (holder := holders.get((each.id, each.fence), 0)) in names
        and (
            each.node != names[holder]
            or (each.why != "doubt" and not sessions.may_be(holder, each.index, "absent", "closed"))
        )
    ]


def no_suspect_waits_where_evidence_exists(history: History) -> list[str]:
    """9: at the end no suspect waits that could have been decided without a person."""
    return [
        f"{id_text(life.id)}: a suspect since index {life.suspected_at}, and its policy needs no person"
        for life in lives(history).values()
        if life.state is LifeStage.SUSPECT
        and life.id in history.submitted
        and history.submitted[life.id].policy != "hold"
    ]
