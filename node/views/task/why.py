"""Tells the story of one task in sentences, from the facts that the nodes have collected (no I/O).

The facts come from four sources that may disagree for a moment: the log (where the task is), the ledger (its state
now), each node's work history (what ran there) and each node's list of the ledger's decisions. The sentences are in
the order of time. The ledger's decisions are in the order of the Raft log, because the clocks of nodes differ. If a
fact is missing, the sentence says so.
"""

from __future__ import annotations

from collections.abc import Iterable

from oncekeeper.dedup.ids import id_text
from oncekeeper.dedup.suspects import HELD_WITHOUT_MESSAGE
from oncekeeper.message.envelope import time_text
from oncekeeper.node.history.model import Attempt, Ending, EventKind, RecordedEvent
from oncekeeper.node.telemetry.activity import NodeStep
from oncekeeper.node.views.task.state import FINAL, ShownState
from oncekeeper.node.views.task.task_facts import (
    Awaited,
    DeadEnd,
    Facts,
    closing,
    expired_unpulled,
    lacks_check,
    undue_ms,
)
from oncekeeper.raft.ledger.cancel_causes import EXPIRED
from oncekeeper.raft.ledger.ledger import TaskState
from oncekeeper.text.cutting import cut
from oncekeeper.text.words import begun, in_state, is_worker, named, span_text, with_and

_SUSPECTED = {
    "lapsed": "its session lapsed (the node was lost, or cut off from the majority)",
    "replaced": "it was restarted before it had settled the task",
    "left": "it stopped before it had settled the task, or the cluster was restored",
    "doubt": "its attempt had no clear end",
}
_SUSPECTED_OF_CONTAINER = _SUSPECTED | {
    "lapsed": "its session lapsed (the container was killed, paused, or cut off from the database)",
    "replaced": "it had lost its session, and opened a new one",
}
_SUSPECTED_OF_WORKER = _SUSPECTED | {
    "lapsed": "its lease lapsed (the worker was lost, or cut off from the nodes)",
    "replaced": "it had lost its lease, and took a new one",
    "left": "it stopped before the task was settled",
}
_NO_JOURNALS = (
    "Its work journals prove nothing after a reboot or a recovery, or on a replaced or remounted disk."
)
PULLED_CHECK = (
    'A program that pulls its handler\'s tasks must run the check. It gets the task with the mode "check" once the '
    "lost attempt cannot run any more, and its answer decides whether the task runs again."
)
NO_CONTAINER = "No container runs or answers, so no task starts until one does."
MISSING = "The task log lacks it, so it can run only if you submit it again with its key."
NO_RETRY = "The task log does not have its message, so it cannot be retried."
_AFTER_CLOSING = "That one will never run, so cancel this one."
_AFTER_EXPIRY = "A retry would expire, too: cancel the tasks that wait, and submit them anew."
_FREED = {
    "retry": "The last attempt failed.",
    "released": "Its last holder gave it back before it started.",
    "testimony": "Its last holder's word settled the doubt.",
    "ruled": "The resolution lets it run again.",
    "revived": "It was brought back by hand.",
}


def story(facts: Facts) -> list[str]:
    """Returns sentences in the order in which things happened. The last ones tell the present state."""
    if facts.lead is not None:
        return [*_submission(facts), *_merging(facts, id_text(facts.lead.id)), *story(facts.lead)]
    told = [*_submission(facts), *_unrecorded(facts), *_history(facts), *_now(facts), *late_effect(facts)]
    if facts.value is not None and facts.value.holds:
        told.append(facts.value.holds)
    if facts.state in (ShownState.WAITING, ShownState.DELAYED, ShownState.RUNNING, ShownState.IN_DOUBT):
        # A node may have read another copy of a claimed task. It finds that out only when it tries to claim it.
        is_claimed = facts.state in (ShownState.RUNNING, ShownState.IN_DOUBT)
        untrue = [NodeStep.READY] if is_claimed else []
        untrue += [NodeStep.HELD] if is_worker(facts.standing.node) else []
        untrue += [NodeStep.ELSEWHERE] if facts.lacks_worker else []
        told.extend(each.text for each in facts.activities if each.stuck or each.step not in untrue)
        if facts.runs_apart:
            told.append(
                "It was in a shared process that died, so it runs only in a process without other tasks."
            )
    told += [f"What only {name} knows is missing here: {why}." for name, why in facts.faults.items()]
    if silent := [name for name in facts.unreachable if name not in facts.faults]:
        missing = with_and(silent)
        told.append(f"No answer came from {missing}, so what only {missing} knew is missing here.")
    if facts.no_container:
        told.append(NO_CONTAINER)
    if facts.stale:
        told.append("The ledger could not be asked; this is what the node that answered knew last.")
    return told


