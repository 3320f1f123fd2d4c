"""Names the errors of decoding JSON, and turns them into a field and a rule for people."""

from __future__ import annotations

import re

import msgspec

from oncekeeper.message.nesting import DEPTH_RULE
from oncekeeper.text.cutting import cut

_EXPLAINED_CHARS = 300  # the most that an error quotes of a wrong message
UNDECODABLE = (msgspec.MsgspecError, RecursionError, UnicodeDecodeError)
"""What decoding JSON raises: RecursionError for more nested brackets than the thread's stack holds,
UnicodeDecodeError for text that is not UTF-8."""
_AT = re.compile(r"(?s)(.*?)(?: - at `(?:key in )?\$?(.*)`)?")
_FIELD = re.compile(r"Object (missing required|contains unknown) field `(.*)`")


def explain(error: Exception, whole: str) -> tuple[str, str]:
    """Returns a decoding error as (field, rule). ``whole`` is the field's name if the error is about the whole
    text."""
    said = str(error)
    if isinstance(error, UnicodeDecodeError) or "UTF-8" in said:
        return whole, "must be UTF-8"  # a fixed text, because msgspec's differs between releases
    if isinstance(error, RecursionError):
        return whole, DEPTH_RULE
    match = _AT.fullmatch(said)
    text, path = (match[1], match[2] or "") if match else (said, "")
    if about := _FIELD.fullmatch(text):
        path += "." + about[2]
        text = "missing" if about[1].startswith("missing") else "unknown field"
    else:
        text = (text if text.startswith("JSON") else text[:1].lower() + text[1:]).replace("`", "")
    return cut(path.lstrip("."), _EXPLAINED_CHARS) or whole, cut(text, _EXPLAINED_CHARS)
