"""Reads tasks that people give to commands: a file of tasks, or the body of one.

A body is never decoded into Python's numbers. It stays the JSON text that it was, so amounts keep all their digits.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import IO, Any

import msgspec

from oncekeeper.text.text_files import SKIPPER, BadText, json_mistake, lines_in

_FIELDS = msgspec.json.Decoder(dict[str, msgspec.Raw])
_BETWEEN = re.compile(r"[\s,]*")


@contextmanager
def opened(file: Path) -> Iterator[IO[bytes]]:
    """Opens a file so that it can be read twice, also if it is a pipe. "-" is standard input. Raises OSError."""
    with sys.stdin.buffer if str(file) == "-" else file.open("rb") as given:
        if str(file) != "-" and given.seekable():
            yield given
            return
        with tempfile.TemporaryFile() as copy:
            shutil.copyfileobj(given, copy)
            yield copy


def tasks_in(file: IO[bytes]) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yields each task message with the number of its first line. Null fields are left out. Raises BadText.

    The file has one task in each line, or tasks of several lines each, or one array of tasks."""
    lines = enumerate(lines_in(file), 1)
    for number, line in lines:
        if not line.strip():
            continue
        try:
            fields = _FIELDS.decode(line)
        except (msgspec.MsgspecError, RecursionError):
            yield from _in_any_layout("".join(chain([line], (rest for _, rest in lines))), number)
            return
        yield number, _message(fields, number)


def body_in(text: str) -> msgspec.Raw:
    """Returns a JSON object in one line. Raises BadText."""
    try:
        _, end = _value_at(text, len(text) - len(text.lstrip()), 1)
    except BadText as error:
        raise BadText(f"is no JSON: {error}") from None
    if text[end:].strip():
        raise BadText(f"is no JSON: something follows its end, after character {end}")
    _fields(text, 1, "must be a JSON object: the handler's arguments by name")
    return _compact(text.encode())


def _in_any_layout(text: str, number: int) -> Iterator[tuple[int, dict[str, Any]]]:
    first_line, at = number, len(text) - len(text.lstrip())
    end_of_tasks = len(text)
    if text[at] == "[":
        _, end = _value_at(text, at, first_line)
        if text[end:].strip():
            raise BadText(f"line {first_line + text.count(chr(10), 0, end)}: something follows the array")
        at, end_of_tasks = at + 1, end - 1
    counted = 0
    while (at := _BETWEEN.match(text, at).end()) < end_of_tasks:  # type: ignore[union-attr]
        number, counted = number + text.count("\n", counted, at), at
        found, at = _value_at(text, at, first_line)
        fields = _fields(found, number, f'line {number}: a task must be an object, as in {{"body": {{…}}}}')
        yield number, _message(fields, number)


def _value_at(text: str, at: int, first_line: int) -> tuple[str, int]:
    """Returns the JSON value that begins there, and where it ends."""
    try:
        _, end = SKIPPER.raw_decode(text, at)
    except json.JSONDecodeError as error:
        raise BadText(json_mistake(error, first_line)) from None
    except (BadText, RecursionError) as error:
        cause = error if isinstance(error, BadText) else "is nested too deeply"
        raise BadText(f"line {first_line + text.count(chr(10), 0, at)}: {cause}") from None
    return text[at:end], end


def _fields(text: str, number: int, if_no_object: str) -> dict[str, msgspec.Raw]:
    try:
        return _FIELDS.decode(text)
    except msgspec.ValidationError:
        raise BadText(if_no_object) from None
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:  # such as half of a character
        raise BadText(f"line {number}: is no JSON: {error}") from None


def _message(fields: dict[str, msgspec.Raw], number: int) -> dict[str, Any]:
    body = bytes(fields.pop("body", b""))
    if not body.startswith(b"{"):
        raise BadText(f'line {number}: body must be an object, as in {{"body": {{…}}}}')
    try:
        others = {name: msgspec.json.decode(value) for name, value in fields.items()}
    except msgspec.MsgspecError as error:
        raise BadText(f"line {number}: {error}") from None
    return {name: value for name, value in others.items() if value is not None} | {"body": _compact(body)}


def _compact(body: bytes) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.format(body, indent=-1))