# --- submission ---------------------------------------------------------------------------------------------


def _submission(facts: Facts) -> Iterable[str]:
    name = f"Task {id_text(facts.id)}"
    if not facts.handler:
        if facts.attempts:
            first = facts.attempts[0]
            yield f"{name} is a task of {first.handler} in queue {first.queue}; its message is no longer kept."
        else:
            yield f"{name}: its message is not in the log, and no history of it is kept."
        return
    key = f", under the key {facts.key!r}," if facts.key else ""
    by = f" by {facts.submitted_by}" if facts.submitted_by else ""
    at = _at(facts.submitted_ms) or " at a time that its message does not tell"
    yield f"{name} was submitted to {facts.handler} in queue {facts.queue}{key}{at}{by}."
    if facts.due_ms and facts.state in FINAL:
        yield f"It was submitted for {_time(facts.due_ms)}, which a reschedule may have changed."
    elif facts.due_ms:
        yield f"It was not to start before {_time(facts.due_ms)}."
    if facts.after:
        shown = with_and(facts.after) if len(facts.after) < 10 else f"{len(facts.after)} tasks or groups"
        verb = "is" if len(facts.after) == 1 and facts.after[0].isalnum() else "are"
        yield f"It was to start when {shown} {verb} executed."
    if facts.places:
        spots = with_and([f"partition {place.partition} at offset {place.offset}" for place in facts.places])
        passed = all(place.passed for place in facts.places)
        often = "twice" if len(facts.places) == 2 else f"{len(facts.places)} times"
        times = "" if len(facts.places) == 1 else f" {often}, which one claim makes harmless"
        verb = "has passed" if passed else "has not passed"
        it = "it" if len(facts.places) == 1 else "all of them"
        yield f"It stands in the log{times}: {spots}; the committed position {verb} {it}."
    elif facts.parked:
        yield "Its place in the log is gone; its message is parked."


# --- what happened ------------------------------------------------------------------------------------------


def _merging(facts: Facts, lead: str) -> Iterable[str]:
    same = f", because both are for {facts.value.text}" if facts.value is not None else ""
    yield f"It was merged into task {lead}{same}. It does not run, and has that task's state and result."
    if facts.standing.state == "cancelled":
        yield (
            f"When task {lead} failed or was cancelled, this one was cancelled for the tasks that wait for it. "
            f"After `oncekeeper task retry {id_text(facts.id)}` it runs itself, with its own arguments."
        )


def _unrecorded(facts: Facts) -> Iterable[str]:
    """Tells of earlier attempts that the ledger has counted, and that no history has."""
    now = facts.standing
    last = max((now.attempt, *(each.attempt for each in facts.attempts)))
    ran = {
        each.attempt for each in facts.attempts if each.attempt < last and each.ending is not Ending.RELEASED
    }
    lost = {event.fence for event in facts.events if event.kind is EventKind.SUSPECTED}
    lost -= {each.fence for each in facts.attempts} | ({now.fence} if now.state == "suspect" else set())
    missing = last - 1 - len(ran) - len(lost)
    if missing > 0 and not facts.unreachable:
        some = "One attempt" if missing == 1 else f"{missing} attempts"
        yield (
            f"{some} before attempt {last} did not succeed, and no node has a record of that: it was lost with a "
            "node, or is too old."
        )


