"""The states of a task that is neither new nor executed, and ``IdIndex``, which lists ids under a number.

The *ledger* is the record of tasks that Raft replicates. It maps each id to at most one state
(dedup/task_states.py). An id is a number, or a *key* of 16 bytes. A batch of ids (``Ids``) has *runs* of
consecutive numbers, and then keys. States are frozen and compared by content, so a run with an equal state is one
entry of the map. A *claim* is the right to run a task. Its *holder* is a node's *session* or a remote worker's
*lease* (their registrations). To *settle* is to close a claim with a result.

A claim's *fence* is the index of the Raft entry that granted it, so it grows with each claim of a task. Each state
keeps the fence of the task's last claim (0: the ledger knows of none). By it the ledger can tell whether a
settlement repeats the last one, or is about an older claim. It can also tell whether the Raft entry that it is
applying has granted a claim on this task already.

``attempt`` counts a task's attempts from 1, and from 1 again when it is revived (``Waiting.how``). ``at_ms`` is
when the task got its state, but it can move later in ``Dead``, ``Cancelled`` and ``Closed``. Times are *ledger
time*, the clock that all replicas share. A *suspect* is a task in doubt: it may or may not have taken effect
(dedup/suspects.py). A *dead letter* has failed for good. The ledger's setting ``closed_retention_ms`` (weeks) says
how long it remembers dead and cancelled tasks.

``IdIndex`` finds the ids under a fence without a walk over the whole map. So closing a session takes time for its
own claims only, not for those of the whole cluster. The index may also list ids that have another fence or state by
now, so its user must check each id in the map.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from oncekeeper.dedup.ids import Ids, joined


class OpenClaim(msgspec.Struct, frozen=True, array_like=True, tag="o", gc=False):
    """A node or remote worker has claimed the task: it may run it, or is running it."""

    fence: int
    session: int
    """The number of the claim's holder: the session of a node, or the lease of a remote worker."""
    attempt: int
    grace_ms: int = 0
    """If the holder goes silent: how long the task may still run after that session or lease has expired; 0: not at
    all. The ledger puts the task in doubt after this time plus a margin for clock drift, or as soon as the holder
    is known to have ended. Snapshots have this field from version 7 of the ledger on."""


class Waiting(msgspec.Struct, frozen=True, array_like=True, tag="w", gc=False):
    """The task may be claimed for this attempt from ``due_ms`` (ledger time) on. If a person has given it a new
    start time (a *reschedule*), it must also wait for that time, by the wall clock (raft/ledger/steering.py)."""

    fence: int
    attempt: int
    due_ms: int
    """No claim is granted before this time. A reschedule first moves it into the future, so that the task cannot
    start while its new start time is being stored. Then the reschedule moves it back to the present.

    If the task still waits ``closed_retention_ms`` after this time, the ledger looks at it again. It keeps the
    state, and sets this field to the present, if ``fence`` is not 0 or the task has a *permit* (its turn under the
    handler's option ``per``, such as a limit for each customer). It also does so if the task was postponed to a
    time that is not yet that long ago. Otherwise it forgets the state: the task counts as new, and still runs
    (raft/ledger/retention.py)."""
    how: str
    """How the task came to wait:

    - "retry": an attempt has failed.
    - "released": its holder gave the claim back without starting it.
    - "testimony": it was in doubt, and its holder has reported that it never started, or that it failed.
    - "ruled": it was in doubt, and was declared "not executed": by its handler's check (a function that looks for
      the effect), by a policy for doubts, by a person, or by the outside program that ran it.
    - "revived": it was dead or cancelled, and may run again after a person's retry (of the task or its workflow),
      or after a recovery from a backup.
    - "held": it was new, and a reschedule has blocked its claims for a moment (see ``due_ms``). ``how`` stays when
      that block ends, and has nothing to do with a holder. Rescheduling a waiting task leaves ``how`` as it is.
      A new task also gets this state when a node reports that it was postponed (raft/ledger/expiry.py).

    Decisions depend on this field: for example whether a settlement is a repeat, and whether the task may still be
    merged into another (``MergedTask``)."""
    at_ms: int  # since when it waits
    due_wall_ms: int = 0
    """When the delay before this attempt ends by the wall clock. Ledger time moves in steps, so it may reach
    ``due_ms`` a little too soon, and then this time decides. 0: there is no delay, a reschedule has ended it, or
    the time is unknown, as before version 8 of the ledger's rules."""


