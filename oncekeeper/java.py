# A private module that defines public names. Programs import those from `oncekeeper`.
"""Handlers in Java, run by a JVM in each worker process. ``Handler.java`` defines the interface of such a class.

JPype (the extra ``oncekeeper[java]``) starts the JVM and calls it. A process can have only one JVM, so it gets the
class paths and options of all classes that the application declares.
"""

from __future__ import annotations

import functools
import os
import shutil
import threading
from collections.abc import Callable, Sequence
from glob import glob
from pathlib import Path
from typing import Any, ClassVar

from oncekeeper.context import CurrentTask, attempt_of
from oncekeeper.errors import ApplicationError, InDoubt, TimeIsUp
from oncekeeper.foreign import Embedded, ForeignError, result_of
from oncekeeper.host.libraries import require
from oncekeeper.retries import GiveUp
from oncekeeper.text.cutting import cut

INTERFACE = "oncekeeper.Handler"
OPTIONS = ("-Xmx512m", "-XX:+UseSerialGC")
"""The heap must fit into the gigabyte that a worker process may use (the setting ``memory_bytes_max``)."""
TRACE_CHARS_MAX = 3000


class JavaError(ForeignError):
    """A Java handler threw an exception. This error's class has the same name as the Java exception's class."""


@functools.cache
def java_error(name: str) -> type[JavaError]:
    """Returns the Python class for a Java exception, for use in ``retry_on`` and ``give_up_on``."""
    return type(name, (JavaError,), {})


@functools.cache
def _error_of(names: tuple[str, ...]) -> type[JavaError]:
    """``names``: the names of the exception's class and of all its superclasses."""
    return type(names[0], tuple(map(java_error, names)), {})


def _jvm_on_path() -> str | None:
    """Returns the library of the ``java`` on PATH, unless JAVA_HOME names one. None leaves the choice to JPype,
    which ignores PATH, and so may take an older Java than the one that has compiled the handler."""
    if os.environ.get("JAVA_HOME") or (program := shutil.which("java")) is None:
        return None
    library = Path(program).resolve().parent.parent / "lib" / "server" / "libjvm.so"
    return str(library) if library.exists() else None


class _Thread:
    """The thread that makes this object, as Java sees it."""

    def __init__(self) -> None:
        import jpype

        self.id = threading.get_ident()
        self._class = jpype.JClass("java.lang.Thread")
        self._thread = self._class.currentThread()
        # A thread that Java did not start has no context class loader. Libraries need one to find their classes.
        self._thread.setContextClassLoader(jpype.JClass("java.lang.ClassLoader").getSystemClassLoader())
        self.is_stopped = False

    def stop(self) -> None:
        """Called by other threads."""
        self.is_stopped = True
        self._thread.interrupt()

    def forget_stop(self) -> None:
        """Call it before the next task, which must not be interrupted."""
        self.is_stopped = False
        self._class.interrupted()


class _Threads(threading.local):
    """Holds one _Thread for each thread."""

    def __init__(self) -> None:
        self.mine = _Thread()