def _history(facts: Facts) -> Iterable[str]:
    """Attempts and decisions, merged. A decision about a fence comes after the attempt of that fence."""
    events = sorted(facts.events, key=lambda event: (event.index, event.number))
    attempts = sorted(facts.attempts, key=lambda attempt: (attempt.fence, attempt.ended_ms))
    told: dict[int, str] = {}  # by fence: why the attempt was lost, if it was never seen to start
    raised = {attempt.fence for attempt in attempts if has_raised(attempt)}
    for event in events:
        # A fence is the Raft index of its claim, so attempts with a lower fence began before this decision.
        while attempts and attempts[0].fence <= event.index:
            attempt = attempts.pop(0)
            told[attempt.fence] = "" if attempt.started_ms else first_line(attempt.error)
            yield from _attempt(attempt)
        if event.fence in raised and event.kind in (EventKind.SUSPECTED, EventKind.TESTIFIED):
            continue  # no claim was lost, and the sentence about the attempt says all
        if event.kind is EventKind.SUSPECTED and facts.recovery[0] < event.index <= facts.recovery[1]:
            yield _doubted_by_recovery(event, facts.recovery[0], facts.standing)
        elif (
            event.kind is not EventKind.TESTIFIED or not facts.recovery[0] < event.fence <= facts.recovery[1]
        ):
            yield from _event(event, told, facts.is_diskless)
    for attempt in attempts:
        yield from _attempt(attempt)


def _doubted_by_recovery(event: RecordedEvent, last_before: int, now: TaskState) -> str:
    at = _at(event.at_ms)
    had = f"{named(event.node)} had claimed it" if event.fence <= last_before else "it waited in the log"
    if last_before < event.fence == now.fence and now.state == "suspect" and now.attempt > 1:
        had = f"it waited for attempt {now.attempt}, which may have been due"
    return (
        f"The cluster was restored{at}, after the loss of nodes or of their disks, and {had}. There is no "
        "evidence whether it ran before that, because the restored ledger does not know the end of the lost one. "
        "That put it in doubt."
    )


def has_raised(attempt: Attempt) -> bool:
    """Whether an error of the handler has put the task in doubt. Only such an attempt has a traceback."""
    return attempt.ending is Ending.DOUBT and bool(attempt.trace)


def _attempt(a: Attempt) -> Iterable[str]:
    claimed = _at(a.claimed_ms)
    yield f"{begun(named(a.node))} claimed it{claimed} with fence {a.fence}, for attempt {a.attempt}."
    if a.ending is Ending.RELEASED:
        yield "It never started there: the claim was given back, and the attempt does not count."
        return
    started = (
        f"It started at {_time(a.started_ms)}" if a.started_ms else "When it started is not recorded; it"
    )
    took = f", after {span_text(a.ended_ms - a.started_ms)}" if a.started_ms and a.ended_ms else ""
    joint = " and" if a.started_ms else ""
    match a.ending:
        case Ending.DONE:
            yield f"{started}{joint} finished{took}{f'; {first_line(a.error)}' if a.error else ''}."
        case Ending.RETRY:
            yield f"{started}{joint} failed{took}: {first_line(a.error)}. Another attempt was allowed."
        case Ending.DEAD:
            yield f"{started}{joint} failed for good{took}: {first_line(a.error)}. It became a dead letter."
        case Ending.DOUBT if has_raised(a):
            error = first_line(a.error)
            yield f"{started}{joint} raised an error{took}: {error}. Whether it took effect was in doubt."
        case Ending.DOUBT:
            when = took or _at(a.ended_ms)
            yield f"{started}{joint} was lost{when}: {first_line(a.error)}. Whether it took effect was in doubt."
        case Ending.LAPSED:
            lapsed = "the worker's lease" if is_worker(a.node) else "the node's session"
            yield f"{started}{joint} ended{took}, but {lapsed} had lapsed: what it said is evidence."


