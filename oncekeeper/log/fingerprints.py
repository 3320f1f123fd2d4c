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
from oncekeeper.message.envelope import SUBMITTED_BY_CHARS_MAX, Header, TaskBatch
from oncekeeper.message.flows import after_texts

SORTED_BYTES_MAX = 64 << 10
"""Larger bodies are compared as they are written, because a node decodes them on its event loop."""
GIVEN_ID = "\tid=given"
"""Stands at the end of ``submitted_by``, where every release keeps it. It is a stored format."""
ANY_ARGUMENTS = "\targuments=any"
"""Stands in the same place, if the submitter of a key is content with a first submit that has other arguments."""

_decode = msgspec.json.Decoder(float_hook=Decimal).decode
_encode = msgspec.json.Encoder(order="sorted", decimal_format="number").encode
_crc = google_crc32c.extend


def has_own_number(header: Header) -> bool:
    """Whether a number in ``id`` was certainly given out for this task. Oncekeeper's clients and nodes sign what
    they store, and other producers may have invented the number."""
    return bool(header.submitted_ms and header.submitted_by) and not has_given_id(header)


def has_given_id(header: Header) -> bool:
    """Whether a node has stored the task under a number that another program's request has named."""
    return header.submitted_by.endswith(GIVEN_ID)


def with_given_id(submitted_by: str) -> str:
    return submitted_by[: SUBMITTED_BY_CHARS_MAX - len(GIVEN_ID)] + GIVEN_ID


def accepts_any_arguments(batch: TaskBatch) -> bool:
    return bool(batch.keys) and batch.submitted_by.endswith(ANY_ARGUMENTS)


def shown_submitter(header: Header) -> str:
    """Returns ``submitted_by`` without the ends that only nodes need."""
    return header.submitted_by.removesuffix(GIVEN_ID).removesuffix(ANY_ARGUMENTS)


def may_be_anywhere(batch: TaskBatch) -> bool:
    """Whether tasks have keys, and something else may have chosen their partition."""
    return bool(batch.keys) and (bool(batch.per) or not has_own_number(batch))


def fingerprints_of(header: Header, bodies: tuple[bytes, ...]) -> list[bytes]:
    after = sorted(after_texts(header.after)) if header.after else []
    options = _encode((header.ttr_ms, header.priority, header.if_fails or "wait", after))
    end = _crc(0, options).to_bytes(ARGUMENTS_BYTES, "big")
    start = _crc(0, header.handler.encode())
    return [_crc(start, _sorted(body)).to_bytes(ARGUMENTS_BYTES, "big") + end for body in bodies]


def fingerprint_of(task: TaskBatch) -> bytes:
    return fingerprints_of(task, task.bodies[:1])[0]


def arguments_of(header: Header, body: bytes) -> bytes:
    """Returns the checksum of handler and arguments, with which the task's fingerprint begins."""
    return fingerprints_of(header, (body,))[0][:ARGUMENTS_BYTES]


def _sorted(body: bytes) -> bytes:
    """Returns one text for all that differ only in spaces, or in the order of their fields."""
    try:
        return _encode(_decode(body)) if len(body) <= SORTED_BYTES_MAX else body
    except (*UNDECODABLE, ArithmeticError):
        return body
