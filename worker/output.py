"""Sends what handlers print and log to the node, and marks each line with the task that it belongs to.

A worker writes to a pipe that the node reads line by line. A line may begin with a header: a ``PrintedLine`` as
JSON between two control characters. Output that does not go through Python's ``sys.stdout`` or
``sys.stderr`` has no header.
"""

from __future__ import annotations

import io
import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from oncekeeper import context
from oncekeeper.text.cutting import cut_bytes, cut_start

if TYPE_CHECKING:
    from oncekeeper.app import App

# Around the header.
START = "\x1e"
END = "\x1f"
TEXT_BYTES_MAX = 4000
TRACE_BYTES_MAX = 6000
_LIBRARIES = ("/site-packages/", "/dist-packages/")
_Stored = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]  # the history cannot store a larger number


class PrintedLine(msgspec.Struct, frozen=True, omit_defaults=True):
    text: str = ""
    task: str = ""  # text form of the id; "" if no task is known, and then there is no handler
    handler: str = ""
    attempt: _Stored = 0
    logger: str = ""  # "": it was printed
    level: int = logging.INFO
    exception: str = ""
    """The traceback of a log record that has one."""
    fence: _Stored = 0


def read_line(text: str) -> PrintedLine:
    """Decodes a line that the node has read from the pipe."""
    header, end, printed = text.removeprefix(START).partition(END)
    if end and text.startswith(START):
        try:
            line = msgspec.json.decode(header, type=PrintedLine)
        except msgspec.MsgspecError:
            # The header was cut off, or a handler has printed such characters itself.
            return PrintedLine(text)
        return msgspec.structs.replace(line, text=line.text + printed)
    return PrintedLine(text)


def _header(text: str = "", logger: str = "", level: int = logging.INFO, exception: str = "") -> str:
    task = context.running_task()
    about = ("", "", 0) if task is None else (task.id_text, task.handler, task.attempt)
    line = PrintedLine(text, *about, logger, level, exception, task.fence if task is not None else 0)
    return f"{START}{msgspec.json.encode(line).decode()}{END}"


class TaggedOutput(io.TextIOWrapper):
    """Standard output and error: each line that a task prints has a header."""

    _at_line_start = True
    """Whether the last text ended with a line break."""

    def write(self, text: str) -> int:
        if not text:
            return 0
        marked = text
        if context.running_task() is not None:
            header = _header()
            marked = text[:-1].replace("\n", "\n" + header) + text[-1]
            if self._at_line_start:
                marked = header + marked
        self._at_line_start = text.endswith("\n")
        super().write(marked)
        return len(text)

    def write_record(self, header: str) -> None:
        super().write(f"{header}\n" if self._at_line_start else f"\n{header}\n")
        self._at_line_start = True


class ToNode(logging.Handler):
    """Sends log records to the node, each as one line, also if its text has several.

    From libraries it sends only warnings and errors, because HTTP clients log each request at INFO, with the
    secrets in its URL. The files and folders in ``own`` do not count as libraries, wherever they are installed. It
    skips the records of a logger to which the application or a library has given a log handler.
    """

    def __init__(self, output: TaggedOutput, own: tuple[str, ...]) -> None:
        super().__init__()
        self._own = own
        self._output = output
        self._formatter = logging.Formatter()

    def emit(self, record: logging.LogRecord) -> None:
        is_library = any(folder in record.pathname for folder in _LIBRARIES)
        if record.levelno < logging.WARNING and is_library and not record.pathname.startswith(self._own):
            return
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None and logger.parent is not None:
            if _has_handlers(logger):
                return
            logger = logger.parent
        try:
            trace = self._formatter.formatException(record.exc_info) if record.exc_info else ""
            text = _bounded(record.getMessage(), TEXT_BYTES_MAX)
            # Leave room for the ellipsis that marks the cut: it is one character, but three bytes.
            trace = _bounded(cut_start(trace, TRACE_BYTES_MAX - 2), TRACE_BYTES_MAX)
            self._output.write_record(_header(text, record.name, record.levelno, trace))
        except Exception:  # noqa: BLE001 - like all logging handlers, it prints the error and goes on
            self.handleError(record)


def _bounded(text: str, bytes_max: int) -> str:
    return cut_bytes(text.encode("utf-8", "backslashreplace"), bytes_max)


def redirect_output() -> TaggedOutput:
    """Replaces ``sys.stdout`` and ``sys.stderr``, and returns the new ``sys.stderr``.

    Call it before the application is loaded, because the application's logging may keep a reference to
    ``sys.stderr``.
    """
    for name, fd in (("stdout", 1), ("stderr", 2)):
        raw = io.FileIO(fd, "w", closefd=False)
        output = TaggedOutput(
            io.BufferedWriter(raw, 8192),
            "utf-8",
            "backslashreplace",
            line_buffering=True,
            write_through=False,
        )
        setattr(sys, name, output)
    return output


@contextmanager
def logging_to_node(output: TaggedOutput) -> Iterator[Callable[[tuple[str, ...]], None]]:
    """The context in which a worker starts. Yields a function to call with ``own_folders`` when the application has
    been loaded. From then on log records go to the node, unless the application has given the root logger a log
    handler. Log handlers of other loggers do not count: Django sets up one, and so does SQLAlchemy with
    ``echo=True``.

    ``logging.basicConfig`` does nothing if the root logger has a log handler. So if the application calls it later
    in this context, ours is removed first.
    """
    root = logging.getLogger()
    basic_config = logging.basicConfig
    ours: list[tuple[ToNode, int]] = []  # with the root logger's level before

    def when_loaded(own: tuple[str, ...]) -> None:
        if _has_handlers(root):
            return
        ours.append((ToNode(output, own), root.level))
        root.addHandler(ours[0][0])
        # WARNING is Python's default, so the application has not chosen a level.
        if root.level == logging.WARNING:
            root.setLevel(logging.INFO)

    def configure(**options: Any) -> None:
        if ours and options:  # a call without options keeps our log handler
            handler, level = ours.pop()
            root.removeHandler(handler)
            if root.level == logging.INFO:
                root.setLevel(level)
        basic_config(**options)

    logging.basicConfig = configure
    try:
        yield when_loaded
    finally:
        logging.basicConfig = basic_config


def own_folders(app: App, app_ref: str) -> tuple[str, ...]:
    """Returns the folders of our package and of the application's packages. Those are the package of ``app_ref``,
    the included ones, and those whose modules declare handlers."""
    names = {app_ref.partition(":")[0], __name__}
    for name in {getattr(handler.function, "__module__", "") for handler in app.handlers.values()}:
        # The function of a library may be a handler, too. Its module does not know the application.
        if any(value is app for value in getattr(sys.modules.get(name), "__dict__", {}).values()):
            names.add(name)
    found: list[str] = []
    for name in {*names, *app.include}:
        package = sys.modules.get(name.partition(".")[0])
        folders = [os.path.join(folder, "") for folder in getattr(package, "__path__", ())]
        found += folders or filter(None, [getattr(package, "__file__", None)])
    return tuple(found)


def _has_handlers(logger: logging.Logger) -> bool:
    return any(not isinstance(each, logging.NullHandler) for each in logger.handlers)
