"""Writes and reads the two kinds of records in which the log keeps a run: its pages, and its summary (no I/O).

A page is ``{"v": 1, "entries": […]}``, and may have "notes" (notes.py). entries.py has the entries, and says which
format each needs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from oncekeeper.errors import LogUnusable
from oncekeeper.message.formats import too_new
from oncekeeper.runs.entries import FORMAT, Entry, Opened, RunState, encode
from oncekeeper.runs.notes import RunNotes

SUMMARY_FORMAT: Final = 1


class RunSummary(msgspec.Struct, frozen=True, omit_defaults=True):
    """Says where a history begins, and has what lists show. It is written whenever the state changes."""

    v: int
    opened: Opened
    state: RunState
    at_ms: int
    pages: int
    first_page: int = 0
    """The page of the last Restarted. Only the stream needs earlier pages."""
    is_over: bool = False
    key: str = ""
    arguments: str = ""  # the beginning of their JSON
    parent: str = ""
    halt: int = 0
    error: str = ""
    error_class: str = ""
    holds_parent: bool = False  # as in Halted


class _Numbered(msgspec.Struct, frozen=True):
    v: int


class _Page(_Numbered, frozen=True):
    entries: list[Entry]


class _NotedPage(msgspec.Struct, frozen=True):
    notes: RunNotes = msgspec.field(default_factory=RunNotes)


_decode_notes = msgspec.json.Decoder(_NotedPage)
_decode_page = msgspec.json.Decoder(_Page)
_decode_summary = msgspec.json.Decoder(RunSummary)
_decode_number = msgspec.json.Decoder(_Numbered).decode


def page_text(entries: Sequence[bytes], notes: RunNotes, version: int) -> bytes:
    noted = b',"notes":%b' % encode(notes) if notes.times or notes.values else b""
    return b'{"v":%d,"entries":[%b]%b}' % (version, b",".join(entries), noted)


def notes_in(page: bytes) -> RunNotes:
    return _decoded(page, _decode_notes).notes if b'"notes":' in page else RunNotes()


def entries_in(page: bytes) -> list[Entry]:
    return _decoded(page, _decode_page).entries


def summary_in(text: bytes) -> RunSummary:
    return _decoded(text, _decode_summary)


def _decoded[T](text: bytes, decoder: msgspec.json.Decoder[T]) -> T:
    """Raises LogUnusable."""
    try:
        if why := too_new(_decode_number(text).v, FORMAT):
            raise LogUnusable(f"the history of a workflow: {why}")
        return decoder.decode(text)
    except msgspec.DecodeError as error:
        raise LogUnusable(f"the history of a workflow is damaged: {error}") from error
