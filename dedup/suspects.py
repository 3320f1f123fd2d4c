"""Tasks in doubt (``Suspect``), and the evidence about them. Such a task may or may not have taken effect.

The *ledger* is the replicated record of tasks, and *ledger time* the clock that its replicas share. A *claim* is
the right to run a task, and its *fence* is a number that grows with each claim of the task. Its *holder* is the
node or remote worker that had the claim. Holders register in the ledger. The holder's *incarnation* is a number
that grows when it registers again after it has lost its registration. A node's incarnation also grows with each
start. A *range id* is a task's number; a *run* is consecutive ones. Other tasks have 16 bytes as their id (a
*key*), such as the hash of an idempotency key.

A suspect stays until evidence closes it, such as *testimony* (the holder's report from its own records), the
handler's check (a user's function that looks for the effect) or its policy for doubts, or a person's decision. A
suspect that waits for a person's decision is *held*; that has nothing to do with its holder.

Three testimonies close nothing: "started", "unknown", and "ran on" (the task still ran when its silent holder
should have killed it). The suspect only records which incarnation gave them. "Finished" and "failed" close it, and
so does "never started" if no testimony was recorded before. Once an incarnation is in ``Suspect.testified``, its
later testimonies do not change the suspect.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from itertools import islice

import msgspec

from oncekeeper.dedup.claims import merged, single_parts
from oncekeeper.dedup.ids import Ids, TaskId

# The most entries in ``Suspect.testified``. A node that restarts again and again testifies "started" each time, and
# more than a few of them add no information.
TESTIMONIES_MAX = 8
HELD_WITHOUT_MESSAGE = "restore:missing"
"""``Suspect.held_by`` if a recovery from a backup holds a task without parking its message (see ``is_parked``).
That happens if the task log lacks the message. It also happens if the restored ledger has the task as failed for
good, and the task still waits in the log, but its *dead letter* (the copy that is kept for a retry) is gone. And it
happens to a debounced task that a newer one may have overtaken. If a node reads the message later, it parks the
message and holds the task in the usual way, which replaces this text."""
WAS_MISSING = "it had started, but the task log lacked it when the cluster was recovered"
"""``Suspect.held_reason`` of a task in doubt that is held as HELD_WITHOUT_MESSAGE because the task log lacks it.
The recovery has other texts for the other cases, and for a task that a running handler had submitted, but that was
not stored yet."""
WAS_OVERTAKEN = "a newer task of its value has ended since the backup, and it is unknown whether that one ran"
"""``Suspect.held_reason`` of a debounced task that a recovery holds. It must not run if the newer task has taken
effect, because its arguments are older. But it must if the newer one was cancelled."""


def is_parked(held_by: str) -> bool:
    """Whether a suspect waits for a person, with its message *parked*: stored outside of the task log's partitions,
    so that it can be appended again if the person lets the task run. Only then may a node skip the task when it
    finds it in a partition."""
    return held_by not in ("", HELD_WITHOUT_MESSAGE)


class Suspect(msgspec.Struct, frozen=True, array_like=True, tag="s"):
    """A claim that has ended without a known result (was *lost*), and the evidence about it. Times are ledger
    time."""

    fence: int
    """The fence of the claim that was lost."""
    session: int
    """The number under which the holder was registered: a node's session, or a remote worker's lease."""
    node: str
    """The name of the holder, also if that is a remote worker."""
    incarnation: int  # of the holder, when it had the claim
    attempt: int  # which attempt of the task the claim was for, from 1
    why: str
    """How the claim was lost:

    - "lapsed": the holder went silent. The word is also used if a remote worker registers again after the ledger
      has noticed its silence.
    - "replaced": a later incarnation of the holder has registered.
    - "left": the holder has signed off. A recovery from a backup signs off all holders that the backup has. The
      recovery also claims tasks itself, and then signs off, which puts these in doubt.
    - "doubt": the holder, or a node in its name, has reported a doubt, as when a worker process dies or is killed
      at the time limit. A node also reports this instead of starting a task that may have run before: so long ago
      that the ledger has forgotten it, in another queue of its handler, or as a workflow's step before a
      restore."""
    since_ms: int
    """When the claim became a suspect. Some waits count from here, such as the time for which nodes repeat a check
    that cannot tell yet."""
    testified: tuple[int, ...] = ()
    """The incarnations of ``node`` whose testimony has closed nothing, in the order in which they gave it; at most
    TESTIMONIES_MAX. If ``why`` is "doubt", the holder's report of that doubt is the first. While this is empty, a
    node waits for a testimony (at most for its setting ``testimony_wait_ms``) before it applies the policy or
    check. A remote worker's testimony counts under its incarnation plus 1 (raft/ledger/suspects.py)."""
    held_by: str = ""
    """Who has left this suspect to a person; empty if nobody has. "policy:hold": a node, whatever its reason was,
    such as the handler's policy or a check that cannot tell. "restore" or HELD_WITHOUT_MESSAGE: a recovery from a
    backup. Testimony can still close a held suspect."""
    held_reason: str = ""
    """Why a person must decide, in words for people; empty while the suspect is not held."""

    def started_by(self, incarnation: int) -> Suspect:
        """Returns the suspect with this incarnation added to ``testified``, unless that has TESTIMONIES_MAX
        already. Despite its name, it is used for each testimony that closes nothing."""
        if len(self.testified) >= TESTIMONIES_MAX:
            return self
        return msgspec.structs.replace(self, testified=(*self.testified, incarnation))

    def held_for(self, by: str, reason: str) -> Suspect:
        return msgspec.structs.replace(self, held_by=by, held_reason=reason)