class Dead(msgspec.Struct, frozen=True, array_like=True, tag="d", gc=False):
    """The task was given up after this attempt: it is a dead letter."""

    fence: int
    attempt: int
    at_ms: int
    """When the task was given up. The ledger forgets it ``closed_retention_ms`` after this time, and its id then
    counts as new. To remember it for longer, the ledger sets this field to the present time. It does so if another
    task still waits for this one, or if the task log has an unread submit of this task, which would start it again
    (raft/ledger/renewal.py). It also does so if this task holds back later tasks that must run in order
    (raft/ledger/retention.py)."""


class Cancelled(msgspec.Struct, frozen=True, array_like=True, tag="x", gc=False):
    """The task was cancelled, has expired (it or its retry did not start in time), or was merged into a task that
    became a dead letter or was cancelled (``MergedTask``). It may not start until it is revived (``Waiting.how``),
    or the ledger forgets it (``at_ms``)."""

    fence: int
    by: str
    """Who or what has cancelled it, in words for people. Code recognises two causes here
    (raft/ledger/cancel_causes.py). After an expiry, the text is EXPIRED. If a task has failed that this one was
    merged into, or waited for, the text begins with LEAD_FAILED."""
    at_ms: int
    """When the task was cancelled. The ledger forgets the task ``closed_retention_ms`` after this time, and its id
    then counts as new. While another task waits for it, or the task log has an unread submit of it (as in a paused
    queue), the ledger keeps moving this field to the present time. A person's retry that began before this time is
    refused, so that a late or repeated request cannot undo a newer cancel."""


class Closed(Cancelled, frozen=True, array_like=True, tag="z", gc=False):
    """The task was a dead letter, and was given up for good: by a person, by its workflow, or by a recovery from a
    backup. It counts as cancelled, and cannot be retried, except that the retry of a workflow reopens its steps.
    ``by`` and ``at_ms`` say who has closed it, and when."""

    reason: str
    """Why it was closed."""


class MergedTask(msgspec.Struct, frozen=True, array_like=True, tag="m", gc=False):
    """The task does not run, because another one with the same value of the option ``per``, such as the same
    customer, runs in its place: with ``unique`` the one that was there first, with ``debounce`` the newest. It
    counts as executed when that task is, and is cancelled if that task becomes a dead letter or is cancelled."""

    fence: int
    merge: int
    """The number of a group of merged tasks. The ledger keeps a table from this number to the task that runs in
    their place. With ``debounce`` a newer task may replace that one. Then only the table changes, and not each
    merged task."""


class _Listed(msgspec.Struct, eq=False):
    """The ids under one number of an ``IdIndex``.

    ``count`` ids belong under the number now. ``parts`` lists them in batches, and maybe also ids that have left,
    because ``IdIndex.drop`` only lowers ``count``. ``listed`` is the number of all ids in ``parts``."""

    count: int = 0
    listed: int = 0
    parts: list[Ids] = []


