"""Takes a task's arguments out of the text of its error (no I/O).

An error seldom has an argument as it was submitted: it may be cut, escaped, or have other spaces. So we do not look
for whole texts. Each word of the error goes that has a piece in common with a text of the arguments.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby

PIECE_CHARS = 4
_PART = re.compile(r"[^\W_]+")


def without_argument_texts(error: str, arguments: dict[str, object]) -> str:
    """Returns the error with ``<name>`` in the place of the words that may come from the argument of that name."""
    owners: dict[str, str] = {}
    for name, value in arguments.items():
        shown = f"<{name}>" if name.isidentifier() else "<text>"
        forms = (form for text in _texts(value) for form in {text, repr(text)[1:-1]})
        for word in {word for form in forms for word in form.casefold().split()}:
            owners.update(dict.fromkeys(_pieces(word, PIECE_CHARS), shown))

    def owner(word: str) -> str:
        # The shorter pieces find a short argument inside of a longer word.
        pieces = (
            piece for size in (PIECE_CHARS, PIECE_CHARS - 1) for piece in _pieces(word.casefold(), size)
        )
        return next((owners[piece] for piece in pieces if piece in owners), "")

    return " ".join(name or " ".join(words) for name, words in groupby(error.split(), owner))


def _pieces(word: str, size: int) -> Iterator[str]:
    yield word
    yield from _PART.findall(word)
    yield from (word[at : at + size] for at in range(len(word) - size + 1))


def _texts(argument: object) -> Iterator[str]:
    """Yields all texts in an argument, also the keys of its dicts."""
    waiting = [argument]
    while waiting:
        value = waiting.pop()
        if isinstance(value, str):
            yield value
        elif isinstance(value, dict):
            waiting += (*value, *value.values())
        elif isinstance(value, list):
            waiting += value
