"""Reads tasks that people give to commands: a file of tasks, or the body of one.

A body is never decoded into Python's numbers. It stays the JSON text that it was, so amounts keep all their digits.
Only one task of a file is in memory at a time, whatever the file's layout is.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import msgspec

from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.text.cutting import quoted
from oncekeeper.text.strict_json import contradiction_in
from oncekeeper.text.text_files import SKIPPER, BadText, json_cause, json_mistake, pieces_in

TEXT_BYTES_MAX = 64 << 20
"""Of one task as it stands in a file. That is more than a body may have, because it may be indented."""
EXPLAINED_BYTES = 1 << 20  # this much of a wrong task is parsed again, to name its mistake
AHEAD_BYTES = 4096  # enough to tell what comes next

_FIELDS = msgspec.json.Decoder(dict[str, msgspec.Raw])
# The repeats are bounded, because the module re needs memory for each of them.
_SPACE = re.compile(rb"(?:\s++|\xef\xbb\xbf){0,200}")  # files that were joined have byte order marks inside
_TO_BRACE = re.compile(rb'(?:[^"{}]++|"[^"\\\n]*+"){0,200}')
_IN_STRING = re.compile(rb'(?:[^"\\\n]++|\\.){0,200}')
_REQUEST = re.compile(rb'\{\s*"tasks"\s*:\s*(?=\[)')
_CELLS = re.compile(r"[^,;\t\n]*[,;\t]")
_A_TASK = 'as in {"body": {…}}'


@contextmanager
def opened(file: Path) -> Iterator[IO[bytes]]:
    """Opens a file so that it can be read again, also if it is a pipe. "-" is standard input. Raises OSError."""
    with sys.stdin.buffer if str(file) == "-" else file.open("rb") as given:
        if str(file) != "-" and given.seekable():
            yield given
            return
        with tempfile.TemporaryFile() as copy:
            shutil.copyfileobj(given, copy)
            yield copy


def tasks_in(file: IO[bytes]) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yields each task message with the number of its first line. Null fields are left out. Raises BadText.

    The file has tasks one after the other, or an array of them, or ``{"tasks": [...]}`` as in a request."""
    reader = _Reader(file)
    while mark := reader.next_mark():
        if mark == b",":
            reader.skip(1)
        elif mark == b"[":
            yield from _array(reader)
        elif reader.skips(_REQUEST):
            yield from _array(reader)
            _expect(reader, b"}", 'a } must follow the array: "tasks" allows no other field beside it')
        else:
            yield _task(reader)


def body_in(text: str) -> msgspec.Raw:
    """Returns a JSON object in one line. Raises BadText."""
    try:
        _, end = SKIPPER.raw_decode(text, len(text) - len(text.lstrip()))
        if text[end:].strip():
            raise BadText(f"something follows its end, after character {end}")
        _FIELDS.decode(text)
    except json.JSONDecodeError as error:
        raise BadText(f"is no JSON: {json_mistake(error)}") from None
    except msgspec.ValidationError:
        raise BadText("must be a JSON object: the handler's arguments by name") from None
    except RecursionError:
        raise BadText("is nested too deeply") from None
    except (BadText, msgspec.DecodeError, UnicodeError) as error:  # such as half of a character
        raise BadText(f"is no JSON: {error}") from None
    if twice := contradiction_in(text):
        raise BadText(f"is not clear: {twice}")
    return _compact(text.encode())


