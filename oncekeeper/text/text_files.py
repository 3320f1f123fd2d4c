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

_UNDECODED = re.compile("[\udc80-\udcff]")  # what "surrogateescape" makes of bytes that are no UTF-8


class BadText(ValueError):
    """The message does not name the file: callers put that in front."""


def _refuse_constant(name: str) -> None:
    raise BadText(f"JSON has no {name}: write null, or a text")


SKIPPER = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=_refuse_constant)
"""Only finds where a value of JSON ends, or what is wrong with it."""


def lines_in(file: IO[bytes], *, is_ascii: bool = False) -> Iterator[str]:
    """Yields the lines of a file that can seek, from its beginning. Each ends with a line feed, except perhaps the
    last. Raises BadText.

    ``is_ascii``: only comments can have other characters than ASCII, so their encoding does not matter.
    """
    file.seek(0)
    encoding = json.detect_encoding(file.read(4))  # by the mark, or else by the zero bytes
    file.seek(0)
    text = io.TextIOWrapper(file, encoding, "surrogateescape", newline=None)
    try:
        for number, line in enumerate(text, 1):
            if not line.isascii() and _UNDECODED.search(line):
                if not is_ascii:
                    raise BadText(f"line {number} is not UTF-8: save the file as UTF-8")
                line = _UNDECODED.sub("?", line)
            yield line.removeprefix("\ufeff")  # also where several files were joined
    except UnicodeError:
        raise BadText(f"it begins like {encoding}, but is not: save the file as UTF-8") from None
    finally:
        if not file.closed:
            text.detach()  # otherwise the wrapper would close the file


def text_of(content: bytes, *, is_ascii: bool = False) -> str:
    """Returns the text in the bytes of a file. Raises BadText."""
    return "".join(lines_in(io.BytesIO(content), is_ascii=is_ascii))


def read_text(path: Path, *, is_ascii: bool = False) -> str:
    """Raises OSError and BadText."""
    return text_of(path.read_bytes(), is_ascii=is_ascii)


def read_json(path: Path) -> Any:
    """Raises OSError and BadText."""
    try:
        return json.loads(read_text(path), object_pairs_hook=_without_contradiction)
    except json.JSONDecodeError as error:
        raise BadText(json_mistake(error)) from None
    except RecursionError:
        raise BadText("it is nested too deeply") from None


def _without_contradiction(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Refuses a field that has two different values. JSON keeps the last value, so a field that a person adds at
    the top would silently have no effect."""
    found: dict[str, Any] = {}
    for name, value in pairs:
        if name in found and found[name] != value:
            raise BadText(f"the field {name[:80]!r} stands twice, with different values")
        found[name] = value
    return found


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
        line, column = int(place[2]), int(place[3])
        cause = _toml_mistake(text.split("\n")[line - 1], column - 1, place[1])
        raise BadText(f"line {line}, column {column}: {cause}") from None


def _toml_mistake(line: str, at: int, said: str) -> str:
    before, rest = line[:at].rstrip(), line[at:]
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


def json_mistake(error: json.JSONDecodeError, first_line: int = 1) -> str:
    """Says where a text is no JSON, and names the mistakes that people usually make."""
    before, rest = error.doc[: error.pos].rstrip(), error.doc[error.pos :]
    if (before.endswith(",") and rest[:1] in ("}", "]")) or re.match(r",\s*[}\]]", rest):
        cause = "JSON allows no comma before a closing bracket"
    elif rest.startswith(("//", "/*", "#")):
        cause = "JSON allows no comments"
    elif rest.startswith(("'", "“", "„", "”")):
        cause = 'JSON needs straight double quotes (")'
    elif rest.startswith(("True", "False", "None")):
        cause = "JSON spells them true, false and null"
    elif rest.startswith("```"):
        cause = "this is a fence of Markdown, and no JSON"
    elif not rest.strip():
        cause = "the text ends before the JSON does"
    else:
        cause = error.msg[:1].lower() + error.msg[1:].removesuffix(" at")
    return f"line {first_line - 1 + error.lineno}, column {error.colno}: {cause}"


def why_no_json(content: bytes) -> str:
    """Returns the mistake in a text of UTF-8 that another decoder has refused, or "" if it finds none."""
    try:
        SKIPPER.decode(content.decode())
    except json.JSONDecodeError as error:
        return json_mistake(error)
    except BadText as error:
        return str(error)
    except (UnicodeError, RecursionError):
        pass  # the other decoder names these
    return ""
