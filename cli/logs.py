"""`logs`: shows what this machine's nodes and their handlers say, as lines for people."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any, BinaryIO

import msgspec
from typer import Option

from oncekeeper.cli.api import connect, directory_of, named_or_above
from oncekeeper.cli.finding import is_task_id, task_named
from oncekeeper.cli.options import DirOption
from oncekeeper.cli.output import DONE, CliError, console, note, one_line, print_json, printable
from oncekeeper.node.cluster.directory import open_cluster
from oncekeeper.node.cluster.log_files import older

LOOK_S = 0.05
EARLIER_BYTES_MAX = 16 << 20
"""How much of each file is read at the start. `oncekeeper why` tells more of older tasks."""
RawOption = Annotated[bool, Option("--json", help="The lines as the nodes write them.")]
COLOURS = {"warning": "yellow", "error": "red", "critical": "bold red"}

Line = dict[str, Any]


def logs(
    follow: Annotated[bool, Option("--follow", "-f", help="Go on until Ctrl-C.")] = False,
    task: Annotated[
        str | None, Option(help="Only lines about the task with this id or key (key:4711).")
    ] = None,
    lines: Annotated[int, Option("--lines", "-n", min=0, help="How many earlier lines.")] = 100,
    dir: DirOption = None,
    json: RawOption = False,
) -> int:
    """Show what this machine's nodes log, and what handlers print."""
    cluster = open_cluster(directory_of(named_or_above(dir)))
    files = [TailedLog(cluster.node_dir(node) / "node.log") for node in cluster.here]
    if not any(file.path.exists() for file in files):
        raise CliError(
            f"{cluster.dir} has no logs: its nodes were never started, or log to a service manager"
        )
    if task is not None:
        task = task.rstrip("\r\n")
        task = task if is_task_id(task) else task_named(connect(cluster.dir), task)
    show = printer(json, names_nodes=len(files) > 1)
    rotated = [TailedLog(older(file.path, 1)) for file in files if _is_short(file.path)]
    earlier = deque((line for line in merged(rotated + files) if task in (None, line.get("task"))), lines)
    for line in earlier:
        show(line)
    if task is not None and not earlier and lines and not follow:
        note(f"no line here is about task {task}; oncekeeper why {task} tells what all nodes know")
    while follow:
        for line in merged(files):
            if task in (None, line.get("task")):
                show(line)
        time.sleep(LOOK_S)
    return DONE


def _is_short(path: Path) -> bool:
    return not path.exists() or path.stat().st_size < EARLIER_BYTES_MAX


class TailedLog:
    """Returns the lines of a node's log as they are written."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._at = -1
        self._file: BinaryIO | None = None
        self._rest = b""

    def read(self) -> list[Line]:
        """Returns the whole lines that were written since the last call."""
        if self._file is None:
            try:
                self._file = self.path.open("rb")
            except FileNotFoundError:
                return []
        # Check for a rotation before reading. In the reverse order we could miss the last lines of the old file.
        was_rotated = self._was_rotated(self._file)
        size = self._file.seek(0, 2)
        if self._at < 0:
            self._at = max(0, size - EARLIER_BYTES_MAX)
            if self._at:
                self._file.seek(self._at)
                self._at += len(self._file.readline())  # skip the rest of a partial line
        elif size < self._at:
            # It was emptied: logrotate does so with copytruncate.
            self._at = 0
            self._rest = b""
        self._file.seek(self._at)
        data = self._file.read()
        self._at += len(data)
        *whole, self._rest = (self._rest + data).split(b"\n")
        lines = [parsed(each) for each in whole if each.strip()]
        if was_rotated:
            self._file.close()
            self._file = None
            self._at = 0
            self._rest = b""
            lines += self.read()
        return lines

    def _was_rotated(self, file: BinaryIO) -> bool:
        """Whether the writer has gone on to a new file."""
        try:
            new = self.path.stat()
        except FileNotFoundError:
            return False
        return new.st_size > 0 and not os.path.samestat(new, os.fstat(file.fileno()))


def parsed(text: bytes) -> Line:
    """Returns the fields of a line. A line that is not JSON, such as a library's output, gets only a message."""
    try:
        return msgspec.json.decode(text, type=dict[str, Any])
    except msgspec.MsgspecError, UnicodeDecodeError:
        return {"message": text.decode("utf-8", "replace")}


def merged(files: Sequence[TailedLog]) -> Iterator[Line]:
    """Yields the new lines of all files in the order of their times."""
    found: list[tuple[str, Line]] = []
    for file in files:
        at = ""
        for line in file.read():
            at = str(line.get("time", at))  # a line without a time belongs to the one before it
            found.append((at, line))
    found.sort(key=lambda each: each[0])
    yield from (line for _, line in found)


def printer(as_json: bool, *, names_nodes: bool) -> Callable[[Line], None]:
    if as_json:
        return print_json
    from rich.text import Text

    screen = console()

    def show(line: Line) -> None:
        text = Text()
        if at := local_time(str(line.get("time", ""))):
            text.append(f"{at} ", "dim")
        if names_nodes and "node" in line:
            text.append(f"{line['node']} ", "dim")
        if "task" in line:
            # A log entry that could not be decoded has no handler.
            text.append(one_line(f"{line.get('handler', '')} {line['task']} ".lstrip()), "cyan")
        colour = COLOURS.get(str(line.get("level")), "")
        text.append(printable(str(line.get("message", ""))).replace("\n", "\n    "), colour)
        if trace := line.get("exception"):
            text.append("\n" + "\n".join(f"    {each}" for each in printable(str(trace)).splitlines()), "dim")
        screen.print(text, soft_wrap=True)

    return show


def local_time(text: str) -> str:
    """Returns the local time of day, in whole seconds."""
    try:
        return datetime.fromisoformat(text).astimezone().strftime("%H:%M:%S")
    except ValueError:
        return ""
