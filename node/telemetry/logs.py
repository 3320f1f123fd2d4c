"""A node's log: lines of JSON on standard error, which the supervisor appends to ``node.log``.

Handlers' output and errors carry the ids of their tasks. Bodies and secrets are never logged.
"""

from __future__ import annotations

import json
import logging
import sys
import time


class JsonLines(logging.Formatter):
    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        line = {
            "time": f"{seconds}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "node": self._node,
            "logger": record.name,
            "message": record.getMessage(),
        }
        # ``about`` has the task, handler, attempt and worker of the line. For a line that a worker has logged, it
        # also has the logger's name there.
        about = getattr(record, "about", {})
        line |= {name: value for name, value in about.items() if value}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, ensure_ascii=False)


class TextLines(logging.Formatter):
    """For people who read a remote worker's log."""

    def format(self, record: logging.LogRecord) -> str:
        about = getattr(record, "about", {})
        task = f"[{about['handler']} {about['task']}] " if about.get("task") else ""
        trace = self.formatException(record.exc_info) if record.exc_info else about.get("exception", "")
        lines = f"{task}{record.getMessage()}\n{trace}".rstrip().split("\n")
        # A task's text must not move the cursor, or look like a line of ours.
        shown = ("".join(char if char.isprintable() else repr(char)[1:-1] for char in line) for line in lines)
        seconds = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(record.created))
        return f"{seconds} {record.levelname.lower():7} " + "\n    ".join(shown)


def print_fatal(text: str, node: str, *, as_json: bool) -> None:
    """Prints the error that ends a process, as the last line of its log. Logging need not be set up."""
    logging.shutdown()  # lines may still wait to be written
    record = logging.LogRecord("oncekeeper", logging.ERROR, "", 0, text, (), None)
    print(JsonLines(node).format(record) if as_json else f"error: {text}", file=sys.stderr)


def set_up_logging(node: str, *, as_json: bool = True, handler: logging.Handler | None = None) -> None:
    """Sets up logging for the whole process. The main program calls it once."""
    handler = handler or logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonLines(node) if as_json else TextLines())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    logging.getLogger("oncekeeper").setLevel(logging.INFO)
