"""Reads files that people edit, as editors and shells save them: in UTF-8 with or without a byte order mark, in
UTF-16 (Windows PowerShell's ``>``), and with any line ends.

The errors name the line and the cause, but never quote the file, which may have secrets.
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from oncekeeper.text.strict_json import contradiction_in

PIECE_CHARS = 1 << 16
_NO_TEXTS = {  # by their first bytes
    b"\x1f\x8b": "compressed with gzip: unpack it first",
    b"\x28\xb5\x2f\xfd": "compressed with zstd: unpack it first",
    b"\xfd7zXZ\x00": "compressed with xz: unpack it first",
    b"BZh91AY&SY": "compressed with bzip2: unpack it first",
    b"PK\x03\x04": "a ZIP archive or a spreadsheet",
    b"\xd0\xcf\x11\xe0": "a document of Microsoft Office",
    b"PAR1\x15": "a Parquet file",
}
_NO_CHARACTER = re.compile("[\0\udc80-\udcff]")
_UNDECODED = re.compile("[\udc80-\udcff]")  # what "surrogateescape" makes of bytes that are no UTF-8


class BadText(ValueError):
    """The message does not name the file: callers put that in front."""


def _refuse_constant(name: str) -> None:
    raise BadText(f"JSON has no {name}: write null, or a text")


SKIPPER = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=_refuse_constant)
"""Only finds where a value of JSON ends, or what is wrong with it."""


def pieces_in(file: IO[bytes], *, is_ascii: bool = False) -> Iterator[str]:
    """Yields the text of a file that can seek, from its beginning, in pieces of a limited size. Each line ends with
    a line feed, except perhaps the last. Raises BadText.

    ``is_ascii``: only comments can have other characters than ASCII, so their encoding does not matter.
    """
    file.seek(0)
    head = file.read(10)
    for mark, kind in _NO_TEXTS.items():
        if head.startswith(mark):
            raise BadText(f"it is no text, but {kind}")
    encoding = json.detect_encoding(head[:4])  # by the mark, or else by the zero bytes
    file.seek(0)
    text = io.TextIOWrapper(file, encoding, "surrogateescape", newline=None)
    line = 1
    try:
        while piece := text.read(PIECE_CHARS):
            if is_ascii:
                piece = _UNDECODED.sub("?", piece)
            if (not piece.isascii() or "\0" in piece) and (wrong := _NO_CHARACTER.search(piece)):
                line += piece.count("\n", 0, wrong.start())
                cause = "has a zero byte, as in a part that is UTF-16" if wrong[0] == "\0" else "is not UTF-8"
                raise BadText(f"line {line} {cause}: save the file as UTF-8")
            line += piece.count("\n")
            yield piece
    except UnicodeError:
        raise BadText(f"it begins like {encoding}, but is not: save the file as UTF-8") from None
    finally:
        if not file.closed:
            text.detach()  # otherwise the wrapper would close the file


def lines_in(file: IO[bytes], *, is_ascii: bool = False) -> Iterator[str]:
    """Like ``pieces_in``, but yields whole lines."""
    begun: list[str] = []
    for piece in pieces_in(file, is_ascii=is_ascii):
        *ends, rest = piece.split("\n")
        for end in ends:
            yield "".join([*begun, end, "\n"]).removeprefix("\ufeff")  # also where several files were joined
            begun.clear()
        begun.append(rest)
    if last := "".join(begun):
        yield last.removeprefix("\ufeff")


def text_of(content: bytes, *, is_ascii: bool = False) -> str:
    """Returns the text in the bytes of a file. Raises BadText."""
    return "".join(lines_in(io.BytesIO(content), is_ascii=is_ascii))


def read_text(path: Path, *, is_ascii: bool = False) -> str:
    """Raises OSError and BadText."""
    return text_of(path.read_bytes(), is_ascii=is_ascii)


def read_json(path: Path) -> Any:
    """Raises OSError and BadText."""
    text = read_text(path)
    try:
        value = json.loads(text)
    except json.JSONDecodeError as error:
        raise BadText(json_mistake(error)) from None
    except RecursionError:
        raise BadText("it is nested too deeply") from None
    if twice := contradiction_in(text):
        raise BadText(twice)
    return value


def toml_of(text: str) -> dict[str, Any]:
    """Raises BadText, which names the mistakes that people usually make."""
    import tomllib  # not at the top: clients read no TOML

    try:
        return tomllib.loads(text)
    except RecursionError:
        raise BadText("it is nested too deeply") from None
    except tomllib.TOMLDecodeError as error:
        if (place := re.fullmatch(r"(.*) \(at line (\d+), column (\d+)\)", str(error))) is None:
            raise BadText(str(error)) from None
        line = int(place[2])
        column = int(place[3])
        cause = _toml_mistake(text.split("\n")[line - 1], column - 1, place[1])
        raise BadText(f"line {line}, column {column}: {cause}") from None


def _toml_mistake(line: str, at: int, said: str) -> str:
    before = line[:at].rstrip()
    rest = line[at:]
    if rest[:1] and not rest[:1].isascii() and not rest[:1].isprintable():
        return f"here is an invisible character (U+{ord(rest[0]):04X}): type a plain space instead"
    if rest.startswith("```"):
        return "this is a fence of Markdown, and no TOML"
    if rest.startswith(("“", "„", "”", "\u2018", "\u2019")):
        return 'TOML needs straight quotes (")'
    if rest.startswith(("//", "/*", ";")):
        return "comments of TOML begin with #"
    if rest.startswith(("True", "False", "TRUE", "FALSE")):
        return "TOML spells them true and false"
    if said.startswith(("Unescaped", "Invalid hex")):
        return "a text with backslashes needs single quotes (')"
    if said.startswith("Cannot overwrite"):
        return "this setting stands twice"
    if before.endswith("=") and not rest.strip():
        return "the value is missing"
    if re.fullmatch(r"[^=]*=\s*[\w.:+-]*", before) and not rest.startswith(","):
        return 'a text, or a number with a unit, needs quotes (")'
    return said[:1].lower() + said[1:]


def json_mistake(error: json.JSONDecodeError, first_line: int = 1, first_column: int = 1) -> str:
    """Says where a text is no JSON, and why. The text begins at this line and column of its file."""
    cause = json_cause(error.doc[: error.pos].rstrip(), error.doc[error.pos :])
    cause = cause or error.msg[:1].lower() + error.msg[1:].removesuffix(" at")
    column = error.colno + (first_column - 1 if error.lineno == 1 else 0)
    return f"line {first_line - 1 + error.lineno}, column {column}: {cause}"


def json_cause(before: str, rest: str) -> str:
    """Names the mistake between these two texts, if it is one that people usually make; otherwise returns ""."""
    if (before.endswith(",") and rest[:1] in ("}", "]")) or re.match(r",\s*[}\]]", rest):
        return "JSON allows no comma before a closing bracket"
    if rest.startswith(("//", "/*", "#")):
        return "JSON allows no comments"
    if rest.startswith(("'", "“", "„", "”")):
        return 'JSON needs straight double quotes (")'
    if rest.startswith(("True", "False", "None")):
        return "JSON spells them true, false and null"
    if rest.startswith("```"):
        return "this is a fence of Markdown, and no JSON"
    if not rest.strip():
        return "the text ends before the JSON does"
    if not rest[0].isascii() and not rest[0].isprintable():
        return f"here is an invisible character (U+{ord(rest[0]):04X}): type a plain space instead"
    return ""


def why_no_json(content: bytes) -> str:
    """Returns the mistake in a text of UTF-8 that another decoder has refused, or "" if it finds none."""
    try:
        SKIPPER.decode(content.decode())
    except json.JSONDecodeError as error:
        return json_mistake(error)
    except BadText as error:
        return str(error)
    except UnicodeError, RecursionError:
        pass  # the other decoder names these
    return ""