def _event(event: RecordedEvent, told: dict[int, str], is_diskless: bool) -> Iterable[str]:
    at = _at(event.at_ms)
    match event.kind:
        case EventKind.SUSPECTED:
            holder = named(event.node)
            if event.fence not in told:
                told[event.fence] = ""
                yield f"{begun(holder)} claimed it with fence {event.fence}, and left no record of that attempt."
            usual = _SUSPECTED_OF_CONTAINER if is_diskless else _SUSPECTED
            causes = _SUSPECTED_OF_WORKER if is_worker(event.node) else usual
            why = (event.what == "doubt" and told[event.fence]) or causes.get(event.what, event.what)
            yield f"The claim of {holder} (fence {event.fence}) was lost{at}: {why}. That put it in doubt."
        case EventKind.TESTIFIED:
            yield _testimony(event, at)
            if event.what == "unknown" and not told.get(event.fence) and not is_worker(event.node):
                yield _NO_JOURNALS
        case EventKind.RESOLVED:
            yield _resolution(event, at)
        case EventKind.CANCELLED if event.what == "closed":
            yield f"It was closed{at}{by_whom(event.by)}{because(event.reason)}."
        case EventKind.CANCELLED:
            yield f"It was cancelled{at}{by_whom(event.by)}."
        case EventKind.MERGED:
            yield f"It was merged into task {event.by}, and ended with that task{at}."
        case EventKind.REVIVED:
            yield f"It was allowed to run again{at}{by_whom(event.by)}, from attempt 1."


def _testimony(event: RecordedEvent, at: str) -> str:
    if event.what == "unknown":
        lacks = f"that it has no evidence about fence {event.fence}"
        return f"{begun(named(event.node))} said{at} {lacks}: it may or may not have started."
    saw = {
        "never started": "that it had never started there",
        "started": "that it had started there, and not how it ended",
        "ran on": "that it had run on there after a freeze, and not how it ended",
        "finished": "that it had finished there",
        "failed": "that it had failed there",
        "gave up": "that it had failed there, and that another try would not help",
    }.get(event.what, event.what)
    return f"{begun(named(event.node))} reported{at} about fence {event.fence} from its work journal: {saw}."


def _resolution(event: RecordedEvent, at: str) -> str:
    why = f" ({first_line(event.reason)})" if event.reason else ""
    by = {
        "testimony": "That report",
        "check": "The handler's check",
        "answer": "A late answer",
        "policy:rerun": "The handler's policy on doubt, rerun,",
        "policy:skip": "The handler's policy on doubt, skip,",
        "policy:hold": "The owner of its partition",
        "restore": "The recovery of the cluster",
        HELD_WITHOUT_MESSAGE: "The recovery of the cluster",
    }.get(event.by, f"{event.by or 'Somebody'}")
    if event.by.startswith("human:"):
        by = event.by.removeprefix("human:") + ", a person,"
    match event.what:
        case "executed":
            return f"{by} settled the doubt{at}: it counts as executed{why}."
        case "not executed" if event.by == "policy:rerun":
            return f"{by} settled the doubt{at}: nobody knows whether it took effect, and it may run again."
        case "not executed" if event.by == "policy:skip":
            return f"{by} settled the doubt{at}: it does not count as executed{why}."
        case "not executed":
            return f"{by} settled the doubt{at}: it had not taken effect{why}, so it may run again."
        case _:
            return f"{by} left it for a person to decide{at}{why}."


# --- the present state --------------------------------------------------------------------------------------


