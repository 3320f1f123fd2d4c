"""Stores the submits of several callers with one commit, and tells each caller the outcome of its submit.

A commit costs about the same for one task as for fifty, so submits that arrive together share one. Each submit is
still stored all or none, and gets the outcome that it would get if the submits were stored one by one, in order.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from copy import copy
from typing import NamedTuple

from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import KeyConflict, LogUnusable
from oncekeeper.log.port import TaskLog, TooLarge, UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch

Batches = Sequence[TaskBatch]
"""The tasks of one submit."""

Outcome = int | None | Exception
"""What became of one submit. If it was stored: how many of its tasks had been submitted before with the same keys,
or None if the log cannot tell. Otherwise the error of the log, such as KeyConflict, Unsent or UnknownAppend."""


class Committed(NamedTuple):
    outcomes: list[Outcome]
    """One for each submit, in their order."""
    grown: set[int]
    """The partitions that have got tasks."""


def store_together(log: TaskLog, submits: Sequence[Batches]) -> Committed:
    """Stores submits durably, in as few commits as possible. Errors are returned, and not raised."""
    done = Committed([None] * len(submits), set())
    for group in _groups(log, submits):
        _store(log, {at: submits[at] for at in group}, done)
    return done


def _groups(log: TaskLog, submits: Sequence[Batches]) -> Iterator[list[int]]:
    """Yields the numbers of the submits that can share a commit.

    A submit that repeats a key of an earlier one gets a later commit, in which it finds that key in the log."""
    rest = list(range(len(submits)))
    kinds = [log.commit_group(submit) for submit in submits] if len(rest) > 1 else []
    may_differ = len(set(kinds)) > 1 or any(batch.ids.keys for submit in submits for batch in submit)
    while may_differ and len(rest) > 1:
        group: list[int] = []
        later: list[int] = []
        seen: set[bytes] = set()
        for at in rest:
            fits = kinds[at] == kinds[rest[0]]
            if keys := [key for batch in submits[at] for key in batch.ids.keys]:
                fits = fits and seen.isdisjoint(keys)
                seen.update(keys)
            (group if fits else later).append(at)
        yield group
        rest = later
    if rest:
        yield rest


def _store(log: TaskLog, group: dict[int, Batches], done: Committed) -> None:
    batches = [batch for submit in group.values() for batch in submit]
    are_single = len(batches) == len(group) > 1 and all(len(batch.bodies) == 1 for batch in batches)
    try:
        appended, known = log.append_singles(batches) if are_single else log.append_new(batches)
    except Exception as error:  # noqa: BLE001 - it goes to the callers, who raise it
        if len(group) == 1 or _hits_all(error):
            for number, at in enumerate(group):
                done.outcomes[at] = copy(error) if number else error  # each gets a traceback of its own
            return
        for part in _apart(log, group, error):
            _store(log, part, done)
        return
    done.grown.update(each.partition for each in appended)
    for at, submit in group.items():
        if known is None:
            done.outcomes[at] = None if any(batch.keys for batch in submit) else 0
        else:
            keys = [key for batch in submit for key in batch.ids.keys] if known else ()
            done.outcomes[at] = len(known.intersection(keys))


def _hits_all(error: Exception) -> bool:
    """Whether the log itself has failed. Trying each submit alone would then only repeat the error."""
    is_of_log = isinstance(error, Unsent | UnknownAppend | LogUnusable)
    return is_of_log and not isinstance(error, TooLarge | KeyMissing)


def _apart(log: TaskLog, group: dict[int, Batches], error: Exception) -> list[dict[int, Batches]]:
    """Divides a group that has stored nothing because of one of its submits."""
    alone = set(group)
    if isinstance(error, KeyConflict):
        alone = {at for at, submit in group.items() if _is_refused(log, submit)} or alone
    others = {at: submit for at, submit in group.items() if at not in alone}
    return [part for part in (others, *({at: group[at]} for at in sorted(alone))) if part]


def _is_refused(log: TaskLog, submit: Batches) -> bool:
    try:
        log.known(submit)
    except KeyConflict, LogUnusable:
        return True
    return False
