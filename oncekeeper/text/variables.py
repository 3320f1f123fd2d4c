"""Reads Oncekeeper's environment variables. All code uses this reader, so that programs, commands and nodes
understand a variable alike.

Variables often come from files, and `env $(cat FILE)`, `docker --env-file` and Kubernetes pass on what a shell
would remove: line ends, quotes, comments, and the byte order mark before the first name. Errors never quote a
value, which may be a secret.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping

PREFIX = "ONCEKEEPER_"
_MARK = "\ufeff"
# Not the padding of base64, as in a certificate of several lines that ends with "QQ==".
_NEXT_VARIABLE = re.compile(r"[\r\n]\s*(?:export\s+)?([A-Z_][A-Z0-9_]*)=[^=\s]")
_COMMENT = re.compile(r"(?<=[^\s])[ \t]+# ")
# With spaces inside, the quotes may be those of a command.
_QUOTED_WORD = re.compile(r"""(["'])([^\s"']*)\1""")


def variable(
    name: str,
    environ: Mapping[str, str] | None = None,
    *,
    refusal: Callable[[str], Exception] = ValueError,
    is_password: bool = False,
) -> str:
    """Returns the value without spaces and line ends around it, a comment after it, and the quotes around one
    word; "" if the variable is not set. A password loses only its line ends: it may have any other character.

    Raises ``refusal`` if the value has swallowed the next lines of its file.
    """
    environ = os.environ if environ is None else environ
    value = environ.get(name, environ.get(_MARK + name, ""))
    if _NEXT_VARIABLE.search(value):
        raise refusal(
            f"{name} has several lines of an env file as its value. Save the file with LF as its line end (not "
            "with CR alone), and set one variable from each line"
        )
    if is_password:
        return value.strip("\r\n")
    value = value.strip().removeprefix(_MARK)
    if "\n" not in value and (comment := _COMMENT.search(value)) and not os.path.lexists(value):
        value = value[: comment.start()]
    return found[2] if (found := _QUOTED_WORD.fullmatch(value)) else value


def variable_names(environ: Mapping[str, str] | None = None) -> list[str]:
    """Returns the names of the variables that are set and begin with ONCEKEEPER_, in order."""
    names = {name.removeprefix(_MARK) for name in (os.environ if environ is None else environ)}
    return sorted(name for name in names if name.startswith(PREFIX))
