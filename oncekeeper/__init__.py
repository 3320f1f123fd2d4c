"""Oncekeeper: tasks that take effect exactly once.

Public are the names in ``__all__`` below, and the documented names of these modules:

- ``oncekeeper.checks``: strategies that find out whether a task took effect
- ``oncekeeper.workflows``: what the function of a workflow can call
- ``oncekeeper.tables``: our tables in your database, for SQLAlchemy and Alembic
- ``oncekeeper.tracing``: OpenTelemetry
- ``oncekeeper.django``, ``oncekeeper.django.backend``, ``oncekeeper.django.testing``: Django
- ``oncekeeper.chaos.testing``: the test kit
- ``oncekeeper.chaos.recording.file``, ``oncekeeper.chaos.invariants.check``: read and judge the history of a test
- ``oncekeeper.examples.traps``: pause a handler, so that a test can kill it there
- ``oncekeeper.cli.program``: run the command line from Python

All other modules and folders are private, and may change in any release. The first line of each module in this
folder says which kind it is. Some private names are easy to confuse:

- ``handle`` is what a submit returns, and ``handlers`` are the users' functions.
- A submit goes through ``submitter`` (arguments), ``submits`` (ids and options) and ``storing`` (the way to the
log).
- ``runs`` is the engine behind ``workflows``.
- ``errors`` are raised by us, ``retries`` are raised by handlers, and ``raised`` decides what a handler's error
means.

A public name is imported when the program first uses it. Otherwise ``import oncekeeper`` would import every module,
and programs that need only a few names would start more slowly. The imports below are for type checkers and
editors; at run time Python uses ``__all__`` and ``_MODULES``.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from oncekeeper import checks
    from oncekeeper.app import App, Task
    from oncekeeper.check_strategy import CheckStrategy, Found
    from oncekeeper.client import Client
    from oncekeeper.context import CurrentTask, CurrentWorker, current_task, current_worker
    from oncekeeper.endpoint import Endpoint, EndpointError
    from oncekeeper.errors import (
        AlreadyExecuted,
        ApplicationError,
        ClusterUnreachable,
        CommitUnknown,
        InDoubt,
        InvalidHandler,
        InvalidSchedule,
        InvalidTask,
        KeyConflict,
        LogUnusable,
        NoCluster,
        OncekeeperError,
        Refused,
        ResultLost,
        ResultTimeout,
        RunCancelled,
        SecondTransaction,
        StepFailed,
        SubmitFailed,
        TaskCancelled,
        TaskFailed,
        TimeIsUp,
        UnencodableResult,
        UnknownSubmit,
        UnknownTask,
    )
    from oncekeeper.foreign import ForeignError
    from oncekeeper.handle import Handle, Handles
    from oncekeeper.java import JavaClass, JavaError, java_error
    from oncekeeper.letters import Letter
    from oncekeeper.loading import load_app
    from oncekeeper.native import NativeLibrary
    from oncekeeper.retries import GiveUp, Retry
    from oncekeeper.schedules import every
    from oncekeeper.task_info import AttemptInfo, TaskInfo

__all__ = [
    "AlreadyExecuted",
    "App",
    "ApplicationError",
    "AttemptInfo",
    "CheckStrategy",
    "Client",
    "ClusterUnreachable",
    "CommitUnknown",
    "CurrentTask",
    "CurrentWorker",
    "Endpoint",
    "EndpointError",
    "ForeignError",
    "Found",
    "GiveUp",
    "Handle",
    "Handles",
    "InDoubt",
    "InvalidHandler",
    "InvalidSchedule",
    "InvalidTask",
    "JavaClass",
    "JavaError",
    "KeyConflict",
    "Letter",
    "LogUnusable",
    "NativeLibrary",
    "NoCluster",
    "OncekeeperError",
    "Refused",
    "ResultLost",
    "ResultTimeout",
    "Retry",
    "RunCancelled",
    "SecondTransaction",
    "StepFailed",
    "SubmitFailed",
    "Task",
    "TaskCancelled",
    "TaskFailed",
    "TaskInfo",
    "TimeIsUp",
    "UnencodableResult",
    "UnknownSubmit",
    "UnknownTask",
    "checks",
    "current_task",
    "current_worker",
    "every",
    "java_error",
    "load_app",
]

# The modules that define the public names. A name is searched in them from left to right, so the modules that are
# quick to import come first.
_MODULES = (
    "errors",
    "context",
    "schedules",
    "retries",
    "letters",
    "task_info",
    "check_strategy",
    "handle",
    "client",
    "handlers",
    "checks",
    "app",
    "loading",
    "endpoint",
    "foreign",
    "native",
    "java",
)

if not TYPE_CHECKING:  # a type checker that saw __getattr__ would accept any name

    def __getattr__(name: str) -> object:
        if name in _MODULES:  # so that oncekeeper.errors works without an import of its own
            return import_module(f"{__name__}.{name}")
        if name in __all__:
            for each in _MODULES:
                found = vars(import_module(f"{__name__}.{each}")).get(name)
                if found is not None:
                    globals()[name] = found
                    return found
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
