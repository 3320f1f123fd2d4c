"""The short answer to "why?" about a task, in at most four lines (no I/O).

The first line names the state. The next ones give the cause, and the last one says what a person can do. The lines
use no words of the protocol: those are in the story (node/views/task/why.py).
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from oncekeeper.dedup.ids import id_text
from oncekeeper.dedup.suspects import WAS_MISSING, WAS_OVERTAKEN
from oncekeeper.node.history.model import Attempt, Ending, EventKind, RecordedEvent
from oncekeeper.node.telemetry.activity import NodeStep
from oncekeeper.node.views.task.state import ShownState
from oncekeeper.node.views.task.task_facts import Facts, closing, expired_unpulled, lacks_check, undue_ms
from oncekeeper.node.views.task.why import (
    MISSING,
    NO_CONTAINER,
    NO_RETRY,
    PULLED_CHECK,
    because,
    by_whom,
    first_line,
    has_raised,
    late_effect,
    out_of_reach,
    waits_for,
)
from oncekeeper.raft.ledger.cancel_causes import EXPIRED
from oncekeeper.runs.names import LETTER_KEY, is_flag_key, run_in, run_of_step
from oncekeeper.text.cutting import cut_bytes
from oncekeeper.text.words import begun, counted, in_state, is_worker, named, span_text, with_and

RESULT_BYTES_MAX = 200
_LOST = {
    "lapsed": "{} was lost, or cut off from the others, while it had the task.",
    "replaced": "{} was restarted while it had the task.",
    "left": "{} stopped while it had the task, or the cluster was restored.",
}
_OF_CELERY = "celery."
_OF_ALL_WORKERS = "celery.oncekeeper"  # a queue
_INTERRUPTED = re.compile(
    r"(Soft)?TimeLimitExceeded|WorkerLostError|SystemExit|killed at |the worker |the main process |its process "
    r"|LateCommitFailed|.*(the error was lost with|was lost too often)"
)
"""Matches the errors of Celery's tasks that have failed at an unknown line, or in their commit."""
_DECIDES = {
    "check": "The handler's check will decide whether it runs again. If it cannot tell, `oncekeeper logs` says "
    "why, and a person is asked after some minutes.",
    "rerun": 'It will run again, because the handler has on_doubt="rerun".',
    "skip": 'It will not run again, because the handler has on_doubt="skip".',
    "hold": "If the node cannot tell how it ended, a person has to decide.",
}
_DECIDED_BY = {
    "testimony": "the node's records",
    "check": "the handler's check",
    "answer": "a late answer",
    "policy:skip": 'on_doubt="skip"',
    "restore": "the recovery of the cluster",
}


def summary(facts: Facts) -> list[str]:
    if facts.lead is not None:
        handler = f" ({name})" if (name := facts.handler or facts.lead.handler) else ""
        merged = f"Task {id_text(facts.id)}{handler} was merged into task {id_text(facts.lead.id)}."
        first, *rest = summary(facts.lead)
        return [f"{merged} {first}", *rest]
    match facts.state:
        case ShownState.EXECUTED:
            more, *lines = _executed(facts)
        case ShownState.RUNNING:
            more, *lines = _running(facts)
        case ShownState.IN_DOUBT:
            more, *lines = _in_doubt(facts)
        case ShownState.DEAD:
            more, *lines = _dead(facts)
        case ShownState.CANCELLED:
            more, *lines = _cancelled(facts)
        case ShownState.WAITING | ShownState.DELAYED:
            more, *lines = _waiting(facts)
        case _:
            more = ""
            lines = ["Its message is no longer kept, and no node knows how it ended."]
    lines = [*late_effect(facts), *lines]
    handler = facts.handler or next((attempt.handler for attempt in facts.attempts), "")
    name = f"Task {id_text(facts.id)}{f' ({handler})' if handler else ''}"
    lines = [f"{name} is {in_state(facts.label)}{more}.", *filter(None, lines)][:3]
    if facts.stale and facts.is_diskless:
        lines.append("The ledger cannot be read, so this may be out of date: oncekeeper attention")
    elif facts.stale:
        lines.append("Most nodes are out of reach, so this may be out of date: oncekeeper attention")
    elif facts.faults:
        lines.append(
            f"{with_and(list(facts.faults))} answered with an error, so something may be missing here."
        )
    elif facts.unreachable:
        lines.append(f"{with_and(facts.unreachable)} did not answer, so something may be missing here.")
    elif facts.value is not None and facts.value.holds:
        lines.insert(1, facts.value.holds)
    if facts.no_container:
        lines.append(NO_CONTAINER)
    return lines


