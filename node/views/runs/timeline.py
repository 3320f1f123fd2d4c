"""One run for people: what it waits for, and all that it has done since its last restart."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.views.runs.listing import shown_key
from oncekeeper.node.views.runs.loading import RunsAtHand, history_of, lacks_workflow
from oncekeeper.node.views.task.current_states import current_statuses
from oncekeeper.node.views.task.texts import when
from oncekeeper.runs import entries as e
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.loose_ends import missing_undos, named
from oncekeeper.runs.overtaking import followers
from oncekeeper.runs.run_step import RunStep
from oncekeeper.runs.supplied import awaited_step, supply_command
from oncekeeper.text.cutting import cut_bytes
from oncekeeper.text.words import counted, in_state, span_text, state_name

VALUE_BYTES = 1_000
ASKED_MAX = 50  # unfinished steps, whose tasks are looked up
_NAMED_MAX = 3

Text = Annotated[str | None, Meta(description="JSON, up to 1,000 bytes")]


class TimelineRow(msgspec.Struct, kw_only=True):
    number: int = 0
    at: str | None = None
    kind: Literal["step", "undo", "child", "submit", "sleep", "receive", "message", "value", "item", "run"]
    name: str = ""
    state: Annotated[str, Meta(description='for people, such as "succeeded" or "in doubt"')] = ""
    ended: Annotated[str | None, Meta(description="of a sleep or a timeout: also a time to come")] = None
    task: Annotated[str | None, Meta(description="the id of the step's task, or of the child run")] = None
    arguments: Text = None
    value: Text = None
    error: str | None = None


class RunAnswer(msgspec.Struct, kw_only=True):
    id: str
    workflow: str
    queue: str
    state: e.RunState
    summary: Annotated[list[str], Meta(description="its state, and what it waits for")]
    key: str | None
    arguments: Any
    started: str | None
    parent: str | None
    restarts: int
    result: Any
    error: str | None
    trace: str | None
    needs_result: Annotated[bool, Meta(description="it has stopped until a retry supplies a step's result")]
    result_for: Annotated[
        str | None,
        Meta(description="the task of that step, or of an undo that has failed: the `step` of a retry"),
    ]
    is_cancelling: bool
    is_up_to_parent: Annotated[bool, Meta(description="it has failed, and only its parent can be retried")]
    is_over: Annotated[bool, Meta(description="a failed run is not over while it can be retried")]
    values: dict[str, Any]
    timeline: Annotated[
        list[TimelineRow], Meta(description="numbered from 1; `before` asks for earlier rows")
    ]


async def run_page(node: RunsAtHand, run: str, now_ms: int, before: int = 0, limit: int = 200) -> RunAnswer:
    """Raises ApiError 404."""
    history = await history_of(node, run)
    shown = _shown(history)
    end = min(before - 1, len(shown)) if before else len(shown)
    start = max(0, end - limit)
    labels = await _labels(node, history)
    rows = _Rows(history, labels)
    began = history.began
    halt = history.halt
    outcome = history.end and history.end.outcome
    awaited = awaited_step(history)
    answer = RunAnswer(
        id=run, workflow=history.opened.workflow, queue=history.opened.queue, state=history.state,
        summary=[*_summary(history, labels, now_ms)], key=shown_key(began.key) if began else None,
        arguments=began and began.body, started=when(history.opened.at_ms), restarts=history.rounds,
        parent=began.parent.run if began and began.parent else None, result=outcome and outcome.result,
        error=(outcome.error if outcome else halt.error if halt else "") or None,
        trace=(halt and halt.trace) or (history.unwinding and history.unwinding.trace) or None,
        needs_result=bool(halt and halt.needs), result_for=id_text(history.id_of(awaited)) if awaited else None,
        is_cancelling=bool(history.cancel or history.unwinding) and history.end is None,
        is_up_to_parent=history.is_up_to_parent,
        is_over=history.end is not None, values={name: each.value for name, each in history.values.items()},
        timeline=[rows.row(number, *shown[number - 1]) for number in range(start + 1, end + 1)],
    )  # fmt: skip
    if history.state == "running" and (why := lacks_workflow(node, history.opened.workflow)):
        said = [f"Run {run} ({history.opened.workflow}) has stopped: {why}"]
        return msgspec.structs.replace(answer, state="stopped", summary=said, error=why)
    return answer


async def _labels(node: LedgerAndLog, history: RunHistory) -> dict[int, str]:
    """Returns the states of the tasks of the oldest unfinished steps. The ledger alone tells of those in doubt."""
    ids: dict[int, TaskId] = {serial: history.id_of(step) for serial, step in history.pending.items()}
    doubted = (serial for serial, each in ids.items() if node.ledger.describe(each).state == "suspect")
    asked = [*islice(doubted, ASKED_MAX), *islice(ids, ASKED_MAX)]
    found = await current_statuses(node, {ids[serial]: None for serial in asked})
    labels = {serial: found[ids[serial]].label for serial in asked}
    return {
        serial: "waiting" if label == "unknown" or serial in history.awaiting_code else label
        for serial, label in labels.items()
    }


# --- the sentences ------------------------------------------------------------------------------------------------


def _summary(history: RunHistory, labels: Mapping[int, str], now_ms: int) -> Iterator[str]:
    run = f"Run {history.run} ({history.opened.workflow})"
    halt = history.halt
    if history.end is not None:
        outcome = history.end.outcome
        yield f"{run} has succeeded." if outcome.state == "succeeded" else f"{run} is over: {outcome.error}."
        if undone := sum(step.took_effect for step in history.steps.values() if step.repays):
            yield f"It has undone {counted(undone, 'step')}."
        if history.inbox_length:
            yield f"It has never received {counted(history.inbox_length, 'message')} that it was sent."
    elif history.began is None:
        yield f"{run} has not begun. It has {counted(history.inbox_length, 'message')} already."
    elif halt is not None:
        yield f"{run} has {history.state}: {halt.error}"
        if halt.undo:
            yield f"The undo's arguments: {_text(history.steps[halt.undo].called.body)}"
            yield f"To try that undo again: oncekeeper workflow retry {history.run}"
            yield f"If you have done its work by hand: {supply_command(history, history.steps[halt.undo])}"
            yield f"To give up all its undos: oncekeeper workflow cancel {history.run} --force"
        elif history.is_up_to_parent and history.parent is not None:
            yield f"Its parent, run {history.parent.run}, has got that failure."
        elif halt.is_failure:
            how = (
                "from its failed step"
                if halt.redo and not halt.obstacle
                else "after you have changed its code"
            )
            yield f"To let it go on {how}: oncekeeper workflow retry {history.run}"
            if halt.redo and (later := followers(history, history.steps[min(halt.redo)])):
                yield f"First make sure that these later steps have not undone its purpose: {named(later)}"
            undos = f", and undo {counted(len(history.debts.owed), 'step')}" if history.debts.owed else ""
            yield f"To give it up{undos}: oncekeeper workflow cancel {history.run}"
            if open_steps := [*history.pending.values()]:
                yield f"Its open steps and children go on, unless you cancel it: {named(open_steps)}"
        elif history.cancel is not None:
            yield "It gets its cancellation when it goes on."
            yield f"To end it now: oncekeeper workflow cancel {history.run} --force"
        elif not halt.needs:
            yield "It has repeated nothing, and goes on by itself when its code fits again."
    else:
        yield f"{run} is running{f', and was cancelled by {history.cancel.by}' if history.cancel else ''}."
        if history.unwinding is not None:
            left = counted(len(history.debts.owed), "step")
            yield f"It has {left} left to undo: {history.unwinding.outcome.error}"
        yield from islice(_spared(history), _NAMED_MAX)
        yield from [*_waits(history, labels, now_ms)] or ["It waits for a worker to call its function."]
    if history.cancel is not None and history.state in ("succeeded", "failed"):
        yield f"It was cancelled by {history.cancel.by}{_fate_of_cancel(history)}."
    yield from islice(_kept_by_failed_children(history), _NAMED_MAX)
    for text in islice(history.flags, _NAMED_MAX):
        yield f"A dead letter says: {text}"


def _fate_of_cancel(history: RunHistory) -> str:
    if history.state != "succeeded":
        return ""
    was_raised = (
        history.cancel_before_restart is not None
        or any(isinstance(each, e.GotCancel) for each in history.decisions)
        or any(step.finished and step.finished.by_cancel for step in history.failed.values())
    )
    return ", but its function has gone on to its end" if was_raised else ", but that came too late"


def _kept_by_failed_children(history: RunHistory) -> Iterator[str]:
    for step in history.failed.values():
        if step.finished is not None and (outcome := step.finished.outcome).staying:
            child = f"its {outcome.state} child {step.called.handler}"
            yield f"These steps of {child} stay, because of commit(): {outcome.staying}"


def _spared(history: RunHistory) -> Iterator[str]:
    """Names the open steps that a cancel has only guessed to be clean-ups."""
    for step in history.pending.values() if history.cancel else ():
        if step.called.is_fallback and not (step.is_stopped or step.called.is_shielded):
            yield (
                f"The cancel spares step {step.called.handler}, because it was started in an except, and may undo "
                f"something. To stop it: oncekeeper workflow cancel {history.run} --force"
            )


def _waits(history: RunHistory, labels: Mapping[int, str], now_ms: int) -> Iterator[str]:
    serials = [serial for serial in labels if history.steps[serial].called.kind != "submit"][:_NAMED_MAX]
    for serial in serials:
        step = history.steps[serial]
        task = id_text(history.id_of(step))
        if step.called.kind == "child" and labels[serial] == "executed":
            yield f"It waits for the child run {step.called.handler}: oncekeeper why {task}"
        elif step.caller:
            yield f"It waits for step {step.called.handler}, which a turn calls: oncekeeper why {step.caller}"
        else:
            state = in_state(labels[serial])
            yield f"It waits for step {step.called.handler}, which is {state}: oncekeeper why {task}"
    if serials and (more := len(history.pending) - len(serials)):
        yield f"{counted(more, 'more step has', 'more steps have')} not ended."
    for name in islice((name for name, some in history.inbox.items() if some), _NAMED_MAX):
        yield f"It has not received {counted(len(history.inbox[name]), 'message')} {name!r} yet."
    for wait in (history.timed[serial] for serial in history.blocked[:_NAMED_MAX]):
        left = f"in {span_text(wait.until_ms - now_ms)}" if wait.until_ms > now_ms else "which has come"
        until = f"until {when(wait.until_ms)} ({left})"
        if isinstance(wait, e.Slept):
            yield f"It sleeps {until}."
        else:
            yield f"It waits for the message {wait.name!r}{f' {until}' if wait.until_ms else ''}."


# --- the rows -----------------------------------------------------------------------------------------------------

_SHOWN = (
    e.Began | e.Restarted | e.Called | e.Slept | e.Receiving | e.Arrived | e.ValueSet | e.Emitted | e.Branched
    | e.CancelAsked | e.Halted | e.Resumed | e.RunEnded | e.UndoCalled | e.MadeFinal | e.Undoing | e.Unwinding
    | e.Flagged
)  # fmt: skip


def _shown(history: RunHistory) -> list[tuple[int, e.Entry | e.Undo]]:
    """Returns what gets a row, each with its time."""
    shown: list[tuple[int, e.Entry | e.Undo]] = [each for each in history.timeline if _is_shown(each[1])]
    if history.state != "succeeded" and history.end is not None:
        ended_ms = history.timeline[-1][0]
        shown += [(ended_ms, undo) for undo in missing_undos(history)]
    return shown


def _is_shown(entry: e.Entry) -> bool:
    if isinstance(entry, e.Branched):
        return entry.name.isprintable()  # the mark of a ``together`` block is not
    return isinstance(entry, _SHOWN) and not (isinstance(entry, e.Emitted) and not entry.number)


class _Rows:
    def __init__(self, history: RunHistory, labels: Mapping[int, str]) -> None:
        self._history = history
        self._labels = labels
        self._ended_ms: dict[int, int] = {}
        self._took: dict[int | str, e.Took] = {}  # by serial, and by the task of the message
        for at_ms, entry in history.timeline:
            if isinstance(entry, e.Took):
                self._took[entry.task] = entry
                if entry.is_timeout or (entry.task and not entry.refusal):
                    self._took[entry.serial] = entry
                    self._ended_ms[entry.serial] = at_ms
            elif isinstance(entry, e.Finished):
                self._ended_ms[entry.serial] = at_ms

    def row(self, number: int, at_ms: int, entry: e.Entry | e.Undo) -> TimelineRow:
        row = self._row(entry)
        row.number = number
        row.at = when(at_ms)
        return row

    def _row(self, entry: e.Entry | e.Undo) -> TimelineRow:
        history = self._history
        match entry:
            case e.Called():
                return self._of_step(history.steps[entry.serial])
            case e.UndoCalled():
                return self._of_step(history.steps[entry.called.serial])
            case e.Undo():
                return TimelineRow(
                    kind="undo", name=entry.handler, state="not done", arguments=_text(entry.body)
                )
            case e.MadeFinal():
                return TimelineRow(kind="run", name="made its steps final")
            case e.Undoing():
                return TimelineRow(kind="run", name="began to undo a block")
            case e.Unwinding():
                return TimelineRow(kind="run", name="began to undo its steps", error=entry.outcome.error)
            case e.Flagged():
                return TimelineRow(kind="run", name="left a dead letter", error=entry.text)
            case e.Slept():
                state = "over" if entry.until_ms <= history.clock_ms else self._unless_left(entry)
                return TimelineRow(kind="sleep", state=state, ended=when(entry.until_ms))
            case e.Receiving():
                took = self._took.get(entry.serial)
                ended = when(self._ended_ms.get(entry.serial, entry.until_ms))
                state = (
                    self._unless_left(entry)
                    if took is None
                    else "timed out"
                    if took.is_timeout
                    else "received"
                )
                return TimelineRow(kind="receive", name=entry.name, state=state, ended=ended)
            case e.Arrived():
                took = self._took.get(entry.task)
                state = "not received" if took is None else "skipped" if took.refusal else "received"
                error = (took and took.refusal) or None
                return TimelineRow(
                    kind="message", name=entry.name, state=state, value=_text(entry.value), error=error
                )
            case e.ValueSet():
                return TimelineRow(kind="value", name=entry.name, value=_text(entry.value))
            case e.Emitted():
                return TimelineRow(kind="item", name=str(entry.number), value=_text(entry.value))
            case e.Began() | e.Restarted():
                began, name = (entry, "began") if isinstance(entry, e.Began) else (entry.began, "restarted")
                return TimelineRow(kind="run", name=name, arguments=_text(began.body))
            case e.Halted():
                return TimelineRow(
                    kind="run", name="failed" if entry.is_failure else "stopped", error=entry.error
                )
            case e.RunEnded(outcome=outcome):
                value = _text(outcome.result) if outcome.state == "succeeded" else None
                return TimelineRow(kind="run", name="ended", state=outcome.state, value=value)
            case e.Resumed():
                return TimelineRow(kind="run", name=f"retried by {entry.by}" if entry.is_retry else "went on")
            case e.CancelAsked():
                return TimelineRow(kind="run", name=f"cancelled by {entry.by}")
            case _:
                assert isinstance(entry, e.Branched)
                return TimelineRow(kind="run", name=f"took the branch {entry.name}")

    def _unless_left(self, wait: e.Slept | e.Receiving) -> str:
        return "waiting" if wait.serial in self._history.blocked else "left"

    def _of_step(self, step: RunStep) -> TimelineRow:
        called = step.called
        task = id_text(self._history.id_of(step))
        row = TimelineRow(kind=called.kind, name=called.handler, task=task, arguments=_text(called.body))
        if step.repays is not None:
            row.kind = "undo"
        if step.caller:
            row.task = None
        if called.kind == "submit":
            row.state = "submitted"
        elif step.finished is None:
            label = self._labels.get(called.serial, "unfinished")
            row.state = "running" if label == "executed" or step.caller else state_name(label)
        else:
            outcome = step.finished.outcome
            row.state = "result lost" if outcome.state == "lost" else outcome.state
            if step.has_failed and step.may_have_run:
                row.state += ", may have run"
            row.ended = when(self._ended_ms[called.serial])
            row.error = outcome.error or None
            row.value = None if outcome.result == e.NULL else _text(outcome.result)
        return row


def _text(value: msgspec.Raw) -> str:
    return cut_bytes(bytes(value), VALUE_BYTES)
