"""The tables of the history file (node/history/history_file.py), and how attempts and events become their rows."""

from __future__ import annotations

import logging
from typing import Any

import msgspec

from oncekeeper.dedup.ids import Ids
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import InvalidTask
from oncekeeper.node.history.model import (
    Attempt,
    Ending,
    EventKind,
    OutputLine,
    RecordedEvent,
)
from oncekeeper.node.history.sealed_texts import NO_RESULT, SealedTexts
from oncekeeper.worker.causes import Cause, cause_of_text

FORMAT = 1
"""Raise this number only for a change that would break earlier releases, because they refuse a file with a higher
number. New columns and tables (``ADDED``) do not break them, so a cluster can go back to an earlier release."""

SCHEMA = """
CREATE TABLE attempts (
    row INTEGER PRIMARY KEY, ids BLOB NOT NULL, queue TEXT NOT NULL, handler TEXT NOT NULL,
    node TEXT NOT NULL, fence INTEGER NOT NULL, attempt INTEGER NOT NULL, claimed_ms INTEGER NOT NULL,
    started_ms INTEGER NOT NULL, ended_ms INTEGER NOT NULL, ending INTEGER NOT NULL, results BLOB,
    error TEXT NOT NULL, trace TEXT NOT NULL, traceparent TEXT NOT NULL
);
CREATE INDEX attempts_by_ending ON attempts (ending);
CREATE TABLE events (
    row INTEGER PRIMARY KEY, idx INTEGER NOT NULL, number INTEGER NOT NULL, kind INTEGER NOT NULL,
    ids BLOB NOT NULL, at_ms INTEGER NOT NULL, fence INTEGER NOT NULL, node TEXT NOT NULL,
    incarnation INTEGER NOT NULL, what TEXT NOT NULL, by TEXT NOT NULL, reason TEXT NOT NULL,
    UNIQUE (idx, number)
);
CREATE TABLE attempts_runs (
    first INTEGER, count INTEGER, row INTEGER, PRIMARY KEY (first, row)
) WITHOUT ROWID;
CREATE TABLE attempts_keys (key BLOB, row INTEGER, PRIMARY KEY (key, row)) WITHOUT ROWID;
CREATE TABLE events_runs (
    first INTEGER, count INTEGER, row INTEGER, PRIMARY KEY (first, row)
) WITHOUT ROWID;
CREATE TABLE events_keys (key BLOB, row INTEGER, PRIMARY KEY (key, row)) WITHOUT ROWID;
"""
# Failures are counted by the hour when they are written. So no query has to count rows of ``attempts``.
ADDED = """
ALTER TABLE attempts ADD COLUMN cause TEXT NOT NULL DEFAULT '';
CREATE INDEX attempts_by_cause ON attempts (cause, row) WHERE cause <> '';
CREATE TABLE causes (id TEXT PRIMARY KEY, title TEXT NOT NULL, place TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE cause_hours (
    hour_ms INTEGER, cause TEXT, handler TEXT, failed INTEGER NOT NULL, gave_up INTEGER NOT NULL,
    first_ms INTEGER NOT NULL, last_ms INTEGER NOT NULL, PRIMARY KEY (hour_ms, cause, handler)
) WITHOUT ROWID;
"""
OUTPUTS = """
CREATE TABLE IF NOT EXISTS outputs (
    row INTEGER PRIMARY KEY, task TEXT NOT NULL, fence INTEGER NOT NULL, attempt INTEGER NOT NULL,
    at_ms INTEGER NOT NULL, lines BLOB NOT NULL
);
CREATE INDEX IF NOT EXISTS outputs_by_task ON outputs (task);
"""
ATTEMPT_COLUMNS = (
    "row, ids, queue, handler, node, fence, attempt, claimed_ms, started_ms, ended_ms, ending, results,"
    " error, trace, traceparent, cause"
)
LISTED_COLUMNS = ATTEMPT_COLUMNS.replace("results", "NULL")  # no list shows them, and they may be large

