"""One round of the shared writer: it stores all requests that have arrived, and only then answers them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from oncekeeper.errors import KeyConflict, LogUnusable, SubmitFailed
from oncekeeper.log.group_commit import Batches, Outcome
from oncekeeper.log.port import Unsent
from oncekeeper.storing.writer_protocol import MAYBE_STORED, NOT_STORED

Commit = Callable[[Sequence[Batches]], tuple[list[Outcome], set[int]]]
"""Does ``store_together`` of oncekeeper/log/group_commit.py."""


class Request(NamedTuple):
    submits: Sequence[Batches]
    answer: Callable[[list[int | None]], None]


def serve_round(requests: Sequence[Request], commit: Commit) -> set[int]:
    """Returns the partitions that have grown."""
    outcomes, grown = commit([submit for request in requests for submit in request.submits])
    known = [_answer_to(outcome) for outcome in outcomes]
    at = 0
    for request in requests:
        request.answer(known[at : at + len(request.submits)])
        at += len(request.submits)
    return grown


def _answer_to(outcome: Outcome) -> int | None:
    if not isinstance(outcome, Exception):
        return outcome
    is_sure = isinstance(outcome, Unsent | KeyConflict | LogUnusable | SubmitFailed)
    return NOT_STORED if is_sure else MAYBE_STORED
