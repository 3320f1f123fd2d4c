"""Cuts long texts. A text that was cut has MARK where something is missing, and is no longer than asked for."""

from __future__ import annotations

from collections.abc import Sequence

MARK = "…"
QUOTED_CHARS = 80
"""The most that an error repeats of a wrong value."""


def cut(text: str, chars_max: int) -> str:
    """Returns the text, or its beginning."""
    return text if len(text) <= chars_max else text[: chars_max - 1] + MARK


def cut_start(text: str, chars_max: int) -> str:
    """Returns the text, or its end."""
    return text if len(text) <= chars_max else MARK + text[1 - chars_max :]


def cut_bytes(text: bytes, bytes_max: int, errors: str = "ignore") -> str:
    """Decodes UTF-8, or its beginning. ``errors`` is for the bytes that are no UTF-8, as in ``bytes.decode``."""
    if len(text) <= bytes_max:
        return text.decode("utf-8", errors)
    end = bytes_max - len(MARK.encode())
    for _ in range(3):  # not in the middle of a character
        end -= text[end] & 0xC0 == 0x80
    return text[:end].decode("utf-8", errors) + MARK


def quoted(value: object, chars_max: int = QUOTED_CHARS) -> str:
    """Returns a wrong value as an error shows it."""
    return repr(cut(str(value), chars_max))


def listed(names: Sequence[str], count_max: int) -> str:
    """Returns the names, or the first ones, with commas."""
    return ", ".join(names[:count_max]) + (f" {MARK}" if len(names) > count_max else "")
