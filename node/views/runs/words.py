"""Finds words in the arguments of a run, in whichever way their JSON spells them. That JSON may be cut off."""

from __future__ import annotations

import json
import re
import unicodedata

_TOKEN = re.compile(
    r'"(?P<text>(?:[^"\\]|\\u[0-9a-fA-F]{4}|\\["\\/bfnrt])*)"?(?P<colon>\s*:)?|[^\s"\[\]{},]+|\S'
)
_WORD = re.compile(r'(?:[^\s"]|"(?:[^"\\]|\\.)*"?)+')


def folded(text: str) -> str:
    return unicodedata.normalize("NFC", text).casefold()


def words_in(search: str) -> list[str]:
    """Quotes keep a word with spaces together."""
    return [word for each in _WORD.findall(folded(search)) if (word := each.replace('"', ""))]


class SearchedArguments:
    def __init__(self, arguments: str) -> None:
        self._texts: list[str] = []
        self._named: set[str] = set()
        names = [""]  # of the field that is being read, for each object that is open
        for token in _TOKEN.finditer(arguments):
            text = folded(token[0] if token["text"] is None else _unescaped(token["text"]))
            self._texts.append(text)
            if token["colon"]:
                names[-1] = text
            elif token[0] == "{":
                names.append("")
            elif token[0] == "}":
                names = names[:-1] or [""]
            elif token[0] not in ("[", "]", ","):
                paths = (".".join(names[at:]) for at in range(1, len(names)))
                whole = text.removesuffix(".0") if token["text"] is None else text
                self._named.update(f"{path}:{value}" for path in paths for value in (text, whole))

    def has(self, word: str) -> bool:
        """``order_id:7`` asks for an argument with exactly this value. Any word may be a part of one, too."""
        return word in self._named or any(word in text for text in self._texts)


def _unescaped(text: str) -> str:
    try:
        return str(json.loads(f'"{text}"'))
    except ValueError:
        return text
