"""Checks the numbers, names and texts in a command, before the *ledger* (the cluster's replicated state) carries
it out."""

from __future__ import annotations

from typing import NoReturn

NAME_CHARS_MAX = 256
TEXT_BYTES_MAX = 4096


class BadInput(Exception):
    """A command breaks a rule, and will be answered ``Rejected``. Raised before the command is carried out."""


def reject(reason: str) -> NoReturn:
    raise BadInput(reason)


def check_number(field: str, number: int, low: int, high: int) -> None:
    if not low <= number <= high:
        reject(f"{field}={number} must be from {low} to {high}")


def check_name(field: str, name: str) -> None:
    if not 1 <= len(name) <= NAME_CHARS_MAX or not name.isprintable():
        reject(f"{field} must be 1 to {NAME_CHARS_MAX} printable characters")


def check_text(field: str, text: str, bytes_max: int = TEXT_BYTES_MAX) -> None:
    """Raises BadInput if a free text has more than ``bytes_max`` bytes in UTF-8, or cannot be encoded at all. With
    a text that cannot be encoded, no snapshot of the ledger could be made."""
    if len(text) > bytes_max or len(text.encode(errors="replace")) > bytes_max:
        reject(f"{field} has {len(text)} characters: at most {bytes_max} bytes are allowed")
    if not text.isascii() and any("\ud800" <= char <= "\udfff" for char in text):
        reject(f"{field} holds a surrogate, which is no character")