_ENDINGS = {int(each): each for each in Ending}  # quicker than to call Ending
CAUSE_COLUMNS = "(SELECT title FROM causes WHERE id = cause), (SELECT place FROM causes WHERE id = cause)"
EVENT_COLUMNS = "row, idx, number, kind, ids, at_ms, fence, node, incarnation, what, by, reason"

SEALED_COLUMNS = (
    ("attempts", "results"),
    ("attempts", "error"),
    ("attempts", "trace"),
    ("events", "reason"),
    ("causes", "title"),
)
"""The encrypted columns. The tables in PostgreSQL have the same ones."""

encode = msgspec.msgpack.Encoder().encode
decode_ids = msgspec.msgpack.Decoder(Ids).decode
_decode_lines = msgspec.msgpack.Decoder(tuple[OutputLine, ...]).decode
_decode_results = msgspec.msgpack.Decoder(tuple[bytes, ...]).decode


def storable(text: str) -> str:
    # Texts of exceptions may contain lone surrogates. SQLite cannot store them,
    # so without this the same rows would be tried for ever.
    return text.encode(errors="replace").decode()


def attempt_row(row: int, a: Attempt, texts: SealedTexts) -> tuple[object, ...]:
    results = None if a.results is None else texts.seal_bytes(encode(a.results))
    head = (row, encode(a.ids), a.queue, a.handler, a.node, a.fence, a.attempt)
    how = (a.claimed_ms, a.started_ms, a.ended_ms, int(a.ending), results)
    cause = a.cause.id if a.cause is not None else ""
    error = texts.seal(storable(a.error))
    trace = texts.seal(storable(a.trace))
    return (*head, *how, error, trace, a.traceparent, cause)


def event_row(row: int, e: RecordedEvent, texts: SealedTexts) -> tuple[object, ...]:
    head = (row, e.index, e.number, int(e.kind), encode(e.ids), e.at_ms, e.fence)
    return (*head, e.node, e.incarnation, e.what, storable(e.by), texts.seal(storable(e.reason)))


def attempt_from(row: tuple[Any, ...], texts: SealedTexts, waits: bool = False) -> Attempt:
    """Raises KeyMissing if the results need the key, or with ``waits`` if anything does."""
    _, ids, queue, handler, node, fence, attempt, claimed, started, ended, ending, results, *rest = row
    error, trace, traceparent, cause, title, place = rest
    error = texts.show(error, waits)
    trace = texts.show(trace, waits)
    try:
        known = None if results is None else _decode_results(texts.ring.open(results))
    except InvalidTask as lost:
        known = None
        error = f"{NO_RESULT}: {lost.rule}"
    head = decode_ids(ids), queue, handler, node, fence, attempt
    ended_so = claimed, started, ended or claimed, _ENDINGS[ending], known
    why = None
    if cause and title is None:
        # A cause is deleted with its last hour, and rows are not always in time order.
        why = Cause(cause, cause_of_text(error).title)
    elif cause:
        why = Cause(cause, texts.show(title, waits), place)
    return Attempt(*head, *ended_so, error, trace, traceparent, why)


def output_lines(packed: bytes, at_ms: int, texts: SealedTexts) -> tuple[OutputLine, ...]:
    """Decrypts and decodes the lines. If that is not possible, returns one line that says why."""
    try:
        return _decode_lines(texts.ring.open(packed))
    except (KeyMissing, InvalidTask) as error:
        return (OutputLine(at_ms, logging.ERROR, f"({error})"),)


def event_from(row: tuple[Any, ...], texts: SealedTexts, waits: bool = False) -> RecordedEvent:
    _, index, number, kind, ids, *rest, reason = row
    told: tuple[Any, ...] = *rest, texts.show(reason, waits)
    return RecordedEvent(index, number, EventKind(kind), decode_ids(ids), *told)
