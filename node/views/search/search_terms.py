"""Reads the text of a search, and decides which tasks match it. A task must match all terms.

    4711, "two words"       a whole word in an argument's value or in the key, or a part of the handler's name
    order_id:4711           an argument of this name, at any depth, has exactly this value or a list with it
    customer.city:Bonn      the same, for an argument inside of another one
    .state:paid             the same as state:paid, which the console would take for its filter

Upper and lower case differ. A term with a colon also matches as a word, because keys and URLs have colons.

Decoding each task would be slow. So each term has a *needle*: bytes that a matching message has, in whichever way
its JSON spells the text. This relies on one thing: JSON writers do not escape ASCII letters, digits or ``_.@-``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

from oncekeeper.log.items import Needles
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import ApiError

TERMS_MAX = 10
_TERM = re.compile(r'(?:([^\s:"]+):)?(?:"((?:[^"\\]|\\.)*)"?|(\S+))')
_PLAIN = re.compile(r"[0-9A-Za-z](?:[0-9A-Za-z_.@-]*[0-9A-Za-z])?")
_LETTER = "[0-9A-Za-z\u00c0-\u00d6\u00d8-\u00f6\u00f8-\u024f\u0370-\u06ff]"
"""What words are made of. Scripts that have no spaces between words are left out, so any part of them matches."""


class _Number(str):
    """A number as the JSON has it."""


_decode = json.JSONDecoder(parse_int=_Number, parse_float=_Number).decode
_Value = tuple[str, str]
"""The names that lead to a value, such as ".customer.city", and the value as text."""


class _Term:
    def __init__(self, name: str, value: str) -> None:
        self._name = name.removeprefix(".")
        self._value = value
        self.word = f"{name}:{value}" if name else value
        before = f"(?<!{_LETTER})" if re.match(_LETTER, self.word[0]) else ""
        behind = f"(?!{_LETTER})" if re.match(_LETTER, self.word[-1]) else ""
        self.is_in = re.compile(before + re.escape(self.word) + behind).search
        self.needles = _needles(value)
        self.may_be_in = re.compile(_as_word(self.needles)).search

    def fits(self, path: str, value: str) -> bool:
        is_number = isinstance(value, _Number)
        is_equal = value == self._value or (is_number and value == f"{self._value}.0")
        if is_equal and (not self._name or path.endswith(f".{self._name}")):
            return True
        return not is_number and self.is_in(value) is not None


def _needles(value: str) -> tuple[bytes, ...]:
    if plain := _PLAIN.findall(value):
        return (max(plain, key=len).encode(),)
    other = re.search(r"[^\x00-\x7f]+", value)
    return (other[0].encode(errors="replace"), b"\\u") if other else (b"",)


def _as_word(needles: tuple[bytes, ...]) -> bytes:
    """Returns a pattern that finds the needles in JSON, but not in longer words such as 47110 for 4711."""
    if len(needles) > 1 or not needles[0]:
        return b"|".join(map(re.escape, needles))
    # The letter before a word may belong to an escape. The text comes first, because that is quicker to search for.
    return rb"%b(?![0-9A-Za-z])(?:(?<![0-9A-Za-z]%b)|(?<=\\.%b)|(?<=\\u....%b))" % (
        (re.escape(needles[0]),) * 4
    )


class Terms:
    def __init__(self, text: str, key: str = "") -> None:
        """``key``: only tasks with exactly this key. Raises ApiError 400."""
        found = [
            (name, plain or re.sub(r"\\(.)", r"\1", quoted)) for name, quoted, plain in _TERM.findall(text)
        ]
        self._terms = [_Term(name, value) for name, value in found if name or value]
        if len(self._terms) > TERMS_MAX or (text and not self._terms):
            raise ApiError(400, f"text: must have 1 to {TERMS_MAX} words, not {len(self._terms)}", "text")
        self._key = key
        groups = [term.needles for term in self._terms] + [_needles(key)]
        self.needles: Needles = [group for group in groups if group[0]]

    @property
    def only_word(self) -> str:
        """The text, if it is one term and no key is wanted."""
        return self._terms[0].word if len(self._terms) == 1 and not self._key else ""

    def positions(self, batch: TaskBatch) -> Iterator[int]:
        """Yields the positions of the tasks that match, the last one first."""
        keys = batch.keys
        bodies = batch.bodies
        left = [term for term in self._terms if term.word not in batch.handler]
        some: range | list[int] = range(len(bodies))
        if self._key:
            some = [at for at, key in enumerate(keys) if key == self._key]
        for term in left:
            in_body = term.may_be_in
            in_key = term.is_in
            some = [at for at in some if in_body(bodies[at]) or (keys and in_key(keys[at]))]
        for at in reversed(some):
            asked = [term for term in left if not (keys and term.is_in(keys[at]))]
            values = _values(bodies[at]) if asked else []
            if all(any(term.fits(*value) for value in values) for term in asked):
                yield at


def _values(body: bytes) -> list[_Value]:
    try:
        left: list[tuple[str, object]] = [("", _decode(body.decode()))]
    except ValueError, RecursionError:
        return []  # no handler can read these arguments either
    values: list[_Value] = []
    while left:
        path, value = left.pop()
        if isinstance(value, dict):
            left += ((f"{path}.{name}", each) for name, each in value.items())
        elif isinstance(value, list):
            left += ((path, each) for each in value)
        else:
            values.append((path, value if isinstance(value, str) else json.dumps(value)))
    return values
