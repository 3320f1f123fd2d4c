"""What follows if the holder of an *overruled* claim reports that its task has kept running.

A *claim* is the right to run a task, which the *ledger* (the replicated record of tasks) grants. Its *holder* is
the node or remote worker that has it. A claim is overruled if it was put in doubt (a *suspect*) because its holder
went silent or registered anew, and was then resolved as "not executed" (dedup/overruled.py).

A holder that cannot reach the ledger kills its task before the task is in doubt, but not if its whole machine is
frozen. Then the task goes on for a moment when the machine wakes, perhaps long after a person or the handler's
*check* (a function that looks for the task's effect) has said "not executed". In this table, a row is the task's
state when the holder's report on that old attempt arrives, and a column is what the report says. "Executed" means
that the ledger now marks the task so, and it does not run again:

    the task is now           it has finished                        it ran on, without a clear end
    waiting                   executed                               a late effect
    in doubt again            executed, and a late effect            a late effect
    running, or has ended     a late effect                          a late effect

A *late effect* is a note that the task may have taken effect twice. It stays in the ledger until a person has
*dismissed* it (dealt with it), and for the setting ``closed_retention_ms`` after that. No late effect is noted if
the resolution said that a second run does no harm (``may_repeat``).
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from oncekeeper.dedup.claims import Waiting, cut, merged
from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.overruled import OVERRULED_SINCE, LateEffect, Overruled
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.raft.ledger.answers import Answered, Outcome, Span, put
from oncekeeper.raft.ledger.commands import Dismiss, Fact, Verdict
from oncekeeper.raft.ledger.events import TESTIMONY, Resolved, Testified
from oncekeeper.raft.ledger.id_checks import check_ids
from oncekeeper.raft.ledger.input_checks import check_name, check_text
from oncekeeper.raft.ledger.state import LedgerState
from oncekeeper.raft.ledger.transitions import execute

ENTRIES_MAX: Final = 65_536
"""Once a minute, the ledger drops overruled claims until at most this many are left; consecutive ids of one claim
count as one. A report on a dropped claim can no longer cause what the table above shows. That is rare, because most
holders of such claims are dead, and never report."""
_SILENT = ("lapsed", "replaced")
"""The reasons for a doubt (``Suspect.why``) after which the holder may still run the task: it went silent, or has
registered anew, as after a restart."""


def overrule(state: LedgerState, ids: Ids, suspect: Suspect, may_repeat: bool) -> None:
    """Remembers the claim if its holder may still run the task (``_SILENT``). Call it when a suspect is resolved as
    "not executed": by a check, the handler's policy for doubts (``on_doubt``), or a person."""
    if state.version >= OVERRULED_SINCE and suspect.why in _SILENT:
        state.overruled.add(ids, Overruled(replace(suspect, held_reason=""), state.now_ms, may_repeat))


def hear_late(state: LedgerState, holder: int, fence: int, ids: Ids, fact: Fact) -> None:
    """Takes a holder's report (``fact``) on those of the ids whose claim was overruled, and ignores all other ids.
    ``holder`` is the number under which the holder is registered in the ledger, and ``fence`` is the claim's
    number. FINISHED and RAN_ON (the task still ran when it should have been killed, without a clear end) are the
    two columns of the table above; other facts do not change the task. After any fact the ledger forgets the
    overruled claim, so only one report counts."""
    for part, claim in state.overruled.find(holder, fence, merged([ids])):
        state.overruled.remove(part, claim)
        if fact in (Fact.FINISHED, Fact.RAN_ON):
            state.events.append(Testified(part, fence, claim.suspect.node, fact))
            _went_on(state, part, claim, has_finished=fact is Fact.FINISHED)


def _went_on(state: LedgerState, ids: Ids, claim: Overruled, has_finished: bool) -> None:
    lost = claim.suspect
    for part, count, value in state.parts(ids):
        if has_finished and isinstance(value, Waiting | Suspect):
            execute(state, part, count, value)
            reason = f"{lost.node}: finished after all"
            state.events.append(Resolved(part, lost.fence, Verdict.EXECUTED, TESTIMONY, reason))
        is_once = has_finished and isinstance(value, Waiting)
        if not (is_once or claim.may_repeat):
            effect = LateEffect(lost.fence, lost.node, lost.attempt, has_finished, state.now_ms)
            state.late_effects.set(part, effect)


def dismiss(state: LedgerState, command: Dismiss) -> Answered:
    """Marks the tasks' late effects as dismissed. Answers SETTLED for a task that has one, and else NEW."""
    check_ids(state, "ids", command.ids)
    check_name("by", command.by)
    check_text("reason", command.reason)
    spans: list[Span] = []
    for part, count, effect in cut(command.ids, state.late_effects.spans(command.ids)):
        if effect is not None and not effect.dismissed_by:
            dismissed = replace(effect, at_ms=state.now_ms, dismissed_by=command.by, reason=command.reason)
            state.late_effects.set(part, dismissed)
        put(spans, count, Outcome.NEW if effect is None else Outcome.SETTLED)
    return Answered(tuple(spans))


def retire_late(state: LedgerState) -> None:
    """Forgets overruled claims and dismissed effects after ``closed_retention_ms``. If there are too many claims,
    those of tasks that may be repeated go first, and then the oldest."""
    before_ms = state.now_ms - state.settings.closed_retention_ms
    for ids, effect in list(state.late_effects.items()):
        if effect.dismissed_by and effect.at_ms < before_ms:
            state.late_effects.remove(ids)
    excess = state.overruled.entries - ENTRIES_MAX
    for ids, claim in sorted(state.overruled.rows(), key=lambda row: (not row[1].may_repeat, row[1].at_ms)):
        if excess > 0 or claim.at_ms < before_ms:
            state.overruled.remove(ids, claim)
            excess -= len(ids.runs) + len(ids.keys)