class IdIndex:
    """An index that lists ids under a number.

    The ledger has one for the claims of each session or lease, and one for the suspects of each node or remote
    worker. In both, the number is the fence. In its index of merged tasks, the number is ``MergedTask.merge``. In
    its index of waiting tasks, it is the minute of ledger time after which the ledger checks whether it may forget
    them."""

    __slots__ = ("_numbers", "count")

    def __init__(self) -> None:
        self.count = 0
        """How many ids are there, under all numbers."""
        self._numbers: dict[int, _Listed] = {}
        """The ids under each number. A number without ids is removed."""

    def add(self, number: int, ids: Ids, count: int) -> None:
        """Adds ``ids`` under ``number``. They are ``count`` ids, and none of them is there yet."""
        listed = self._numbers.get(number)
        if listed is None:
            listed = self._numbers[number] = _Listed()
        listed.count += count
        listed.listed += count
        listed.parts.append(ids)
        self.count += count

    def drop(self, number: int, count: int) -> int:
        """Lowers the count under ``number`` by ``count``. The ids stay listed until ``relist`` or a count of 0.

        Returns how many ids remain there: a negative number if fewer than ``count`` were there."""
        self.count -= count
        listed = self._numbers.get(number)
        if listed is None:
            return -count
        listed.count -= count
        if listed.count == 0:
            del self._numbers[number]
        return listed.count

    def wasteful(self, number: int) -> bool:
        """Whether the list under ``number`` is long and most of its ids have left. Then call ``relist``."""
        listed = self._numbers.get(number)
        return listed is not None and listed.listed > 1024 and listed.listed > 4 * listed.count

    def relist(self, number: int, parts: list[Ids]) -> None:
        """Replaces the list under ``number`` by ``parts``, the ids that are really there."""
        listed = self._numbers[number]
        listed.parts = parts
        listed.listed = listed.count

    def numbers(self) -> list[int]:
        return sorted(self._numbers)

    def parts(self, number: int) -> tuple[Ids, ...]:
        """Returns the ids listed under ``number``: all that are there, and maybe some that have left.

        An id that left and came back may be listed twice."""
        listed = self._numbers.get(number)
        return tuple(listed.parts) if listed is not None else ()

    def count_under(self, number: int) -> int:
        listed = self._numbers.get(number)
        return listed.count if listed is not None else 0


def merged(parts: Sequence[Ids]) -> Ids:
    """Returns every id of the parts once: first the numbers, in ascending runs (start, count), and then the keys,
    ascending. All replicas get the same order. This has nothing to do with ``MergedTask``."""
    runs = joined([run for part in parts for run in part.runs])
    keys = [key for part in parts for key in part.keys]
    return Ids(runs, tuple(sorted(set(keys))) if len(keys) > 1 else tuple(keys))


def repeats(ids: Ids) -> bool:
    """Whether any id is in this batch more than once."""
    end = 0
    for start, count in ids.runs:
        if start < end:
            return _runs_overlap(ids) or len(set(ids.keys)) < len(ids.keys)
        end = start + count
    return len(ids.keys) > 1 and len(set(ids.keys)) < len(ids.keys)


def _runs_overlap(ids: Ids) -> bool:
    end = 0
    for start, count in sorted(ids.runs):
        if start < end:
            return True
        end = start + count
    return False


def cut[V](ids: Ids, spans: Sequence[tuple[int, V]]) -> Iterator[tuple[Ids, int, V]]:
    """Divides ``ids`` into one part for each of ``spans``, and yields (part, count, value).

    A span is (how many ids in a row, their common value). The spans must cover the ids in their order. The time
    grows with the number of runs, keys and spans, not with that of the ids."""
    if len(spans) == 1:
        yield ids, spans[0][0], spans[0][1]
        return
    runs = ids.runs
    keys = ids.keys
    at_run = used = at_key = 0  # the next run, how many of its ids were yielded, the next key
    for count, value in spans:
        part: list[tuple[int, int]] = []
        want = count
        while want and at_run < len(runs):
            start, length = runs[at_run]
            take = min(want, length - used)
            part.append((start + used, take))
            want -= take
            used += take
            if used == length:
                at_run += 1
                used = 0
        yield Ids(tuple(part), keys[at_key : at_key + want]), count, value
        at_key += want


def single_parts(ids: Ids) -> Iterator[Ids]:
    """Yields each run and each key of the batch by itself, in order.

    No part repeats an id, though the batch may."""
    for run in ids.runs:
        yield Ids((run,))
    for key in ids.keys:
        yield Ids((), (key,))