# Each function below yields the end of the first line, and then two lines at most. Empty lines are left out.


def _executed(facts: Facts) -> Iterator[str]:
    event = next(
        (e for e in reversed(facts.events) if e.kind is EventKind.RESOLVED and e.what == "executed"), None
    )
    done = _last(facts, Ending.DONE) or _last(facts, Ending.LAPSED)
    if done is None or (done.ending is Ending.LAPSED and done.error):
        yield ""
        if event is None:
            yield "No node has a record of the run, so its result is not known."
            if any(facts.recovery):
                yield "If it ended between a backup and its restore, it may also have been cancelled or merged."
            return
        who = _decider(facts, event)
        reason = f": {first_line(event.reason)}" if event.reason and event.by.startswith("human:") else ""
        yield f"It was in doubt, and {who} decided{_ago(facts, event.at_ms)} that it counts as executed{reason}."
        return
    took = (
        f", and took {span_text(done.ended_ms - done.started_ms)}"
        if done.started_ms and done.ended_ms
        else ""
    )
    yield f": it ended{_ago(facts, done.ended_ms)} on {named(done.node)}{took}"
    if done.results and done.results[0] != b"null":
        yield f"It returned {cut_bytes(done.results[0], RESULT_BYTES_MAX)}"
    yield f"Note: {first_line(done.error)}." if done.error else _failure(facts)


def _running(facts: Facts) -> Iterator[str]:
    now = facts.standing
    yield (f" on {named(now.node)}" if now.node else "") + (f", in attempt {now.attempt}" * (now.attempt > 1))
    if (progress := facts.progress) is not None:
        total = f" of {progress.total:,.10g}" if progress.total else ""
        note = f": {first_line(progress.note)}" if progress.note else ""
        yield f"Its progress is {progress.done:,.10g}{total}{note}."
    if facts.doubt_in_ms:
        yield out_of_reach(facts)
    elif stuck := _stuck(facts):
        yield stuck
    elif facts.is_pulled:
        yield "A program has pulled it."
    else:
        yield _failure(facts)


def _in_doubt(facts: Facts) -> Iterator[str]:
    now = facts.standing
    yield ": it may or may not have taken effect"
    if now.held_reason == WAS_OVERTAKEN:
        yield f"The cluster was restored: {WAS_OVERTAKEN}. Older arguments must not take effect last."
        yield (
            f"If this task or a newer one took effect, run: oncekeeper in-doubt resolve {id_text(facts.id)} "
            "--executed --reason TEXT. Only if none did, use --not-executed"
        )
        return
    lost = _last(facts, Ending.DOUBT)
    first, last = facts.recovery
    if any(each.kind is EventKind.SUSPECTED and first < each.index <= last for each in facts.events[-3:]):
        ran = "was rescheduled to an earlier time, and ran" if undue_ms(facts) else "ran before that"
        cause = f"The cluster was restored, and does not know whether the task {ran}."
    elif lost is not None and lost.fence == now.fence and lost.error:
        how = "raised an error" if has_raised(lost) else "has no clear end"
        cause = f"Attempt {lost.attempt} on {named(lost.node)} {how}: {first_line(lost.error)}."
    else:
        cause = begun(_LOST.get(now.why, "Its attempt on {} has no clear end.").format(named(now.node)))
    if not now.held_by:
        yield cause
        if left_ms := undue_ms(facts):
            yield f"No node decides before it is due, in {span_text(left_ms)}. {_how_to_resolve(facts)}"
        elif lacks_check(facts):
            yield f"{facts.lacks_worker}, so nobody can ask its check. {_start_worker(facts)}"
        elif stuck := _stuck(facts):
            yield stuck
        elif facts.is_missing:
            yield MISSING
        elif facts.is_pulled and facts.on_doubt == "check":
            yield PULLED_CHECK
        elif facts.on_doubt == "hold" and now.why == "doubt":
            yield "A person has to decide."
        elif facts.on_doubt == "hold" and is_worker(now.node):
            yield "If the worker cannot tell how it ended, a person has to decide."
        else:
            yield _DECIDES.get(facts.on_doubt, "The handler's on_doubt will decide whether it runs again.")
        return
    if facts.is_missing and now.held_reason == WAS_MISSING:
        cause += f" {MISSING}"
    elif facts.on_doubt != "hold" and now.held_reason not in ("", WAS_MISSING):
        cause += f" Then {first_line(now.held_reason)}."
    if facts.awaits_trust:
        cause += (
            " Each further step of its run will be in doubt, too, until you run `oncekeeper workflow trust`."
        )
    yield cause
    yield _how_to_resolve(facts)


