"""Attaches a RunningAttempt to each task, and at the handler's end stores its result and its submits.

oncekeeper/submits/owned.py says what becomes of a submit. The worker stores the result first. Then it stores the
submits, together with a row in the log (the mark) that says that the handler has returned. Only then does it
record the task as finished in the work journal. The mark keeps the handler from running again, so nothing may be
left to store after the mark.

``attempt.owned`` has the submits that wait for the handler's end. A task with a ``run_key`` is a step of a
workflow. The *host* is what the worker's process offers to its tasks, such as its way to the log.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from threading import get_ident
from typing import Any

import msgspec

from oncekeeper.context import (
    ATTEMPT,
    CALL,
    TEARDOWN,
    CurrentTask,
    Holding,
    Phase,
    RunningAttempt,
    attempt_of,
)
from oncekeeper.errors import (
    AlreadyExecuted,
    CommitUnknown,
    InDoubt,
    Interruption,
    SecondTransaction,
    TimeIsUp,
)
from oncekeeper.handlers import Handler
from oncekeeper.log.port import TaskResult
from oncekeeper.message.rows import encode_batch
from oncekeeper.raised.reading import one_line
from oncekeeper.retries import Retry
from oncekeeper.runs.item_sender import StepItems
from oncekeeper.submits.held import named
from oncekeeper.submits.owned import OwnedTasks
from oncekeeper.worker.attempts import attach, hosts, storing_submits, take_owned
from oncekeeper.worker.check_runner import Check, CheckRunner, is_committed
from oncekeeper.worker.failures import add_remark, ended_by, is_by_interruption
from oncekeeper.worker.forks import forked
from oncekeeper.worker.frames import Leftover
from oncekeeper.worker.held_results import HeldResult, not_stored
from oncekeeper.worker.messages import Ended
from oncekeeper.worker.result_writer import ResultWriter
from oncekeeper.worker.storing_threads import awaited_results, in_storing_thread

Run = Callable[[CurrentTask, Any], Any]

NO_RESULT: Any = object()
_ITEMS_LEFT = "its stream may lack its last items, because its worker ended while it stored them"
_log = logging.getLogger("oncekeeper.worker")


class Noted(msgspec.Struct, frozen=True):
    """What a handler returned, or NO_RESULT, with a note that ``oncekeeper why`` shows."""

    value: Any
    note: str


class _Storing:
    """Tells the host that a handler has ended, and that the block stores what follows from that. It is a
    ``PendingWrites`` (worker/ended_tasks.py)."""

    def __init__(
        self, task: CurrentTask, leftover: Callable[[], Leftover | None], only_stores: bool = True
    ) -> None:
        self.is_over = False
        """Whether the ``with`` block has ended."""
        self.only_stores = only_stores
        self.leftover = leftover
        if not forked:
            hosts[-1].on_code_ended(task, self)

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.is_over = True
        self.leftover = _no_leftover  # the submits may be large


def _no_leftover() -> None:
    return None


class AttemptRunner:
    """Runs the attempts of one handler. ``run``, ``check`` and ``writer``: as in Calls."""

    def __init__(self, handler: Handler, run: Run, check: Check, writer: ResultWriter | None = None) -> None:
        self._writer = writer
        self._handler = handler
        self.strict = handler.strict
        self.leaves_open = handler.errors.leaves_open
        self._run = _with_teardown(handler, run) if handler.strict and not handler.starts_runs else run
        self._check = check
        self._may_repeat = handler.on_doubt == "rerun"
        held = Holding.HELD if self._may_repeat else Holding.NOTED
        self._holding = held if handler.owns_tasks else Holding.NONE
        """Whether and how the tasks that the handler submits are kept back until it has returned."""
        self._checks = CheckRunner(handler, check, self._holding)

    def by_name(self, arguments: Any) -> dict[str, Any]:
        """``arguments`` are still a text if the handler is written in another language."""
        signature = self._handler.signature
        return signature.by_name(signature.decode(arguments) if isinstance(arguments, bytes) else arguments)

    def for_plain(self) -> Run:
        """Returns the ``run`` of a handler that is not async. It runs for every task, so keep it short."""
        run = self._run
        check = self._check
        holding = self._holding
        may_repeat = self._may_repeat
        keeps_all = self._handler.keep_result
        keeps_for_runs = self._handler.keeps_for_runs
        running = Phase.RUNNING
        ended = Phase.ENDED

        def run_attempt(task: CurrentTask, arguments: Any) -> Any:
            task.__dict__[CALL] = self, arguments
            if not hosts:  # this process is not a worker, so it cannot store results or submits
                return run(task, arguments)
            attempt = task.__dict__[ATTEMPT] = RunningAttempt(hosts[-1], holding, running, get_ident())
            keeps = keeps_all or (task.run_key and keeps_for_runs)
            if task.attempt > 1:
                attempt.phase = ended
                self._checks.look_for_mark(task, partial(check, task, arguments))
                attempt.phase = running
            try:
                value = _run_step(run, task, arguments, may_repeat) if task.run_key else run(task, arguments)
            except BaseException as error:
                # Call no function here if nothing was submitted. At a call, Python would raise a TimeIsUp that came
                # too late for the handler, in place of the handler's own error.
                attempt.has_raised = True
                attempt.phase = ended
                if attempt.owned is None and not keeps and not task.run_key:
                    raise
                with _after_error(task, error):
                    noted = self._raised(task, attempt, error, partial(check, task, arguments))
                if noted is None:
                    raise
                return noted
            attempt.phase = ended
            mark = _mark_for(task) if task.run_key else None
            must_store = keeps or mark is not None or (task.run_key and _lacking_items(task))
            if attempt.owned is None and not must_store:
                return value
            if (held := self._to_hold(task, attempt, value, mark)) is not None:
                return held
            with _Storing(task, partial(self._leftover, task, attempt.owned, value)):
                return self._returned(task, attempt, value, mark)

        return run_attempt

    def run_inline(self, task: CurrentTask, arguments: Any) -> Any:
        """Calls the handler for an inline step, and stores nothing. The caller has attached the attempt."""
        task.__dict__[CALL] = self, arguments
        return self._run(task, arguments)

    async def run_async(self, task: CurrentTask, arguments: Any) -> Any:
        task.__dict__[CALL] = self, arguments
        if not hosts:
            return await self._run(task, arguments)
        attempt = attach(task, self._holding)
        keeps = self._handler.keeps_result_of(task)
        if task.attempt > 1:
            await in_storing_thread(
                task, self._checks.look_for_mark, task, self._check_on_loop(task, arguments)
            )
        attempt.phase = Phase.RUNNING
        try:
            value = await (
                _run_async_step(self._run, task, arguments, self._may_repeat)
                if task.run_key
                else self._run(task, arguments)
            )
        except BaseException as error:
            attempt.has_raised = True
            attempt.phase = Phase.ENDED
            if forked or type(error) is GeneratorExit:
                raise
            if attempt.owned is None and not keeps and not self._may_fail_run(task, error):
                raise
            ask = self._check_on_loop(task, arguments)
            with _after_error(task, error):
                noted = await in_storing_thread(task, self._raised, task, attempt, error, ask)
            if noted is None:
                raise
            return noted
        attempt.phase = Phase.ENDED
        mark = _mark_for(task) if task.run_key else None
        must_store = keeps or mark is not None or (task.run_key and _lacking_items(task))
        if forked or (not must_store and (attempt.owned is None or attempt.owned.is_idle)):
            attempt.owned = None
            return value
        if self._writer is None or (held := self._to_hold(task, attempt, value, mark)) is None:
            with _Storing(task, partial(self._leftover, task, attempt.owned, value)):
                return await self._returned_async(task, attempt, value, mark)
        await awaited_results.store(self._writer, held)
        if held.error is not None:
            raise not_stored(held.error)
        return Noted(value, held.note) if held.note else value

    def _to_hold(
        self, task: CurrentTask, attempt: RunningAttempt, value: Any, mark: TaskResult | None
    ) -> HeldResult | None:
        """Returns a HeldResult if only the result is left to store, and it may wait for a shared write.

        Only the result of a first attempt may wait. Otherwise a task that crashes its worker could put the same
        tasks in doubt again and again.
        """
        if self._writer is None or attempt.owned is not None or task.attempt > 1 or forked:
            return None
        if type(value) is Noted or _lacking_items(task):
            return None
        try:
            held = HeldResult(TaskResult(task.id, task.handler, self._handler.encode_result(value)), mark)
        except Exception, SystemExit:  # noqa: BLE001 - ``_returned`` gets the same error, and knows what it means
            return None
        hosts[-1].on_code_ended(task, held)
        if mark is not None:
            _marked(task)
        return held

    def _leftover(self, task: CurrentTask, owned: OwnedTasks | None, value: Any) -> Leftover | None:
        """Returns what ``_returned`` has left to store, if another process could do that."""
        if (unstored := ([], 0) if owned is None else owned.unstored()) is None:
            return None
        batches, notes = unstored
        result = None
        if self._handler.keeps_result_of(task):
            with suppress(Exception, SystemExit):  # a result without a JSON form is not stored
                result = self._handler.encode_result(value.value if type(value) is Noted else value)
        remark = "" if (items := _lacking_items(task)) is None else items.loss or _ITEMS_LEFT
        return Leftover(result, tuple(map(encode_batch, batches)), notes, remark)

    def _check_on_loop(self, task: CurrentTask, arguments: Any) -> Callable[[], bool | None]:
        loop = asyncio.get_running_loop()

        def wait(answer: Coroutine[Any, Any, Any]) -> Any:
            return asyncio.run_coroutine_threadsafe(answer, loop).result()

        return partial(self._check, task, arguments, wait)

    def check(
        self,
        task: CurrentTask,
        arguments: Any,
        wait: Callable[..., Any] | None = None,
        after_error: bool = False,
        has_waited: bool = False,
    ) -> bool | None:
        """As ``CheckRunner.check``."""
        task.__dict__[CALL] = self, arguments
        return self._checks.check(task, arguments, wait, after_error, has_waited)

    def _returned(
        self, task: CurrentTask, attempt: RunningAttempt, value: Any, mark: TaskResult | None
    ) -> Any:
        owned = take_owned(attempt)
        if forked:  # a child that the handler has forked may return, too
            return value
        value = self._keep_result(task, owned, value)
        if (items := _lacking_items(task)) is not None:
            items.wait(task)
        return _store_rest(task, owned, value, mark)

    async def _returned_async(
        self, task: CurrentTask, attempt: RunningAttempt, value: Any, mark: TaskResult | None
    ) -> Any:
        """Does what ``_returned`` does. It waits for a step's items without a storing thread, because there are
        only a few of those, and other tasks need them for their results."""
        if (items := _lacking_items(task)) is None:
            return await in_storing_thread(task, self._returned, task, attempt, value, mark)
        owned = take_owned(attempt)
        value = await in_storing_thread(task, self._keep_result, task, owned, value)
        await items.wait_async(task)
        return await in_storing_thread(task, _store_rest, task, owned, value, mark)

    def _keep_result(self, task: CurrentTask, owned: OwnedTasks | None, value: Any) -> Any:
        """Stores the result. Returns ``value``, with a note if the log has refused it."""
        if owned is not None and owned.is_in_doubt:
            with storing_submits():
                owned.update_notes()
            raise CommitUnknown(f"task {task.id_text}: the connection was lost in the COMMIT")
        try:
            refusal = self._handler.keep(task, value.value if type(value) is Noted else value)
        except Exception as error:
            raise not_stored(error) from error
        return _with_note(value, refusal) if refusal else value

    def _raised(
        self, task: CurrentTask, attempt: RunningAttempt, error: BaseException, ask: Callable[[], bool | None]
    ) -> Noted | None:
        """Returns None if the caller must raise the error again. Otherwise the task counts as executed."""
        owned = take_owned(attempt)
        if forked:
            return None
        if issubclass(type(error), AlreadyExecuted):
            attempt.has_raised = False
            self._checks.find_result(task, ask)
            if owned is not None:
                _store(task, owned)
            return None
        if self._may_fail_run(task, error):
            hosts[-1].results.keep_error(task, error)
        if owned is None:
            return None
        attempt.has_raised = not owned.took_effect
        with storing_submits():
            dropped = owned.fail() + owned.undone
        if (
            owned.database is not None
            and self._ends_here(task, owned, error)
            and is_committed(task, owned, ask)
        ):
            note = f"its effect is committed, but it raised after that: {one_line(error)}"
            _log.error("%s", note, exc_info=error)
            return Noted(NO_RESULT, note)
        if owned.took_effect and issubclass(type(error), Retry):
            # The task may be cancelled or expire before its next attempt. Then only this says that it took effect.
            _log.warning("its effect is committed, but it raised after that: %s", one_line(error))
            add_remark(error, "Its effect is committed")
        if dropped:
            _tell_dropped(error, named(dropped), self._handler)
        return None

    def _may_fail_run(self, task: CurrentTask, error: BaseException) -> bool:
        """Whether the task is a step, and this error may be its last one, which its workflow gets."""
        if not task.run_key or self._handler.starts_runs or _is_cut_short(error):
            return False
        return (
            task.attempt > self._handler.retries
            or ended_by(error, self._handler.errors.outcome) is Ended.INVALID
        )

    def _ends_here(self, task: CurrentTask, owned: OwnedTasks, error: BaseException) -> bool:
        """Whether the task is executed in spite of this error, if its effect is committed.

        A task that has failed counts as one without an effect, so it could expire or be cancelled. Therefore it
        is not tried again after its commit. But without ``strict``, Retry still asks for that, because programs of
        earlier releases may do the rest of their work in the next attempt."""
        if issubclass(type(error), (Interruption, asyncio.CancelledError, SecondTransaction)):
            return False
        ended = ended_by(error, self._handler.errors.outcome)
        if ended is not Ended.RAISED:
            return ended is Ended.INVALID
        is_wanted = issubclass(type(error), Retry) and not self.strict
        return (owned.took_effect and not is_wanted) or task.attempt > self._handler.retries


def _with_teardown(handler: Handler, run: Run) -> Run:
    """A framework's teardown may commit the handler's writes, so it comes before anything says that the task is
    done."""

    def plain(task: CurrentTask, arguments: Any) -> Any:
        value = run(task, arguments)
        return _torn_down(handler, task, value) if TEARDOWN in task.__dict__ else value

    async def awaiting(task: CurrentTask, arguments: Any) -> Any:
        value = await run(task, arguments)
        return _torn_down(handler, task, value) if TEARDOWN in task.__dict__ else value

    return awaiting if handler.is_async else plain


def _torn_down(handler: Handler, task: CurrentTask, value: Any) -> Any:
    """Runs the teardown. Returns a result that is kept as its text, because an object of an ORM may be unreadable
    without its session."""
    result = value.value if type(value) is Noted else value
    if result is not None and handler.keeps_result_of(task):
        with suppress(Exception, SystemExit):  # the worker notes that the result has no JSON form
            text = msgspec.Raw(handler.encode_result(result))
            value = Noted(text, value.note) if type(value) is Noted else text
    task.__dict__.pop(TEARDOWN)()
    return value


def _run_step(run: Run, task: CurrentTask, arguments: Any, may_repeat: bool) -> Any:
    """Runs a step of a workflow, and waits until what it has emitted is stored, unless it is interrupted.

    The node takes this wait for a part of the handler. So if the process dies, a step that ``may_repeat`` runs
    again, and its stream is whole. Any other step that has returned must not lose its result. It waits later, in
    ``_returned``, where the node can finish it."""
    items = attempt_of(task).items = StepItems(task, hosts[-1])
    waits = True
    is_stopped = False
    try:
        value = run(task, arguments)
        waits = may_repeat
    except Interruption:
        is_stopped = True
        raise
    finally:
        if items.close(is_stopped) and waits and not is_stopped:
            items.wait(task)
    return value


async def _run_async_step(run: Run, task: CurrentTask, arguments: Any, may_repeat: bool) -> Any:
    items = attempt_of(task).items = StepItems(task, hosts[-1])
    waits = True
    is_stopped = False
    try:
        value = await run(task, arguments)
        waits = may_repeat
    except Interruption, asyncio.CancelledError, GeneratorExit:
        is_stopped = True
        raise
    finally:
        if items.close(is_stopped) and waits and not is_stopped:
            await items.wait_async(task)
    return value


def _lacking_items(task: CurrentTask) -> StepItems | None:
    """Returns the items of a step if some or their end are not stored yet, or some were dropped."""
    items: StepItems | None = attempt_of(task).items
    return items if items is not None and (items.is_pending or items.loss) else None


def _mark_for(step: CurrentTask) -> TaskResult | None:
    """Returns a mark for a step whose end this worker will tell its run at once, before the ledger knows of it.
    Without the mark, the step could run again after a crash, when later steps have run already."""
    reports = hosts[-1].step_reports
    return None if reports is None or forked else reports.mark_for(step)


def _marked(step: CurrentTask) -> None:
    if (reports := hosts[-1].step_reports) is not None:
        reports.marked(step)


def _is_cut_short(error: BaseException) -> bool:
    return is_by_interruption(error) or issubclass(type(error), asyncio.CancelledError)


def _after_error(task: CurrentTask, error: BaseException) -> AbstractContextManager[None]:
    """What an interrupted handler has left behind may still take effect, so it keeps its deadline."""
    if _is_cut_short(error):
        return nullcontext()
    owned: OwnedTasks | None = attempt_of(task).owned
    return _Storing(task, _no_leftover, only_stores=owned is not None and owned.took_effect)


def _store_rest(task: CurrentTask, owned: OwnedTasks | None, value: Any, mark: TaskResult | None) -> Any:
    """Stores what follows a task's result and items: its submits and its mark. Returns ``value`` with all notes."""
    if (items := _lacking_items(task)) is not None and items.loss:
        value = _with_note(value, items.loss)
    if owned is not None:
        _store(task, owned)
    if mark is not None and hosts[-1].results.keep_mark(task, mark):
        _marked(task)
    if owned is None or not owned.undone:
        return value
    note = f"rollbacks dropped {named(owned.undone)} that it had submitted"
    _log.info("%s", note)
    return _with_note(value, note)


def _store(task: CurrentTask, owned: OwnedTasks) -> None:
    with storing_submits():
        if owned.earlier_fence:  # that attempt has committed the effect, and its worker may have died then
            hosts[-1].results.store_noted(task, owned.earlier_fence, with_mark=owned.is_empty)
        owned.store()


def _with_note(value: Any, note: str) -> Noted:
    return Noted(value.value, f"{value.note}; {note}") if type(value) is Noted else Noted(value, note)


def _tell_dropped(error: BaseException, tasks: str, handler: Handler) -> None:
    if issubclass(type(error), (TimeIsUp, asyncio.CancelledError)):
        _log.warning(
            "it was stopped after it had submitted %s. These start only when it has returned, so it must not wait "
            "for what they do",
            tasks,
        )
    elif not issubclass(type(error), InDoubt) and not handler.errors.is_in_doubt(error):
        # No advice on how to keep them: they may follow up on an effect that never happened.
        remark = f"dropped {tasks} that it had submitted, because they exist only if it succeeds"
        if not (
            handler.is_checked_after_errors and handler.errors.leaves_open(error)
        ):  # it may still succeed
            _log.warning("it raised, which %s", remark)
        add_remark(error, f"That {remark}")