class _Reader:
    """A position in the text of a file, and the text after it as far as it is needed, in UTF-8."""

    def __init__(self, file: IO[bytes]) -> None:
        self._pieces = pieces_in(file)
        self._text = bytearray()
        self.line = self._column = 1

    def next_mark(self) -> bytes:
        """Skips white space, and returns the next byte; b"" at the end."""
        while True:
            if len(self._text) < AHEAD_BYTES and self._read_more():
                continue
            if not self.skips(_SPACE):
                return bytes(self._text[:1])

    def skips(self, pattern: re.Pattern[bytes]) -> bool:
        """Skips the text that matches here. Returns whether there was any."""
        found = pattern.match(self._text)
        return bool(found and self.skip(found.end()))

    def skip(self, count: int) -> bytes:
        """Returns the bytes that it has skipped."""
        skipped = bytes(memoryview(self._text)[:count])
        del self._text[:count]
        if lines := skipped.count(b"\n"):
            self.line = self.line + lines
            self._column = 1
        last = skipped[skipped.rfind(b"\n") + 1 :]
        self._column += len(last if last.isascii() else last.decode().removeprefix("\ufeff"))
        return skipped

    def take_object(self) -> tuple[bytes, dict[str, msgspec.Raw]]:
        """Returns the text and the fields of the object that begins here, and skips it. Raises BadText."""
        place = self.line, self._column
        text = self.skip(self._object_end())
        try:
            return text, _FIELDS.decode(text)
        except UNDECODABLE as error:
            raise _mistake(text, *place) or BadText(f"line {place[0]}: is no JSON: {error}") from None

    def refusal(self, otherwise: str) -> BadText:
        """Returns the error for what stands here: one of the usual mistakes, or ``otherwise``."""
        rest = self._text[:AHEAD_BYTES].decode(errors="ignore")
        cause = json_cause("", rest)
        if not cause and self._column == 1 and not rest.startswith(("{", "[")) and _is_table(rest):
            cause = f"this looks like CSV, but the file must be JSON, with a task in each line, {_A_TASK}"
        return BadText(f"line {self.line}, column {self._column}: {cause or otherwise}")

    def _object_end(self) -> int:
        """Finds the brace that closes the first one. If there is none, returns the length of all that was read."""
        text = self._text
        at = 0
        depth = 0
        is_in_string = False
        while True:
            at = (_IN_STRING if is_in_string else _TO_BRACE).match(text, at).end()  # type: ignore[union-attr]
            mark = bytes(text[at : at + 1])
            if mark == b'"':
                at += 1
                is_in_string = not is_in_string
            elif not is_in_string and mark in (b"{", b"}"):
                at += 1
                depth = depth + (1 if mark == b"{" else -1)
                if not depth:
                    return at
            elif is_in_string and text.startswith((b"\n", b"\\\n"), at):
                return len(text)
            elif bytes(text[at : at + 2]) in (b"", b"\\"):
                if len(text) > TEXT_BYTES_MAX:
                    rule = f"this task has more than {TEXT_BYTES_MAX} bytes: pass a reference instead"
                    raise _mistake(text, self.line, self._column) or BadText(f"line {self.line}: {rule}")
                if not self._read_more():
                    return len(text)

    def _read_more(self) -> bool:
        """Returns False at the end of the file."""
        piece = next(self._pieces, "")
        self._text += piece.encode()
        return bool(piece)


def _is_table(text: str) -> bool:
    """Whether a text begins with two lines of cells, and has no line that begins like JSON."""
    lines = [line for line in text.split("\n") if line]
    rows = sum(bool(_CELLS.match(line)) for line in lines[:5])
    return rows >= 2 and not any(line.lstrip().startswith(("{", "[")) for line in lines)


def _mistake(text: bytes | bytearray, line: int, column: int) -> BadText | None:
    """Returns the error for the first mistake in the beginning of a JSON value, if it has one."""
    beginning = text[:EXPLAINED_BYTES].decode(errors="ignore")
    try:
        SKIPPER.raw_decode(beginning)
    except json.JSONDecodeError as error:
        is_at_end = error.msg.startswith("Unterminated") or error.pos > len(beginning) - len("\\ud83d\\udc4d")
        if len(text) <= EXPLAINED_BYTES or not is_at_end:
            return BadText(json_mistake(error, line, column))
    except BadText as error:
        return BadText(f"line {line}: {error}")
    except RecursionError:
        return BadText(f"line {line}: is nested too deeply")
    return None


def _array(reader: _Reader) -> Iterator[tuple[int, dict[str, Any]]]:
    reader.skip(1)
    if reader.next_mark() != b"]":
        yield _task(reader)
        while reader.next_mark() == b",":
            reader.skip(1)
            if reader.next_mark() == b"]":
                raise reader.refusal("JSON allows no comma before a closing bracket")
            yield _task(reader)
    _expect(reader, b"]", "a comma or a ] must follow each task of an array")


def _expect(reader: _Reader, mark: bytes, otherwise: str) -> None:
    if reader.next_mark() != mark:
        raise reader.refusal(otherwise)
    reader.skip(1)


def _task(reader: _Reader) -> tuple[int, dict[str, Any]]:
    if reader.next_mark() != b"{":
        raise reader.refusal(f"a task must be an object of JSON, {_A_TASK}")
    number = reader.line
    text, fields = reader.take_object()
    try:
        if twice := contradiction_in(text):
            raise BadText(twice)
        body = _body_of(fields)
        others = {name: msgspec.json.decode(value) for name, value in fields.items() if name != "body"}
    except (BadText, *UNDECODABLE) as error:
        raise BadText(f"line {number}: {error}") from None
    return number, {name: value for name, value in others.items() if value is not None} | {"body": body}


def _body_of(fields: dict[str, msgspec.Raw]) -> msgspec.Raw:
    if "body" in fields:
        if memoryview(fields["body"])[0] != ord("{"):
            raise BadText(f"body must be an object, {_A_TASK}")
        return _compact(fields["body"])
    if "tasks" in fields:
        raise BadText('"tasks" must be an array, and allows no other field beside it')
    if alike := [name for name in fields if name.strip().lower() == "body"]:
        raise BadText(f'body is missing: write "body", not {quoted(alike[0])}')
    raise BadText(f"body is missing: it has the handler's arguments, {_A_TASK}")


def _compact(body: bytes | msgspec.Raw) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.format(body, indent=-1))
