"""Prints the results of commands: text and tables for people, or one JSON document for programs."""

from __future__ import annotations

import codecs
import io
import re
import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from oncekeeper.text.cutting import cut

if TYPE_CHECKING:
    from rich.console import Console, JustifyMethod
    from rich.table import Table

DONE = 0
FAILED = 1
BAD_USAGE = 2
UNREACHABLE = 3
UNKNOWN = 4  # a submit whose answer was lost: the tasks may have been stored
NOT_ENDED = 5  # `submit --wait`: the tasks are stored, but one is in doubt, or has not ended in time
NEEDS_YOU = 6  # `attention --check`
INTERRUPTED = 130  # 128 + SIGINT, as in shells; typer returns it after Ctrl-C

CELL_CHARS_MAX = 10_000
"""The time that rich needs to fold a word grows with the square of its length, and a body may have megabytes."""
NAME_CHARS_MAX = 40  # a longer name is folded, because it would leave no room for the other columns
_PASTED = ("task", "fence")

# Characters that a terminal would execute instead of showing, or that change the direction of a text or break its
# lines. Lone surrogates stand for bytes that are not UTF-8.
_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def printable(text: str) -> str:
    """Returns the text with control characters written out as in JSON, except for line feeds and tabs.

    Errors, keys, names and printed output come from handlers and other programs, so they cannot be trusted."""
    return _CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text.replace("\r\n", "\n"))


def one_line(text: str) -> str:
    """Like ``printable``, but also escapes line feeds, so that the text cannot fake further lines of our output."""
    return printable(text).replace("\n", "\\n")


class CliError(Exception):
    """Ends the command with a message and an exit code."""

    def __init__(self, message: str, code: int = FAILED, **details: object) -> None:
        super().__init__(message)
        self.code = code
        self.details = details


class BadUsage(CliError):
    """The command line names something that is wrong, or lacks something."""

    def __init__(self, message: str) -> None:
        super().__init__(message, BAD_USAGE)


def escape_unencodable() -> None:
    """Lets standard output show the characters that its encoding lacks, as escapes that are valid in JSON."""

    def escaped(error: UnicodeError) -> tuple[str, int]:
        import json

        assert isinstance(error, UnicodeEncodeError)
        return json.dumps(error.object[error.start : error.end])[1:-1], error.end

    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding.lower() != "utf-8":
        codecs.register_error("json-escape", escaped)
        sys.stdout.reconfigure(errors="json-escape")


def print_json(document: object) -> None:
    sys.stdout.write(printable(json_text(document)) + "\n")
    sys.stdout.flush()


def tell(answer: object, as_json: bool, text: str) -> None:
    """Prints the answer for programs, or the text for people."""
    if as_json:
        print_json(answer)
    else:
        print(printable(text))


def console(*, for_errors: bool = False) -> Console:
    from rich.console import Console

    made = Console(stderr=for_errors, highlight=False)
    if not made.is_terminal:
        made.width = 200  # a pipe has no width, and cut lines could not be searched with grep
    return made


def print_table(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    console().print(table_of(columns, rows))


def table_of(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> Table:
    """Makes a table. Columns whose names end in ``#`` are amounts: aligned to the right, with commas between
    thousands. People may paste all other numbers into a command, so these stay plain. For the same reason the
    names of rows and tasks stay in one line."""
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, header_style="bold")
    texts = [[_cell_text(cell, name) for name, cell in zip(columns, row, strict=False)] for row in rows]
    for at, name in enumerate(columns):
        is_name = (at == 0 or name in _PASTED) and all(len(row[at]) <= NAME_CHARS_MAX for row in texts)
        justify: JustifyMethod = "right" if name.endswith("#") else "left"
        table.add_column(name.rstrip("#"), justify=justify, overflow="fold", no_wrap=is_name)
    for row in texts:
        # Text and not str: rich would take brackets in a body or an error for markup.
        table.add_row(*(Text(printable(cut(text, CELL_CHARS_MAX))) for text in row))
    return table


def _cell_text(cell: object, column: str) -> str:
    if cell is None:
        return "-"
    if isinstance(cell, bool):
        return "yes" if cell else "no"
    if isinstance(cell, int) and column.endswith("#"):
        return f"{cell:,}"
    if isinstance(cell, dict | list):
        return json_text(cell)
    return str(cell)


def json_text(value: object) -> str:
    from oncekeeper.cli import digits  # not at the top: `oncekeeper --help` would wait for msgspec

    return digits.encode(value).decode()


def silence_text(answer: dict[str, Any]) -> str:
    """Says which nodes gave no good answer, and why; "" if all did."""
    faults = answer.get("faults", {})  # nodes of earlier releases lack the field
    silent = [name for name in answer["unreachable"] if name not in faults]
    parts = [f"{', '.join(silent)} did not answer"] if silent else []
    return "; ".join(parts + [one_line(f"{name} {why.removeprefix('it ')}") for name, why in faults.items()])


def note(text: str) -> None:
    """Prints a text for people to standard error, so that it never mixes with the results."""
    print(printable(text), file=sys.stderr, flush=True)