def _now(facts: Facts) -> Iterable[str]:
    now = facts.standing
    paused = ""
    if facts.queue_paused:
        paused = f" Queue {facts.queue} is paused, so nothing of it starts."
    elif facts.queue_unserved:
        paused = f" No live node serves queue {facts.queue}, so nothing of it starts."
    elif facts.lacks_worker and facts.state == ShownState.WAITING:
        paused = f" {facts.lacks_worker}, so it cannot start."
    match facts.state:
        case ShownState.EXECUTED:
            yield "It is executed, for good: however often it is delivered, it will not run again."
        case ShownState.RUNNING:
            where = f"{named(now.node)}" if now.node else "a node"
            yield f"It is running now, or about to: {where} holds it with fence {now.fence}, attempt {now.attempt}."
            if facts.doubt_in_ms:
                yield out_of_reach(facts)
        case ShownState.IN_DOUBT:
            yield from _suspect(facts)
        case ShownState.DEAD:
            has_reason = facts.parked == "dead" and facts.parked_reason
            reason = f" ({first_line(facts.parked_reason)})" if has_reason else ""
            since = (
                f" after attempt {now.attempt}" if now.state == "dead" else ", long forgotten by the ledger"
            )
            remedy = f". {NO_RETRY}" if facts.is_missing else ": only a manual retry runs it again."
            yield f"It is a dead letter{reason}{since}{remedy}"
        case ShownState.CANCELLED if closing(facts):
            yield "It was a dead letter, and is closed: it counts as cancelled, and cannot be retried."
        case ShownState.CANCELLED if now.by == EXPIRED:
            yield f"It is cancelled by {EXPIRED}. A retry would expire, too: submit it anew."
        case ShownState.CANCELLED if facts.is_missing:
            yield f"It is cancelled{by_whom(now.by)}. {NO_RETRY}"
        case ShownState.CANCELLED:
            yield f"It is cancelled{by_whom(now.by)}: it will not start any more, unless it is retried by hand."
        case ShownState.DELAYED:
            due = f", due in {span_text(facts.due_in_ms)}" if facts.due_in_ms else ""
            freed = _FREED.get(now.why, "It is not due yet.")
            before = f" {waits_for(facts.before)}" if facts.before else ""
            freed = (facts.value and facts.value.waits) or freed
            yield f"{freed} It waits for attempt {now.attempt or 1}{due}.{before}{paused}"
        case ShownState.WAITING:
            freed = _FREED.get(now.why, "")
            ready = "It waits for a node to claim it."
            if facts.is_pulled:
                ready = expired_unpulled(facts) or "It starts only when a program asks its node for it."
            if not (paused or facts.activities or facts.unreachable) and any(
                not place.passed for place in facts.places
            ):
                ready += " It is still in the log: its node takes the tasks before it first."
            ready = (facts.value and facts.value.waits) or facts.limit or ready
            if facts.parked and all(place.passed for place in facts.places):
                ready = "It is being put back into the log, to be claimed from there."
            if facts.is_missing:
                ready = MISSING
            yield f"{freed} {waits_for(facts.before) or ready}{paused}".strip()
        case _:
            yield "The ledger has never heard of it, and it is not in the log."


def waits_for(awaited: Awaited | None, blocked: str = "It is blocked: task") -> str:
    """The sentence for a task that waits for others; "" if it does not. ``blocked``: the words before the id of a
    task that has failed."""
    if awaited is None:
        return ""
    name = id_text(awaited.id)
    which = "known tasks of the flow" if awaited.is_of_flow else "tasks"
    of = (
        f" ({awaited.executed:,} of the {awaited.tasks:,} {which} before it are executed)"
        if awaited.tasks > 1
        else ""
    )
    if awaited.state == DeadEnd.EXPIRED:
        return f"{blocked} {name} has expired{of}. {_AFTER_EXPIRY}"
    if awaited.state == DeadEnd.CLOSED:
        return f"{blocked} {name} is a dead letter that was closed{of}. {_AFTER_CLOSING}"
    if awaited.state == DeadEnd.UNLISTED:
        return (
            f"{blocked} {name} has submitted tasks, but the log has no list of them{of}. "
            "Cancel it, and submit it without `with_children` when they have run."
        )
    if awaited.state == DeadEnd.FORGOTTEN:
        return (
            f"{blocked} {name} became a dead letter so long ago that the ledger has forgotten it{of}. "
            f"Retry that task; or `oncekeeper task cancel {name}`, and `if_fails` decides."
        )
    if awaited.state in (ShownState.DEAD, ShownState.CANCELLED):
        return (
            f"{blocked} {name} is {in_state(awaited.state)}{of}. "
            f"It goes on after `oncekeeper task retry {name}`; or cancel it."
        )
    sentence = f"It waits for task {name}, which is {_known(awaited.state)}{of}."
    if awaited.first is None:
        return sentence
    first = id_text(awaited.first[0])
    state = awaited.first[1]
    if state in (DeadEnd.EXPIRED, DeadEnd.CLOSED, ShownState.DEAD, ShownState.CANCELLED):
        sentence = f"It waits for task {name}{of}."  # the page of that task says "blocked", not "waiting"
    if state == DeadEnd.EXPIRED:
        return f"{sentence} The chain is blocked: task {first} has expired. {_AFTER_EXPIRY}"
    if state == DeadEnd.CLOSED:
        return f"{sentence} The chain is blocked: task {first} is a dead letter that was closed. {_AFTER_CLOSING}"
    if state in (ShownState.DEAD, ShownState.CANCELLED):
        remedy = f"It goes on after `oncekeeper task retry {first}`."
        return f"{sentence} The chain is blocked: task {first} is {in_state(state)}. {remedy}"
    return f"{sentence} The chain waits for task {first}, which is {_known(state)}."


