"""The client's methods that ask nodes about tasks, and that cancel, retry or reschedule tasks."""

from __future__ import annotations

import logging
import time
from collections.abc import Generator, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from oncekeeper.context import attempt_of, running_task
from oncekeeper.dedup.ids import TaskId, id_text, parse_id
from oncekeeper.errors import (
    ClusterUnreachable,
    InDoubt,
    InvalidTask,
    NoContainer,
    Refused,
    ResultLost,
    ResultTimeout,
    TaskCancelled,
    TaskFailed,
)
from oncekeeper.handle import Handle
from oncekeeper.host import fork_safety
from oncekeeper.message.envelope import time_text
from oncekeeper.message.times import Delay, check_chosen, time_chosen
from oncekeeper.submits.owner_here import owned_here
from oncekeeper.text.words import in_state

if TYPE_CHECKING:
    from concurrent.futures import ThreadPoolExecutor

    from oncekeeper.connection.discovery import Cluster

_WAIT_S = 20.0  # how long a node may wait for the result before it answers
_FIRST_WAIT_S = 1.0  # the first waits are shorter, so that the caller soon learns of a task in doubt
_HANDLER_WAIT_S = 2.0  # the same for a handler, which must learn soon that the cluster stops
# How long ``result`` tries to reach a cluster that does not answer, as during an election.
_UNREACHABLE_S = 10.0
_PAUSE_S = 0.1
_QUIET_S = 10.0  # a handler may wait this long for another task without a warning
_ASKING_THREADS = 8  # shared by all calls of ``result_async``
_RESCHEDULE_S = 20.0  # the cluster may first have to wait until the lease of a silent node is over
_STOP_S = 10.0  # a node waits for the end of the task, and may have to ask another node

_log = logging.getLogger("oncekeeper.client")


