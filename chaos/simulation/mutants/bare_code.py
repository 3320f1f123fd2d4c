"""Changes a piece of code, however that code is commented and wrapped.

A planted bug names the code that it replaces. It is looked for in the *bare* code, which has no comments or
docstrings, and one line for each statement. So only a change of the code itself can outdate a planted bug.
"""

from __future__ import annotations

import ast
import functools
import io
import re
import tokenize


class NoSuchCode(Exception):
    """The code that a planted bug replaces is no longer there."""


def with_bug(source: str, old: str, new: str, where: str) -> str:
    """Returns the bare code of ``source``, with ``new`` in each place of ``old``.

    If ``old`` or ``new`` has several lines, indent them as if the first line were not indented. ``where`` names
    the source in the error."""
    first, *others = old.split("\n")
    pattern = (r"(?<!\w)" if re.match(r"\w", old) else "") + re.escape(first)
    pattern += "".join(r"\n *" + re.escape(line.lstrip()) for line in others)
    pattern += r"(?!\w)" if re.search(r"\w$", old) else ""
    code = bare_code(source)

    def indented(found: re.Match[str]) -> str:
        line = code[code.rfind("\n", 0, found.start()) + 1 : found.end()]
        return new.replace("\n", "\n" + " " * (len(line) - len(line.lstrip())))

    changed, count = re.subn(pattern, indented, code)
    if not count:
        raise NoSuchCode(f"{where} has no {old!r}")
    return changed


@functools.cache
def bare_code(source: str) -> str:
    """Returns the source without comments, docstrings and empty lines, and with each statement on one line."""
    code, added_by_wrapping = _joined(_without_docstrings(source))
    meaning = _meaning(code)
    for places in added_by_wrapping:
        shorter = "".join(_GAP if at in places else letter for at, letter in enumerate(code))
        if _meaning(shorter) == meaning:
            code = shorter
    return "".join(f"{line}\n" for line in code.replace(_GAP, "").splitlines() if line.strip())


_GAP = "\0"
"""Stands for a removed character, so that the others keep their places."""


def _meaning(code: str) -> str:
    try:
        return ast.dump(ast.parse(code.replace(_GAP, "")))
    except SyntaxError:
        return ""


def _without_docstrings(source: str) -> str:
    lines = source.split("\n")
    for node in ast.walk(ast.parse(source)):
        body = getattr(node, "body", None)
        for each in body if isinstance(body, list) else ():
            if isinstance(each, ast.Expr) and lines[each.lineno - 1].lstrip().startswith('"""'):
                first = " " * each.col_offset + "pass" if len(body or ()) == 1 else ""
                for number in range(each.lineno - 1, each.end_lineno or each.lineno):
                    lines[number] = first if number == each.lineno - 1 else ""
    return "\n".join(lines)


def _joined(source: str) -> tuple[str, list[tuple[int, ...]]]:
    """Drops the comments, and joins the lines of each statement. Also returns the places of what a formatter may
    have added when it wrapped a line: a last comma, or a pair of parentheses."""
    line_starts = [0, *(found.end() for found in re.finditer("\n", source)), len(source)]
    code = ""
    added: list[tuple[int, ...]] = []
    open_brackets: list[int] = []  # their places in ``code``
    copied_to = 0  # the place in ``source`` after the last token
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type in (tokenize.COMMENT, tokenize.NL, tokenize.INDENT, tokenize.DEDENT):
            continue
        start = line_starts[token.start[0] - 1] + token.start[1]
        end = line_starts[token.end[0] - 1] + token.end[1]
        between = re.sub(r" *#.*", "", source[copied_to:start])
        bracket = token.string if token.type == tokenize.OP else " "
        if open_brackets and "\n" in between:
            between = "" if bracket in ")]}" or open_brackets[-1] == len(code) - 1 else " "
            if bracket in ")]}" and code.endswith(","):
                added.append((len(code) - 1,))
            if bracket == ")":
                added.append((open_brackets[-1], len(code)))
        code += between
        if bracket in "([{":
            open_brackets.append(len(code))
        elif bracket in ")]}":
            open_brackets.pop()
        code += source[start:end]
        copied_to = end
    return code, added