class SuspectRun(msgspec.Struct, frozen=True):
    """Ids with an equal ``Suspect``. ``ids`` is one run of range ids, or one key."""

    ids: Ids
    suspect: Suspect


def sort_key(task_id: TaskId) -> tuple[int, int, bytes]:
    """Returns the sort key for the canonical order of ids: range ids ascending, then keys ascending."""
    return (0, task_id, b"") if isinstance(task_id, int) else (1, 0, task_id)


def ordered(found: Iterator[tuple[Ids, Suspect]]) -> list[SuspectRun]:
    """Returns the suspects in canonical order, split into single runs and single keys.

    Neighbouring runs with an equal ``Suspect`` are joined."""
    entries = [(part, suspect) for ids, suspect in found for part in single_parts(merged([ids]))]
    entries.sort(key=lambda entry: sort_key(next(iter(entry[0]))))
    listing: list[SuspectRun] = []
    for part, suspect in entries:
        if listing and part.runs and listing[-1].ids.runs and listing[-1].suspect == suspect:
            start, count = listing[-1].ids.runs[0]
            next_start, next_count = part.runs[0]
            if start + count == next_start:
                listing[-1] = SuspectRun(Ids(((start, count + next_count),)), suspect)
                continue
        listing.append(SuspectRun(part, suspect))
    return listing


def page(listing: list[SuspectRun], after: TaskId | None, limit: int) -> tuple[SuspectRun, ...]:
    """Returns the first ``limit`` ids of a listing that come after ``after`` (None: from the start). The listing
    must come from ``ordered``."""
    taken: list[SuspectRun] = []
    room = limit
    first = 0 if after is None else bisect_right(listing, sort_key(after), key=_last)
    for entry in islice(listing, first, None):
        if room <= 0:
            break
        ids = entry.ids
        if ids.runs:
            start, count = ids.runs[0]
            if isinstance(after, int) and start <= after:
                start, count = after + 1, start + count - after - 1
            ids = Ids(((start, min(count, room)),))
        taken.append(SuspectRun(ids, entry.suspect))
        room -= len(ids)
    return tuple(taken)


def _last(entry: SuspectRun) -> tuple[int, int, bytes]:
    ids = entry.ids
    return sort_key(sum(ids.runs[0]) - 1 if ids.runs else ids.keys[0])
