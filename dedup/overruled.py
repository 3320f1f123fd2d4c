"""What the ledger remembers of claims that were resolved as "not executed" while their holder was silent.

A *claim* is the right to run a task, and the *ledger* is the replicated record of claims. If a claim ends without a
known result (is *lost*), its task is in doubt (a ``Suspect``). The handler's check (a function that looks for the
effect), its policy for doubts or a person may then say "not executed". The claim is *overruled* if its *holder*,
the node or remote worker that had it, was *silent*: the claim was lost because the holder timed out or registered
anew, not because it signed off or reported the doubt itself. Such a holder may only have been frozen, and may still
report that the task has finished (raft/ledger/late_reports.py). Without this memory, that report would look like
the repetition of an old result.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from oncekeeper.dedup.claims import cut
from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.dedup.suspects import Suspect

OVERRULED_SINCE: Final = 8
"""The first version of the ledger that remembers overruled claims."""


class Overruled(msgspec.Struct, frozen=True, array_like=True):
    """One claim that was resolved as "not executed"."""

    suspect: Suspect  # as it was when it was resolved, but without its text for people (``held_reason``)
    at_ms: int  # when that was, in *ledger time*: by the ledger's own clock
    may_repeat: bool
    """Whether the resolution said that a second run does no harm. Then a late report makes no ``LateEffect``. A
    node says so if the handler's policy is ``on_doubt="rerun"``, or if the handler has a ready-made check, such as
    ``checks.sql``, that rolls back the effect of a second attempt. After a person's decision it is always False."""


class LateEffect(msgspec.Struct, frozen=True, array_like=True):
    """An overruled attempt has gone on after all, so its task may have taken effect twice. The ledger makes no such
    note if ``may_repeat`` is set, or if the attempt reports success while the task still waits for its next one. In
    the latter case the task just counts as executed."""

    fence: int
    """The number of the overruled claim. Later claims of the task have higher numbers."""
    node: str  # the name of that claim's holder
    attempt: int  # which attempt of the task it was, from 1
    has_finished: bool
    """True: the attempt has succeeded. False: it still ran after its *grace*, the time after which a silent holder
    must kill it, and nobody knows how far it came."""
    at_ms: int
    """When the ledger heard of the effect (ledger time). A dismissal (see below) replaces this by its own time. The
    ledger forgets only dismissed effects, ``closed_retention_ms`` (a setting; weeks) after this time."""
    dismissed_by: str = ""
    """The person who has dealt with the effect, so that it needs no more attention. Empty until then."""
    reason: str = ""  # why it was dismissed


class OverruledClaims:
    """The overruled claims. Each is kept until its holder reports what became of the task. Two reports are ignored,
    because "finished" may still follow: "unknown", and a *settlement* (the holder's request to close its claim)
    that says only "started". The ledger also drops claims after its setting ``closed_retention_ms`` (weeks), or if
    there are more than ENTRIES_MAX (raft/ledger/late_reports.py)."""

    def __init__(self, rows: Iterable[tuple[Ids, Overruled]] = ()) -> None:
        self.by_holder: dict[int, RunMap[Overruled]] = {}
        """The overruled claims by task id, under the number of the session (of a node) or lease (of a remote
        worker) that held them."""
        self._nodes: dict[int, str] = {}
        """The name of the node or remote worker, by the same number. A holder that has registered anew reports
        under its name, so its old claims must be found by that."""
        for ids, claim in rows:
            self.add(ids, claim)

    @property
    def entries(self) -> int:
        """How many entries are stored. Consecutive ids with an equal claim are one entry."""
        return sum(claims.runs for claims in self.by_holder.values())

    def add(self, ids: Ids, claim: Overruled) -> None:
        holder = claim.suspect.session
        self.by_holder.setdefault(holder, RunMap()).set(ids, claim)
        self._nodes[holder] = claim.suspect.node

    def holders_named(self, node: str) -> list[int]:
        return sorted(holder for holder, name in self._nodes.items() if name == node)

    def find(self, holder: int, fence: int, ids: Ids) -> list[tuple[Ids, Overruled]]:
        """Returns (ids, their claim) for those of the ids whose claim with this holder and number (``fence``) was
        overruled."""
        claims = self.by_holder.get(holder)
        parts = () if claims is None else cut(ids, claims.spans(ids))
        return [(part, claim) for part, _, claim in parts if claim and claim.suspect.fence == fence]

    def remove(self, ids: Ids, claim: Overruled) -> None:
        holder = claim.suspect.session
        self.by_holder[holder].remove(ids)
        if not self.by_holder[holder]:
            del self.by_holder[holder], self._nodes[holder]

    def rows(self) -> Iterator[tuple[Ids, Overruled]]:
        """Yields all claims, sorted by holder and id, so that all replicas get the same order."""
        for holder in sorted(self.by_holder):
            yield from self.by_holder[holder].items()
