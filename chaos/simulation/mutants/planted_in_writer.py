"""Planted bugs in the shared writer, and in how programs store their submits through it."""

from __future__ import annotations

from collections.abc import Sequence

from oncekeeper.chaos.simulation.mutants.plant import Plant, edit, swap, wrap
from oncekeeper.errors import KeyConflict
from oncekeeper.log import group_commit
from oncekeeper.node.writer import rounds
from oncekeeper.storing import committer
from oncekeeper.storing.writer_protocol import NOT_STORED


def _answer_and_then_commit(requests: Sequence[rounds.Request], commit: rounds.Commit) -> set[int]:
    for request in requests:
        request.answer([None] * len(request.submits))
    return commit([submit for request in requests for submit in request.submits])[1]


WRITER = {"writer": True}

PLANTS_IN_WRITER = (
    Plant(
        "answered-before-the-commit",
        "the shared writer answers, and then commits",
        swap(rounds, "serve_round", _answer_and_then_commit),
        WRITER,
    ),
    Plant(
        "writer-knows-too-much",
        'the shared writer calls an unknown outcome "not stored"',
        swap(rounds, "MAYBE_STORED", NOT_STORED),
        WRITER,
    ),
    Plant(
        "second-try-has-the-last-word",
        'a program says "not stored" if its own try fails, though the shared writer may have stored the task',
        wrap(
            committer,
            "_after_unknown",
            lambda real, outcome: outcome if isinstance(outcome, Exception) else real(outcome),
        ),
        WRITER,
    ),
    Plant(
        "answer-of-another-program",
        "the shared writer gives all programs the answers of the first ones",
        edit(rounds, "serve_round", "at += len(request.submits)", "pass"),
        WRITER,
    ),
    Plant(
        "conflict-fails-all",
        "one key conflict fails all submits of its commit",
        wrap(group_commit, "_hits_all", lambda real, error: isinstance(error, KeyConflict) or real(error)),
        WRITER,
    ),
    Plant(
        "new-key-twice",
        "two submits of one key share a commit, and both are told that it is new",
        edit(group_commit, "_groups", "seen.update(keys)", "pass"),
        WRITER,
    ),
)