def _known(state: str) -> str:
    if state == ShownState.UNKNOWN:
        return "not known: it was never submitted, or is forgotten"
    return in_state(state)


def late_effect(facts: Facts) -> list[str]:
    """Returns the sentences for a task that may have taken effect twice; none for any other task."""
    if (late := facts.late_effect) is None:
        return []
    end = "finished" if late.has_finished else "ran on"
    what = (
        f"It may have taken effect twice: attempt {late.attempt} {end} on {named(late.node)}, "
        "although it had been resolved as not executed."
    )
    if late.dismissed_by:
        return [f"{what} This was dismissed{by_whom(late.dismissed_by)}{because(late.reason)}."]
    return [
        what,
        f"Find out whether it took effect, then run: oncekeeper in-doubt dismiss {id_text(facts.id)} --reason TEXT",
    ]


def _suspect(facts: Facts) -> Iterable[str]:
    now = facts.standing
    if now.held_by:
        why = f" ({first_line(now.held_reason)})" if now.held_reason else ""
        command = f"oncekeeper in-doubt resolve {id_text(facts.id)}"
        yield f"It is in doubt, and a person has to decide{why}: it waits for `{command}`."
        return
    silent = "has left no report" if facts.is_diskless else "has not reported yet"
    said = "has reported that it may have run" if now.testified else silent
    asked = f"{named(now.node)} {said}"
    next_step = {
        "check": "the handler's check decides next",
        "rerun": "the handler's policy is to run it again",
        "skip": "the handler's policy is never to run it again",
        "hold": "the handler's policy is to ask a person",
    }.get(facts.on_doubt, "the handler's policy decides next")
    yield f"It is in doubt: {asked}, and {next_step}. Until then it neither runs nor counts as executed."
    if undue_ms(facts):
        yield "No node decides before its due time. If it is resolved as not executed, it still waits until then."
    if lacks_check(facts):
        yield f"{facts.lacks_worker}, so nobody can ask the check."
    if facts.is_pulled:
        yield "A program may still be running it, so nothing is decided before its time limit is over."
    if facts.is_pulled and facts.on_doubt == "check":
        yield PULLED_CHECK


# --- words --------------------------------------------------------------------------------------------------


def _time(epoch_ms: int) -> str:
    text = time_text(epoch_ms)
    return text.replace("T", " ").replace("Z", " UTC") if text else "an unknown time"


def out_of_reach(facts: Facts) -> str:
    holder = "worker" if is_worker(facts.standing.node) else "node"
    within = span_text(facts.doubt_in_ms)
    return (
        f"That {holder} is out of reach, and may still run it. The task will be in doubt in {within}, "
        f"unless the {holder} comes back."
    )


def first_line(text: str) -> str:
    first = text.strip().splitlines()[0] if text.strip() else "no reason was recorded"
    return cut(first, 300).rstrip(".")


def because(reason: str) -> str:
    return f": {first_line(reason)}" if reason else ""


def by_whom(who: str) -> str:
    """Returns the words for who made a change. A program that gave no name is recorded as "http"."""
    name = who.removeprefix("human:")
    return f" by {'a program' if name == 'http' else name}" if name else ""


def _at(epoch_ms: int) -> str:
    return f" at {_time(epoch_ms)}" if epoch_ms else ""
