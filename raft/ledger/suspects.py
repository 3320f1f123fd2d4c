"""Tasks in doubt (``Suspect``): how a claim becomes one, what evidence counts, and what resolves it.

The *ledger* is the replicated record of tasks. A claim is the right to run a task, and its *fence* is a number that
tells it from the task's other claims. Its *holder* is a node or a remote worker. A node's registration in the
ledger is a *session*, and a worker's is a *lease*; here "session" means either. A holder's *incarnation* grows each
time that it has lost its session, and a node's also with each start. If the holder or its worker process is lost,
the task may or may not have taken effect. A holder that has only gone silent may first get a *grace*, a time in
which its tasks may still finish. Two things end the doubt:

- *testimony* (the command ``Testify``): the holder reports what its own records say of the attempt;
- a *resolution* (the command ``Rule``): a ``Verdict``, usually from the handler's check (a function that looks for
  the effect), its policy for doubts, or a person.

So a timeout alone never frees a task for another attempt. With ``on_doubt="rerun"``, the policy's resolution does.

    claimed --its session closes, its grace is over, or its holder reports a doubt--> suspect
    suspect --testimony: finished--> executed        suspect --resolution: executed-->     executed
            --testimony: never started--> waiting            --resolution: not executed--> waiting (next attempt)
            --testimony: failed--> waiting (next attempt)    --resolution: held-->         suspect, for a person
            --testimony: started, unknown, ran on--> suspect

*Held* means that the doubt is left to a person. A holder may also testify "gave up": the attempt failed and a retry
is useless, because the handler said so or the task is invalid. The task becomes waiting, as after "failed". But the
node that claims it next makes it a *dead letter* (a task that has failed for good), even if it has retries left.

A task becomes cancelled instead of waiting if somebody has made this attempt its last (``Cancel.after_attempt``).
So does a task whose holder was told to stop it (``Cancel.running``), unless its doubt was left to a person since.
A debounced task is merged into a newer one instead, if that may have run already (raft/ledger/merges.py).

Only the holder can testify (a remote worker through a node), in the incarnation that had the claim or a later one.
Each incarnation can testify once about a suspect; its later testimonies change nothing. A suspect lists only the
first eight that testify, or a node that restarts again and again would make the list grow without end. A ninth can
therefore testify again, and each report counts like the first one of a new incarnation: "finished" or "failed" ends
the doubt, and "never started" is refused, as after any earlier testimony.

The usual report of an attempt's result is a *settlement*. A *late* one, which comes when the claim is a suspect
already, counts as the testimony of the claim's incarnation. So does a doubt that the holder reports itself. In
these ways, a remote worker's incarnation may count as having testified before the worker sends its own testimony.
The node that passes on that testimony therefore adds 1 to the worker's incarnation, so that it is not refused.

A claim that is resolved as "not executed" is *overruled* if its holder had gone silent or registered anew. That
holder may yet report that the attempt has finished, or *ran on* past its grace. If the attempt has finished, and
the task now waits or is in doubt again, the task counts as executed. After either report the ledger warns people of
a possible second effect. There is no warning if the resolution said that a second run does no harm. Nor is there
one if the report is "finished" and the task now waits, even if a later attempt has failed meanwhile
(raft/ledger/late_reports.py).

The testimony "failed" makes a task waiting even after its last allowed failure. The ledger does not know how many
retries a handler allows, and a task may be called dead only once a node has *parked* its message (stored it for a
person). The node that claims it next sees the failures in the task's *past*, the record of its earlier attempts
(dedup/pasts.py), and makes it a dead letter. Only a late settlement can say "dead", because its node has parked the
task before.

In this file an id's *value* is its state in the ledger, such as an OpenClaim or a Suspect. It is None if the task
is new or executed. A command's answer is a list of *spans*, each with the outcome for some neighbouring ids.
SETTLED means that the command was accepted, and FENCED that it was refused. For a suspect, a command is refused if
it names the fence of another claim. A testimony is also refused if it comes from another holder, or from an
incarnation before the claim's, or in the two cases that ``take_report`` names.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from oncekeeper.dedup.claims import Cancelled, Dead, MergedTask, OpenClaim, merged
from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.pasts import PASTS_SINCE
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.raft.ledger.answers import Answered, Outcome, Span, put
from oncekeeper.raft.ledger.commands import Fact, Rule, Testify, Testimony, Verdict
from oncekeeper.raft.ledger.events import TESTIMONY, Freed, Resolved, Suspected, Testified
from oncekeeper.raft.ledger.id_checks import check_ids
from oncekeeper.raft.ledger.input_checks import check_name, check_number, check_text, reject
from oncekeeper.raft.ledger.late_reports import hear_late, overrule
from oncekeeper.raft.ledger.merges import merge_overtaken
from oncekeeper.raft.ledger.records import Session, WorkerLease
from oncekeeper.raft.ledger.retry_delays import waiting_after
from oncekeeper.raft.ledger.state import LedgerState, TaskValue
from oncekeeper.raft.ledger.transitions import amend, execute, move, remember

_OPEN = (Fact.STARTED, Fact.UNKNOWN, Fact.RAN_ON)
"""The facts that leave a task in doubt. RAN_ON: the task started, and still ran after the end of its grace. Its
holder should have killed it by then, but the machine was frozen. That has nothing to do with the task's time
limit."""


class HolderReport(NamedTuple):
    """What the holder of a claim says about its attempt, in a testimony or a late settlement.

    If ``fact`` says that it failed, the next attempt follows after ``delay_ms``, or none does if ``dead``."""

    fact: Fact
    delay_ms: int = 0
    dead: bool = False


def standing(value: TaskValue) -> tuple[Outcome, int, int]:
    """Returns what to answer if a command cannot act on an id with this value: an outcome that names the task's
    state.

    The answer is (outcome, fence, detail). ``Outcome.HELD`` means that the task is claimed, and its detail is the
    holder's session; it has nothing to do with ``Verdict.HELD``. Only SUSPECT has a fence, that of the lost claim.
    MERGED: another task runs in its place. A task that waits for its next attempt is answered like a new one."""
    if isinstance(value, OpenClaim):
        return Outcome.HELD, 0, value.session
    if isinstance(value, Suspect):
        return Outcome.SUSPECT, value.fence, 0
    if isinstance(value, Dead):
        return Outcome.DEAD, 0, 0
    if isinstance(value, Cancelled):
        return Outcome.CANCELLED, 0, 0
    return Outcome.MERGED if isinstance(value, MergedTask) else Outcome.NEW, 0, 0


def suspect_claim(
    state: LedgerState, holder: Session | WorkerLease, ids: Ids, claim: OpenClaim, why: str
) -> None:
    """Turns an open claim into a suspect. Call it only when the holder has ended, or the claim's grace is over: a
    holder that cannot reach the ledger kills its tasks before then, unless its machine is frozen. ``why``: the
    holder has signed off ("left"), was silent ("lapsed"), or has registered anew ("replaced"). A doubt that the
    holder reports itself is handled in raft/ledger/claims.py."""
    suspect = Suspect(
        claim.fence, holder.session, holder.node, holder.incarnation, claim.attempt, why, state.now_ms
    )
    move(state, ids, len(ids), claim, suspect)
    state.events.append(Suspected(ids, claim.fence, holder.node, holder.incarnation, why))


def open_claims(state: LedgerState, session: int) -> list[tuple[Ids, OpenClaim]]:
    """Returns the claims of a node's or remote worker's session as (ids, claim), sorted by fence and attempt. The
    ids are sorted too, so that all replicas agree."""
    held = state.open.get(session)
    if held is None:
        return []
    listing: list[tuple[Ids, OpenClaim]] = []
    for fence in held.numbers():
        found: dict[OpenClaim, list[Ids]] = {}
        for part, _, value in state.under(held, fence):
            if isinstance(value, OpenClaim):
                found.setdefault(value, []).append(part)
        for claim in sorted(found, key=lambda each: (each.attempt, each.grace_ms)):
            listing.append((merged(found[claim]), claim))
    return listing


def testify(state: LedgerState, command: Testify) -> Answered:
    check_name("node", command.node)
    check_number("incarnation", command.incarnation, 0, 2**63 - 1)
    total = sum(check_ids(state, "testimonies.ids", testimony.ids) for testimony in command.testimonies)
    if total > state.settings.command_ids_max:
        reject(f"testimonies: {total} ids are too many: command_ids_max={state.settings.command_ids_max}")
    spans: list[Span] = []
    holders = state.overruled.holders_named(command.node)
    for testimony in command.testimonies:
        # For an overruled claim the ledger takes one last report, and then forgets the claim. So it ignores
        # "unknown" here. A node that has joined again says "unknown" of tasks about which its workers have not
        # reported yet, and their later report, which may be "finished", must still count.
        for holder in holders if testimony.fact is not Fact.UNKNOWN else ():
            hear_late(state, holder, testimony.fence, testimony.ids, testimony.fact)
        _testify_of(state, command, testimony, spans)
    return Answered(tuple(spans))


def _testify_of(state: LedgerState, command: Testify, testimony: Testimony, spans: list[Span]) -> None:
    for part, count, value in state.parts(testimony.ids):
        if value is None:
            for _, number, outcome in state.unknown(part):
                put(spans, number, outcome)
        elif not isinstance(value, Suspect):
            put(spans, count, *standing(value))
        elif (
            value.fence != testimony.fence
            or value.node != command.node
            or command.incarnation < value.incarnation
        ):
            put(spans, count, Outcome.FENCED)
        else:
            taken = take_report(state, part, count, value, command.incarnation, HolderReport(testimony.fact))
            put(spans, count, Outcome.SETTLED if taken else Outcome.FENCED)


def take_report(
    state: LedgerState, ids: Ids, count: int, suspect: Suspect, incarnation: int, report: HolderReport
) -> bool:
    """Records the testimony of ``incarnation`` of the suspect's holder, and ends the doubt unless the fact is in
    ``_OPEN``.

    Returns False if the testimony is refused, which happens in two cases. First, this incarnation has testified
    before, and now reports a fact that would end the doubt. That is refused even if the reports do not contradict
    each other, as with "started" and then "finished". Second, it says "never started" after an earlier testimony of
    any incarnation.

    So no incarnation in ``suspect.testified`` can overturn its own word. A refused result is not recorded, and the
    task stays in doubt until another incarnation reports the result, or a resolution decides."""
    if incarnation in suspect.testified:
        # This incarnation has told a fact of ``_OPEN`` before. Any of those is accepted again, and changes nothing.
        return report.fact in _OPEN
    if report.fact is Fact.NEVER_STARTED and suspect.testified:
        # An earlier testimony says that the task was started, or may have been. If a later incarnation finds no
        # record of a start, the record may have been lost.
        return False
    state.events.append(Testified(ids, suspect.fence, suspect.node, report.fact))
    if report.fact in _OPEN:
        amend(state, ids, count, suspect, suspect.started_by(incarnation))
        return True
    reason = f"{suspect.node}: {report.fact.name.lower().replace('_', ' ')}"
    if report.fact is Fact.FINISHED:
        execute(state, ids, count, suspect)
        state.events.append(Resolved(ids, suspect.fence, Verdict.EXECUTED, TESTIMONY, reason))
        return True
    state.events.append(Resolved(ids, suspect.fence, Verdict.NOT_EXECUTED, TESTIMONY, reason))
    if report.dead:
        move(state, ids, count, suspect, Dead(suspect.fence, suspect.attempt, state.now_ms))
        return True
    attempt = suspect.attempt
    if report.fact is not Fact.NEVER_STARTED:
        attempt += 1
        _failed(state, ids, suspect, gave_up=report.fact is Fact.GAVE_UP)
    move(state, ids, count, suspect, waiting_after(state, suspect.fence, attempt, report.delay_ms, TESTIMONY))
    _free(state, ids)
    return True


def _free(state: LedgerState, ids: Ids) -> None:
    """Tells the nodes that these former suspects may run again, unless newer tasks replace them (debounce)."""
    state.events.append(Freed(ids))
    merge_overtaken(state, ids)


def _failed(state: LedgerState, ids: Ids, suspect: Suspect, gave_up: bool) -> None:
    """Notes in the tasks' past that the attempt has failed. ``gave_up``: a retry is useless, because the
    handler said so or the task is invalid."""
    remember(state, ids, lambda past: replace(past, failed=past.failures(suspect.attempt), gave_up=gave_up))


def rule(state: LedgerState, command: Rule) -> Answered:
    check_ids(state, "ids", command.ids)
    check_name("by", command.by)
    check_text("reason", command.reason)
    check_number("fence", command.fence, 0, 2**63 - 1)
    if state.version >= PASTS_SINCE:  # older versions of the ledger keep no pasts, and ignore the delay
        check_number("delay_ms", command.delay_ms, 0, state.settings.retry_delay_ms_max)
    spans: list[Span] = []
    for part, count, value in state.parts(command.ids):
        if value is None:
            for _, number, outcome in state.unknown(part):
                put(spans, number, outcome)
        elif not isinstance(value, Suspect):
            put(spans, count, *standing(value))
        elif command.fence not in (0, value.fence):  # 0: the command means whichever claim is in doubt now
            put(spans, count, Outcome.FENCED)
        else:
            _rule_suspect(state, command, part, count, value)
            put(spans, count, Outcome.SETTLED)
    return Answered(tuple(spans))


def _rule_suspect(state: LedgerState, command: Rule, ids: Ids, count: int, suspect: Suspect) -> None:
    if command.verdict is Verdict.HELD:  # it stays in doubt until a person decides, or testimony does
        held = suspect.held_for(command.by, command.reason)
        if held == suspect:
            return  # a repeated resolution changes nothing
        amend(state, ids, count, suspect, held)
    state.events.append(Resolved(ids, suspect.fence, command.verdict, command.by, command.reason))
    if command.verdict is Verdict.EXECUTED:
        execute(state, ids, count, suspect)
    elif command.verdict is Verdict.NOT_EXECUTED:
        delay_ms = command.delay_ms if state.version >= PASTS_SINCE else 0
        state.begin_wait(delay_ms)
        if command.gave_up or command.failed:
            _failed(state, ids, suspect, command.gave_up)
        else:
            # The handler has not failed, so the attempt counts as *lost*, and uses up no retry. That cannot go on
            # for ever: nodes give a task at most ``1 + retries + lost_attempts_max`` attempts in all, and then make
            # it a dead letter.
            remember(state, ids, lambda past: replace(past, lost=past.lost + 1))
        # ``may_repeat``: a second run does no harm, so nobody need be told if this attempt finishes after all.
        overrule(state, ids, suspect, command.may_repeat)
        # The attempt's number grows even without a failure, because it counts the times that the task may have
        # started.
        move(
            state,
            ids,
            count,
            suspect,
            waiting_after(state, suspect.fence, suspect.attempt + 1, delay_ms, "ruled"),
        )
        _free(state, ids)
