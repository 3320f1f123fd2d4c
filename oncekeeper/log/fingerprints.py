"""Computes the fingerprints by which the ledger tells the submits of one id apart (dedup/first_submits.py).

Nodes of several releases compare them, so the way in which they are computed must never change. They leave out what
changes when a node stores a task again, and what only tells when and by whom it was submitted.
"""

from __future__ import annotations

from decimal import Decimal

import google_crc32c
import msgspec

from oncekeeper.dedup.first_submits import ARGUMENTS_BYTES
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.message.envelope import Header, TaskBatch
from oncekeeper.message.flows import after_texts

SORTED_BYTES_MAX = 64 << 10
"""Larger bodies are compared as they are written, because a node decodes them on its event loop."""

_decode = msgspec.json.Decoder(float_hook=Decimal).decode
_encode = msgspec.json.Encoder(order="sorted", decimal_format="number").encode
_crc = google_crc32c.extend


def has_own_number(header: Header) -> bool:
    """Whether a number in ``id`` was certainly given out for this task. Oncekeeper's clients and nodes sign what
    they store, and other producers may have invented the number."""
    return bool(header.submitted_ms and header.submitted_by)


def fingerprints_of(header: Header, bodies: tuple[bytes, ...]) -> list[bytes]:
    after = sorted(after_texts(header.after)) if header.after else []
    options = _encode((header.ttr_ms, header.priority, header.if_fails or "wait", after))
    end = _crc(0, options).to_bytes(ARGUMENTS_BYTES, "big")
    start = _crc(0, header.handler.encode())
    return [_crc(start, _sorted(body)).to_bytes(ARGUMENTS_BYTES, "big") + end for body in bodies]


def fingerprint_of(task: TaskBatch) -> bytes:
    return fingerprints_of(task, task.bodies[:1])[0]


def _sorted(body: bytes) -> bytes:
    """Returns one text for all that differ only in spaces, or in the order of their fields."""
    try:
        return _encode(_decode(body)) if len(body) <= SORTED_BYTES_MAX else body
    except (*UNDECODABLE, ArithmeticError):
        return body