def _how_to_resolve(facts: Facts) -> str:
    executed = "--executed --result JSON" if run_of_step(facts.key) else "--executed"
    return (
        f"Find out whether it took effect, then run: oncekeeper in-doubt resolve {id_text(facts.id)} {executed} "
        "(or --not-executed) --reason TEXT"
    )


def _dead(facts: Facts) -> Iterator[str]:
    last = _last(facts, Ending.DEAD, Ending.DOUBT)
    yield f": it failed{_ago(facts, last.ended_ms)}, after {counted(last.attempt, 'attempt')}" if last else ""
    error = _final_error(facts)
    yield f"The error: {first_line(error)}."
    remedy = "To run it again"
    if facts.lacks_handler:
        how = "new containers" if facts.is_diskless else "`oncekeeper cluster restart`"
        remedy = f"If the handler is new, load it with {how}. Then"
    if facts.handler.startswith(_OF_CELERY) and _INTERRUPTED.match(error):
        remedy = f"It was interrupted and may have taken effect, so find that out first. {remedy}"
    name = id_text(facts.id)
    if run := run_of_step(facts.key):
        yield f"It is a step of run {run}, which will get this failure."
    elif is_flag_key(facts.key):
        yield f"No run waits for it. When you have seen to what it says: oncekeeper task close {name}"
    elif facts.key.startswith(LETTER_KEY):
        run = run_in(facts.key, "")
        yield f"It stands for run {run}. To see how that can go on, or be given up: oncekeeper workflow show {run}"
    elif facts.is_missing:
        yield f"{NO_RETRY} To run it again, submit it under a new key. Then: oncekeeper task close {name}"
    elif facts.parked == "dead" and not facts.handler:
        yield f"It cannot be retried. When you have seen to it: oncekeeper task close {name}"
    elif facts.value is not None and facts.value.holds:
        yield f"{remedy}: `oncekeeper task retry {name}`. To go on without it: `oncekeeper task close {name}`."
    else:
        yield f"{remedy}: oncekeeper task retry {name}"


def _final_error(facts: Facts) -> str:
    last = _last(facts, Ending.DEAD, Ending.DOUBT)
    error = last.error if last is not None and last.ending is Ending.DEAD else ""
    return error or (facts.parked_reason if facts.parked == "dead" else "") or (last.error if last else "")


def _cancelled(facts: Facts) -> Iterator[str]:
    if closed := closing(facts):
        yield ": it was a dead letter, and is closed for good"
        yield f"It was closed{_ago(facts, closed.at_ms)}{by_whom(closed.by)}{because(closed.reason)}."
        if error := _final_error(facts):
            yield f"The error: {first_line(error)}."
        return
    at_ms = next((each.at_ms for each in reversed(facts.events) if each.kind is EventKind.CANCELLED), 0)
    if facts.standing.by == EXPIRED:
        yield f": it expired{_ago(facts, at_ms)}"
        yield "A retry would expire, too. To run it, submit it again."
        return
    yield ""
    if at_ms or facts.standing.by:
        yield f"It was cancelled{_ago(facts, at_ms)}{by_whom(facts.standing.by)}."
    if facts.is_missing:
        yield NO_RETRY
    elif not run_of_step(facts.key):
        yield f"To run it after all: oncekeeper task retry {id_text(facts.id)}"