class JavaClass(Embedded):
    """A Java class that runs tasks, by its full name. It implements the interface in ``Handler.java``.

    ``path``: jars and folders with classes, relative to the folder in which the application starts; "lib/*" stands
    for all jars in there. ``options``: the options of the JVM, which replace the default ones."""

    _all: ClassVar[list[JavaClass]] = []

    def __init__(
        self,
        name: str,
        path: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
        *,
        options: Sequence[str] | None = None,
    ) -> None:
        self.name = name
        paths = [path] if isinstance(path, (str, os.PathLike)) else path
        self.path = [os.fspath(each) for each in paths]
        self._options = options
        self._object: Any = None
        self._task: Any = None
        self._all.append(self)

    def __repr__(self) -> str:
        return f"JavaClass({self.name!r})"

    def load(self) -> None:
        try:
            require("jpype1")
            import jpype
        except ImportError as error:
            raise ApplicationError(
                f"{self!r} needs JPype: install Oncekeeper with its extra 'java' ({error})"
            ) from None
        for path in self.path:
            if not glob(path):
                raise ApplicationError(f"{self!r}: there is no {os.path.abspath(path)}")
        if not jpype.isJVMStarted():
            self._start_jvm()
        try:
            interface = jpype.JClass(INTERFACE)
            mine = jpype.JClass(self.name)
        except TypeError as error:
            raise ApplicationError(f"{self!r}: {error} in {', '.join(self.path)}") from None
        except jpype.JClass("java.lang.UnsupportedClassVersionError") as error:
            raise ApplicationError(f"{self!r}: {error}. Name a newer Java in JAVA_HOME") from None
        if not issubclass(mine, interface):
            raise ApplicationError(f"{self!r} does not implement {INTERFACE}")
        try:
            self._object = mine()
        except (TypeError, jpype.JException) as error:
            raise ApplicationError(f"{self!r}: its constructor without parameters failed: {error}") from None
        self._threads = _Threads()
        self._task = jpype.JClass(f"{INTERFACE}$Task")

    def _start_jvm(self) -> None:
        import jpype

        paths = dict.fromkeys(path for each in self._all for path in each.path)
        # Use the default options only if the application gives none: of two heap sizes, Java takes the last.
        given = [each._options for each in self._all if each._options is not None] or [OPTIONS]
        options = dict.fromkeys(option for some in given for option in some)
        try:
            # The JVM must leave signals alone (-Xrs): a worker that the terminal interrupts finishes its tasks.
            jpype.startJVM("-Xrs", *options, jvmpath=_jvm_on_path(), classpath=list(paths), interrupt=False)
        except (jpype.JVMNotFoundException, RuntimeError, OSError) as error:
            raise ApplicationError(f"{self!r}: no JVM can be started: {error}") from None

    def run(self, task: CurrentTask, arguments: bytes) -> Any:
        if self._object is None:
            self.load()
        result = self._call(task, self._object.handle, *_values(task, arguments))
        # A Java string may contain half of a surrogate pair. The task still counts as done.
        return None if result is None else result_of(_text(lambda: result).encode())

    def check(self, task: CurrentTask, arguments: bytes) -> bool | None:
        if self._object is None:
            self.load()
        answer = self._call(task, self._object.check, self._task(*_values(task, arguments)))
        return None if answer is None else bool(answer)

    def _call(self, task: CurrentTask, method: Callable[..., Any], *given: object) -> Any:
        thread = self._threads.mine
        if thread.is_stopped:
            thread.forget_stop()
        # While the thread is in here, a task is stopped by an interrupt in Java. TimeIsUp would hide what the
        # handler returns.
        stoppers = {} if (host := attempt_of(task).host) is None else host.stoppers
        stoppers[thread.id] = thread.stop
        try:
            return method(*given)
        except Exception as error:  # noqa: BLE001 - whatever a Java handler throws
            raise self._raised(error, thread.is_stopped) from None
        finally:
            del stoppers[thread.id]

    @staticmethod
    def _raised(error: Exception, is_stopped: bool) -> BaseException:
        """Returns the Python error to raise for an exception from Java."""
        import jpype

        if not isinstance(error, jpype.JException):
            return error
        names = tuple(each.__name__ for each in type(error).__mro__)
        names = names[: names.index("java.lang.Throwable") + 1]
        # An error in reading the exception's text must not change the outcome of the task.
        text = _text(error.getMessage)
        if is_stopped:
            return TimeIsUp(f"{names[0]}: {text}")
        kinds = {f"{INTERFACE}.Refused": GiveUp, f"{INTERFACE}.InDoubt": InDoubt}
        found = next((kinds[name] for name in names if name in kinds), None) or _error_of(names)
        raised = found(text)
        raised.add_note(cut(_text(error.stacktrace), TRACE_CHARS_MAX))
        return raised


def _values(task: CurrentTask, arguments: bytes) -> tuple[object, ...]:
    """Returns what the constructor of the Java class Task takes."""
    return task.id_text, task.handler, arguments.decode(), task.fence, task.attempt, task.ttr_ms


def _text(get: Callable[[], object]) -> str:
    """Returns a text from Java; "?" if reading it fails."""
    try:
        value = get()
        return "" if value is None else str(value)
    except Exception:  # noqa: BLE001 - half a character, or an exception whose own method throws
        return "?"
