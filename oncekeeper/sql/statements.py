"""What the text of an SQL statement tells before it runs. It cannot tell that a function in a query writes."""

from __future__ import annotations

import re

_FIRST_WORD = re.compile(r"(?:\s|\(|--[^\n]*\n|/\*.*?\*/)*([A-Za-z]*)", re.DOTALL)
_NO_CODE = re.compile(
    r"""(?<!\w)[Ee]'(?:[^'\\]|\\.)*'|'[^']*'|"[^"]*"|--[^\n]*|/\*.*?(?:\*/|\Z)|(\$(?:[^\W\d]\w*)?\$).*?(?:\1|\Z)""",
    re.DOTALL,
)
"""Texts, quoted names and comments. Each may have a semicolon, or a word of SQL."""
_CHANGES_ROWS = re.compile(
    r"\s*(WITH\b.*?[()]\s*)?(INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE)\s+[^\s(]", re.IGNORECASE | re.DOTALL
)
_RUNS_CODE = re.compile(r"\s*(CALL\b|DO\b|COPY\s+[^\s(]+\s*(\([^)]*\))?\s*FROM\b)", re.IGNORECASE)
_COMMIT = re.compile(r"\s*(COMMIT|END)(\s+(WORK|TRANSACTION))?\s*", re.IGNORECASE)
_TO_SAVEPOINT = re.compile(r"\bTO\b", re.IGNORECASE)


def first_word(statement: str) -> str:
    found = _FIRST_WORD.match(statement)
    return found[1].upper() if found else ""


def changes_rows(statement: str) -> bool:
    """Whether the text begins with a statement that inserts, changes or deletes rows."""
    return _CHANGES_ROWS.match(statement) is not None


def may_write(text: str) -> bool:
    """Whether one of the statements changes rows, or runs code that is made for that."""
    return any(changes_rows(each) or _RUNS_CODE.match(each) for each in _statements(text))


def is_only_commit(text: str) -> bool:
    found = _statements(text)
    return len(found) == 1 and _COMMIT.fullmatch(found[0]) is not None


def commits(text: str) -> bool:
    """Whether one of the statements commits the open transaction, or what the others write."""
    words = _endings(text)
    return "COMMIT" in words or ("ROLLBACK" in words and may_write(text))


def rolls_back(text: str) -> bool:
    """Whether one of the statements rolls back the whole transaction."""
    return "ROLLBACK" in _endings(text)


def _endings(text: str) -> set[str]:
    """Returns "COMMIT" and "ROLLBACK" for the statements that end a transaction in these ways."""
    found: set[str] = set()
    if ";" not in text and first_word(text) not in ("COMMIT", "END", "PREPARE", "ROLLBACK", "ABORT"):
        return found
    is_in_body = False  # the body of a trigger or function has semicolons, and ends with END
    for statement in _statements(text):
        word, *rest = statement.upper().split()
        if word == "CREATE":
            is_in_body = "BEGIN" in rest
        elif word == "END" and is_in_body:
            is_in_body = False
        elif word in ("COMMIT", "END") or (word == "PREPARE" and rest[:1] == ["TRANSACTION"]):
            found.add("COMMIT")
        elif word in ("ROLLBACK", "ABORT") and not _TO_SAVEPOINT.search(statement):
            found.add("ROLLBACK")
    return found


def _statements(text: str) -> list[str]:
    """Returns the statements without their comments, and with x in place of all that is quoted."""
    code = _NO_CODE.sub(lambda found: " " if found[0][0] in "-/" else " x ", text)
    return [each for each in code.split(";") if each.strip()]
