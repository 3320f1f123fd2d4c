# A private module that defines public names. Programs import those from `oncekeeper`.
"""The errors that Oncekeeper raises in users' programs.

``except OncekeeperError`` catches all of them. A message names the wrong field and its rule, or the file and what
to do.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pathlib import Path


class OncekeeperError(Exception):
    """The root of all errors of this package."""

    def __reduce__(self) -> tuple[object, ...]:
        """Makes errors picklable, because they pass between processes. ``Exception.__reduce__`` would have
        ``__init__`` called with the text alone. For errors with more arguments that fails, and a
        ``multiprocessing.Pool`` then waits for ever."""
        return type(self).__new__, (type(self), *self.args), self.__dict__


class InvalidTask(OncekeeperError, ValueError):
    """The task was refused: its ``field`` breaks the ``rule``."""

    def __init__(self, field: str, rule: str, where: str = "") -> None:
        self.field = field
        self.rule = rule
        self.where = where
        super().__init__(f"{where}: {field}: {rule}" if where else f"{field}: {rule}")


class InvalidSchedule(OncekeeperError, ValueError):
    """The schedule was refused: its ``field`` breaks the ``rule``."""

    def __init__(self, field: str, rule: str) -> None:
        self.field = field
        self.rule = rule
        super().__init__(f"{field}: {rule}")


class InvalidHandler(OncekeeperError, TypeError):
    """The function cannot be a handler as it was declared."""


class ApplicationError(OncekeeperError):
    """The application cannot be loaded, or one of its handlers is not complete."""


class UnencodableResult(OncekeeperError, TypeError):
    """A handler returned a value that has no JSON form, or is too large. A task still counts as executed."""


class LogUnusable(OncekeeperError):
    """The task log cannot be opened: it is missing, belongs to another cluster, has a newer format, or is
    damaged."""


class NoCluster(OncekeeperError):
    """No cluster was named, or there is none at the named place."""

    missing: Path | None = None
    """The data directory that was looked for, if the error is that it has no cluster yet."""
    written = ""
    """How the argument or variable has named that directory."""


class ClusterUnreachable(OncekeeperError):
    """No node of the cluster answers. If ``maybe`` is true, a node may still have carried out the request."""

    maybe = False
    _is_told_by_node = False
    """Whether a node runs, and has said that it cannot serve the request now, as while its log is away."""


class NoContainer(ClusterUnreachable):
    """The database of a cluster without disks answers, but none of its containers does."""


class KeyConflict(OncekeeperError):
    """A task with the same idempotency key, but other arguments, was submitted before.

    Nothing of this call was stored, except the tasks in ``submitted`` (only with ``submit_many``).
    """

    def __init__(self, text: str, standing: Mapping[str, bytes] | None = None) -> None:
        """``standing``: the body of the task that was submitted first, by key. Only for tasks of the same handler,
        and only if the log can tell."""
        super().__init__(text)
        self.standing = standing or {}
        self.submitted: object = None


class SubmitFailed(OncekeeperError):
    """Nothing of this call was stored, except the tasks in ``submitted`` (only with ``submit_many``)."""

    submitted: object = None


class UnknownSubmit(OncekeeperError):
    """The tasks may or may not have been stored. Submitting them again under the same ``ids`` is safe: each runs
    once."""

    def __init__(self, text: str, ids: object = None) -> None:
        super().__init__(text)
        self.ids = ids
        self.submitted: object = None


class Refused(OncekeeperError):
    """A node refused the request. ``status`` is the HTTP status, ``field`` the part of the request that is wrong,
    ``answer`` all that the node said. ``answer.get("unknown")`` is True if the request was first sent to another
    node, which did not answer. That node may have carried it out, which could be the reason for the refusal."""

    def __init__(
        self, text: str, status: int = 0, field: str | None = None, answer: Mapping[str, Any] | None = None
    ) -> None:
        super().__init__(text)
        self.status = status
        self.field = field
        self.answer = answer or {}


class UnknownTask(Refused):
    """The cluster knows no task with this id."""


class ResultTimeout(OncekeeperError, TimeoutError):
    """The task has not ended within the given time. It continues; `oncekeeper why ID` tells the reason."""


class TaskFailed(OncekeeperError):
    """The task ended without a result: ``state`` is "dead" or "cancelled"."""

    def __init__(self, text: str, state: str = "dead") -> None:
        super().__init__(text)
        self.state = state


class TaskCancelled(TaskFailed):
    """The task was cancelled. The text says whether it had been claimed before, so that it may have run."""

    def __init__(self, text: str) -> None:
        super().__init__(text, "cancelled")


class StepFailed(TaskFailed):
    """Raised in a workflow: a step has failed for good, or a child run has failed. ``step`` is its name, ``error``
    its last error as a line, and ``error_class`` the full path of that error's class."""

    def __init__(self, step: str, error: str, error_class: str = "") -> None:
        super().__init__(f"step {step} has failed: {error}")
        self.step = step
        self.error = error
        self.error_class = error_class

    def was(self, kind: type[BaseException]) -> bool:
        """Returns whether the step has raised an error of exactly this class."""
        return self.error_class == f"{kind.__module__}.{kind.__qualname__}"


class StepCancelled(StepFailed, TaskCancelled):
    """Raised in a workflow: a step has expired, or somebody has cancelled it, but not its run."""

    def __init__(self, step: str) -> None:
        TaskCancelled.__init__(self, f"step {step} was cancelled")
        self.step = step
        self.error = "it was cancelled"
        self.error_class = ""


class RunCancelled(TaskCancelled):
    """The run of a workflow was cancelled. Its function gets this error at its next step or wait."""


class Interruption(BaseException):
    """Ends a handler from outside, at any line. Code that guards a task's outcome against errors lets it pass."""


class TimeIsUp(Interruption):
    """Raised in the middle of a handler on a thread, when its time limit is over, or when somebody stops the task.

    It is not an Exception, so that ``except Exception`` does not catch it. If the handler does not catch it, the
    task is in doubt. If the handler catches it and returns, the task is done. If the handler catches it and raises
    another error by ``raise ... from``, the task has failed. Any other error that it causes leaves the task in
    doubt.
    """


class ResultLost(OncekeeperError):
    """The task took effect, once, but what its handler returned is not known.

    Its worker or node died before it reported the result, and the task was then counted as executed;
    or the history that held the result is gone; or the result could not be stored, because it has no JSON form or
    is too large.
    """

    _is_for_good = False
    """Whether asking again cannot help. A task that fails by such an error is not tried again."""


class AlreadyExecuted(OncekeeperError):
    """The task took effect in an earlier attempt, as ``checks.sql`` has recorded. This attempt's transaction was
    rolled back, and the task counts as executed."""


class SecondTransaction(OncekeeperError):
    """A handler with ``checks.sql`` tried to commit a second transaction. The check records one commit for
    each task, so it could not tell whether both were committed. Also raised for other writes that cannot get the
    task's mark."""


class InDoubt(OncekeeperError):
    """For handlers to raise: nobody knows whether the task took effect, so ``on_doubt`` decides.

    Raise it if another service got a request and did not answer. With ``strict=True``, every error that the
    handler does not expect means the same."""


class CommitUnknown(InDoubt):
    """A handler with ``checks.sql`` lost its connection during the COMMIT. The task may have taken effect or not,
    so the cluster asks the check."""