def _waiting(facts: Facts) -> Iterator[str]:
    state = facts.label
    now = facts.standing
    if facts.awaited_recovery:
        queue = facts.awaited_recovery
    elif facts.queue_paused:
        queue = f"Queue {facts.queue} is paused. To resume it: oncekeeper queue resume {facts.queue}"
    elif facts.queue_unserved:
        queue = f"No running node serves queue {facts.queue}. Start one whose setting `queues` names it."
    elif facts.lacks_worker and facts.state == ShownState.WAITING:
        queue = f"{facts.lacks_worker}. {_start_worker(facts)}"
    else:
        queue = ""
    if facts.state == ShownState.DELAYED:
        what = f"attempt {now.attempt}" if now.attempt > 1 else "it"
        yield f": {what} is due {f'in {span_text(facts.due_in_ms)}' if facts.due_in_ms else 'now'}"
        if facts.value is not None and facts.value.waits:
            yield from (facts.value.waits, queue)
            return
        yield _failure(facts) or waits_for(facts.before)
        sooner = f"To run it now: oncekeeper task reschedule {id_text(facts.id)} --delay 0s"
        yield queue or (sooner if state == "delayed" and facts.due_ms and facts.before is None else "")
        return
    yield f" in queue {facts.queue}" if state == "waiting" and facts.queue else ""
    if facts.before is not None:
        yield waits_for(facts.before, blocked="Task")
        yield queue
        return
    if queue and facts.value is not None and facts.value.waits:
        yield from (facts.value.waits, queue)
        return
    if facts.is_missing:
        usual = MISSING
    elif any(each.step == NodeStep.ELSEWHERE for each in facts.activities):
        how = "replace the containers." if facts.is_diskless else "oncekeeper cluster restart"
        usual = f"It waits for a node that has its handler. If the handler is new: {how}"
    elif facts.limits:  # a limit is free for a moment whenever a task ends
        usual = f"It waits for its turn under the limit of {with_and([each.scope for each in facts.limits])}."
    elif facts.is_pulled:
        usual = "It starts when a program asks for it, and the tasks before it in the queue have started."
    else:
        usual = "It starts when a worker is free, and the tasks before it in the queue have started."
    hindrance = queue or (facts.value and facts.value.waits) or facts.limit or _stuck(facts)
    yield expired_unpulled(facts) or hindrance or usual
    since = _ago(facts, facts.submitted_ms)
    yield _failure(facts) or (since and f"It was submitted{since}.")


def _start_worker(facts: Facts) -> str:
    command = "oncekeeper worker"
    if facts.handler.startswith(_OF_CELERY):
        command = "celery worker" if facts.queue == _OF_ALL_WORKERS else f"celery worker -Q {facts.queue}"
    return f"It waits for `{command}`; to see the workers: oncekeeper workers"


def _last(facts: Facts, *endings: Ending) -> Attempt | None:
    found = (attempt for attempt in facts.attempts if attempt.ending in endings)
    return max(found, key=lambda attempt: (attempt.fence, attempt.ended_ms), default=None)


def _failure(facts: Facts) -> str:
    """Returns a line about the last attempt that did not succeed; "" if there was none."""
    failed = _last(facts, Ending.RETRY, Ending.DEAD, Ending.DOUBT)
    freed = next((each for each in reversed(facts.events) if _lets_run_again(each)), None)
    if freed is not None and (failed is None or failed.fence < freed.fence):
        # A node that dies leaves no record of its attempt, so only the ledger's decisions tell of it.
        return f"{_loss(facts, freed.fence)} {_freeing(facts, freed)}"
    if failed is None:
        return ""
    how = "had no clear end" if failed.ending is Ending.DOUBT and not has_raised(failed) else "failed"
    told = f"Attempt {failed.attempt} {how}{_ago(facts, failed.ended_ms)}: {first_line(failed.error)}."
    return f"{told} {_freeing(facts, freed)}" if freed is not None and freed.fence == failed.fence else told


def _lets_run_again(event: RecordedEvent) -> bool:
    return event.kind is EventKind.RESOLVED and event.what == "not executed" and event.by != "policy:skip"


def _loss(facts: Facts, fence: int) -> str:
    """Says why the attempt with this fence came into doubt."""
    lost = next((e for e in facts.events if e.kind is EventKind.SUSPECTED and e.fence == fence), None)
    if lost is not None and facts.recovery[0] < lost.index <= facts.recovery[1]:
        return "It was in doubt, because the cluster was restored."
    if lost is not None and lost.what in _LOST:
        return begun(_LOST[lost.what].format(named(lost.node)))
    return "It was in doubt."


def _freeing(facts: Facts, freed: RecordedEvent) -> str:
    if freed.by == "policy:rerun":
        return 'It may have taken effect then, and on_doubt="rerun" let it run again.'
    return f"Then {_decider(facts, freed)} decided that it had not taken effect."


def _decider(facts: Facts, resolved: RecordedEvent) -> str:
    of_attempt = (each for each in facts.events if each.fence == resolved.fence)
    if resolved.by == "testimony" and any(is_worker(each.node) for each in of_attempt):
        return "the worker's records"
    return _DECIDED_BY.get(resolved.by) or resolved.by.removeprefix("human:")


def _stuck(facts: Facts) -> str:
    return next((f"It is stuck. {each.stuck}" for each in facts.activities if each.stuck), "")


def _ago(facts: Facts, epoch_ms: int) -> str:
    if not (epoch_ms and facts.now_ms):
        return ""
    passed_ms = facts.now_ms - epoch_ms  # below 0 if the clocks of two nodes differ
    return " just now" if passed_ms < 1000 else f" {span_text(passed_ms // 1000 * 1000)} ago"