class TaskQueries:
    """A base class of ``Client``. The client implements ``request``."""

    _timeout_s: float
    _outwaits_nodes = False
    """Whether a wait for a result goes on while no node runs. Containers may all be replaced, or gone for hours."""
    _asking: ThreadPoolExecutor | None
    if TYPE_CHECKING:
        cluster: Cluster

    def request(
        self,
        method: str,
        path: str,
        *,
        json: object = None,
        params: Mapping[str, Any] | None = None,
        timeout_s: float | None = None,
    ) -> dict[str, Any]:
        raise NotImplementedError

    def handle(self, task_id: TaskId | str) -> Handle[Any]:
        """Returns the handle of a task that another program submitted, by its ``id`` (a text) or ``task_id``."""
        return Handle(self, parse_id(task_id) if isinstance(task_id, str) else task_id)

    def task(self, task_id: TaskId) -> dict[str, Any]:
        """Returns what the cluster knows of a task, at least its ``state``. Raises UnknownTask if there is none."""
        return self.request("GET", f"/v1/tasks/{_existing(task_id)}")

    def _task_unsearched(self, task_id: TaskId) -> dict[str, Any]:
        """Does ``task``, but never reads through the log. So a task that has not started may be unknown."""
        try:
            return self.request("GET", f"/v1/tasks/{_existing(task_id)}", params={"search": 0})
        except Refused as error:
            if error.status != 400:
                raise
        return self.task(task_id)  # nodes up to release 0.3.0 refuse the parameter

    def _task_with_message(self, task_id: TaskId) -> dict[str, Any] | None:
        """Does ``task``, and lets the node search for the message of a task that has ended. Returns None if the
        node cannot do that, as those up to release 0.3.0."""
        try:
            return self.request("GET", f"/v1/tasks/{_existing(task_id)}", params={"ended": 1})
        except Refused as error:
            if error.status != 400:
                raise
            return None

    def tasks(self, state: str = "", **filters: str) -> Iterator[dict[str, Any]]:
        """Yields the tasks in this state, such as "dead". Each has an ``id``, ``handler``, ``state`` and ``error``.

        ``filters``: ``text``, ``key``, ``queue``, ``handler``, ``error``, ``cause``, ``since`` and ``until``
        (ISO 8601), as for the command `oncekeeper task list`. The program needs a token that may see tasks.

        Raises ClusterUnreachable after the last task if a node did not answer, because it may know more of them.
        """
        silent: dict[str, str] = {}
        after: str | None = ""
        while after is not None:
            page = self.request("GET", "/v1/tasks", params={"state": state, **filters, "after": after})
            yield from page["tasks"]
            silent |= dict.fromkeys(page["unreachable"], "did not answer")
            silent |= {name: f"failed ({why})" for name, why in page.get("faults", {}).items()}
            after = page["next"]
        if silent:
            names = ", ".join(f"{name} {how}" for name, how in sorted(silent.items()))
            raise ClusterUnreachable(f"{names}, and may know more of these tasks")

    def why(self, task_id: TaskId) -> dict[str, Any]:
        """Returns the same as the method ``task``, plus ``story``: the sentences of `oncekeeper why --verbose`."""
        return self.request("GET", f"/v1/tasks/{_existing(task_id)}/why")

    def cancel(self, task_id: TaskId, running: bool = False) -> str:
        """Does ``Handle.cancel`` for the task with this id, and returns its state."""
        answer = self.request(
            "POST",
            f"/v1/tasks/{_existing(task_id)}/cancel",
            json={"running": True} if running else None,
            timeout_s=self._timeout_s + _STOP_S if running else None,
        )
        return str(answer.get("state", "cancelled"))

    def wall_ms(self) -> int:
        """Returns the time in milliseconds of the epoch. Delays are added to it."""
        return time.time_ns() // 1_000_000

    def reschedule(
        self, task_id: TaskId, *, delay: Delay | None = None, due: datetime | str | None = None
    ) -> datetime:
        """Moves a delayed task to another time, and returns that time.

        Raises Refused if the task has started, is about to start, or was not delayed. Calling this again is safe.
        """
        check_chosen(delay, due, None)
        due_ms = time_chosen(delay, due, self.wall_ms())
        if not due_ms:
            raise InvalidTask("due", "give delay or due: when the task shall run")
        self._reschedule(task_id, due_ms)
        return datetime.fromtimestamp(due_ms / 1000, UTC)

    def _reschedule(self, task_id: TaskId, due_ms: int) -> None:
        path = f"/v1/tasks/{_existing(task_id)}/reschedule"
        self.request("POST", path, json={"due": time_text(due_ms)}, timeout_s=self._timeout_s + _RESCHEDULE_S)

    def retry(self, task_id: TaskId) -> str:
        """Does ``Handle.retry`` for the task with this id, and returns its state."""
        return str(self.request("POST", f"/v1/tasks/{_existing(task_id)}/retry").get("state", "waiting"))

    def close_letter(self, task_id: TaskId, reason: str = "") -> str:
        """Does ``Handle.close`` for the task with this id, and returns its state."""
        return str(
            self.request("POST", f"/v1/tasks/{_existing(task_id)}/close", json={"reason": reason})["state"]
        )

    def result(self, task_id: TaskId, timeout_s: float | None = None) -> Any:
        """Waits until the task has ended, and returns its result as plain JSON values.

        Raises ResultLost if the task took effect but no node has its result: because it was in doubt and then
        counted as executed, or because the node that ran the task is gone.
        """
        holds_up = self._holds_up_a_stop(timeout_s)
        hold_s = _HANDLER_WAIT_S if holds_up else _WAIT_S
        steps = self._waiting(task_id, timeout_s, hold_s, _endless_waiter(timeout_s), holds_up)
        while not (ended := _step(steps))[0]:
            time.sleep(_PAUSE_S)
        return ended[1]

    def _holds_up_a_stop(self, timeout_s: float | None) -> bool:
        """Whether a handler on a node of this cluster is about to wait for as long as it may run. Its node does not
        stop before that. A remote worker, in contrast, goes on when the nodes are back."""
        if (task := running_task()) is None or (host := attempt_of(task).host) is None:
            return False
        is_endless = timeout_s is None or 0 < task.ttr_ms <= timeout_s * 1000
        return is_endless and self.cluster.own is None and host.results.is_home(self)

    def _waiting(
        self, task_id: TaskId, timeout_s: float | None, hold_s: float, handler: str, holds_up: bool
    ) -> Generator[None, None, Any]:
        """Asks nodes for the result until there is one, and returns it. Yields when the caller has to pause.

        ``hold_s``: how long a node may wait for the result before it answers. ``handler``: the name of the calling
        handler if it waits without a timeout, else "". Such a wait logs a warning after a while.
        ``holds_up``: as ``_holds_up_a_stop`` returns it.
        """
        text = _existing(task_id)
        now = time.monotonic()
        deadline = float("inf") if timeout_s is None else now + timeout_s
        silent_until = now + _UNREACHABLE_S
        state = "unknown"
        warn_at = quiet_until = now + _QUIET_S
        recorded_until = deadline
        doubt = ""  # why the task waits for a person
        while True:
            asked = time.monotonic()
            wait_s = max(0.0, min(hold_s, deadline - asked, _FIRST_WAIT_S + asked - now))
            try:
                answer = self.request(
                    "GET",
                    f"/v1/tasks/{text}/result",
                    params={"wait_ms": int(wait_s * 1000)},
                    timeout_s=wait_s + self._timeout_s,
                )
            except ClusterUnreachable as error:
                if isinstance(error, NoContainer) or (self._outwaits_nodes and error.maybe):
                    silent_until = float("inf")
                may_pass = error._is_told_by_node and timeout_s is not None
                if time.monotonic() >= (deadline if may_pass else min(deadline, silent_until)):
                    raise
                if silent_until == float("inf") and time.monotonic() >= warn_at:
                    _log.warning("still waiting for task %s: %s", text, error)
                    warn_at = float("inf")
                yield  # the cluster may be electing a leader, or a node is restarting
                continue
            warn_at = silent_until = time.monotonic() + _UNREACHABLE_S
            if self._outwaits_nodes:
                silent_until = float("inf")
            state = str(answer["state"])
            if state == "executed":
                recorded_until = min(recorded_until, time.monotonic() + _UNREACHABLE_S)
            if state == "executed" and (not answer.get("unreachable") or asked >= recorded_until):
                if answer.get("known", True):
                    return answer.get("result")
                note = str(answer.get("note") or "no node remembers it")
                raise ResultLost(f"task {text} took effect; its result is lost: {note}")
            if state == "cancelled":
                how = str(answer.get("error") or "it was cancelled").removeprefix("it ")
                raise TaskCancelled(f"task {text} {how}")
            if state == "dead":
                reason = answer.get("error") or "no reason was recorded"
                raise TaskFailed(f"task {text} is a dead letter: {reason}")
            if holds_up and answer.get("unserved"):
                # Any other error would say that the handler had no effect, and only the handler knows that.
                raise InDoubt(f"it waited for task {text}, which cannot start because the cluster stops")
            if not answer.get("held"):
                doubt = ""
            elif not doubt:
                doubt = self._doubt_of(task_id)
                _log.warning(
                    "task %s is in doubt: %s. It waits for a person, and so does result(): oncekeeper why %s",
                    text,
                    doubt,
                    text,
                )
            if state != "executed" and handler and time.monotonic() >= quiet_until:
                _log.warning(
                    "%s waits for task %s, which is %s. If all workers did so, none would be left for that task. "
                    "Submit what comes next with after=..., or give a timeout",
                    handler,
                    text,
                    state,
                )
                handler = ""
            if state != "executed" and time.monotonic() >= deadline:
                how = f"{in_state(state)} after {timeout_s:g} seconds{doubt and f' ({doubt})'}"
                raise ResultTimeout(f"task {text} is {how}; to see why: oncekeeper why {text}")
            if time.monotonic() - asked < wait_s / 2 or state == "executed" or not hold_s:
                # Pause, because the node answered at once, or because the node that has the result is restarting.
                yield

    def _doubt_of(self, task_id: TaskId) -> str:
        """Returns why a task is in doubt, as far as this program may read that."""
        task: dict[str, Any] = {}
        with suppress(ClusterUnreachable):  # the wait goes on without the reason
            task = self.task(task_id)
        return str(task.get("doubt") or task.get("error") or "it may or may not have taken effect").rstrip(
            "."
        )

    async def result_async(self, task_id: TaskId, timeout_s: float | None = None) -> Any:
        """Like ``result``, without blocking the event loop."""
        import asyncio  # not at the top: programs without an event loop would wait for its import

        # Requests run in threads of our own. The event loop has only a few, which submits and the program's DNS
        # look-ups also need; they would queue behind hundreds of waits. Between two requests a wait holds no
        # thread.
        holds_up = self._holds_up_a_stop(timeout_s)
        steps = self._waiting(task_id, timeout_s, 0.0, _endless_waiter(timeout_s), holds_up)
        pause_s = _PAUSE_S / 10
        loop = asyncio.get_running_loop()
        while not (ended := await loop.run_in_executor(self._asking_threads(), _step, steps))[0]:
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 1.5, _PAUSE_S * 5)
        return ended[1]

    def _asking_threads(self) -> ThreadPoolExecutor:
        fork_safety.check()
        # The pool has no lock, because the event loop must not wait. If two pools are made at once, both work.
        threads = self._asking
        if threads is None:
            with fork_safety.importing():
                from concurrent.futures import ThreadPoolExecutor

            threads = self._asking = ThreadPoolExecutor(_ASKING_THREADS, "oncekeeper-results")
        return threads


def _existing(task_id: TaskId) -> str:
    """Returns the id as a text. If the calling handler has submitted the task, stores the task first."""
    if (owned := owned_here()) is not None:
        owned.make_exist(task_id)
    return id_text(task_id)


def _endless_waiter(timeout_s: float | None) -> str:
    """Returns the handler that is running here, if it is about to wait without a timeout; else ""."""
    task = running_task() if timeout_s is None else None
    return "" if task is None else task.handler


def _step(steps: Generator[None, None, Any]) -> tuple[bool, Any]:
    """Runs the generator up to its next yield. Returns whether it has ended, and what it returned."""
    try:
        next(steps)
    except StopIteration as end:
        return True, end.value
    return False, None
