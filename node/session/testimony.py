"""After a restart: tells the ledger what the old work journals prove about the claims of former incarnations.

An *incarnation* is one run of this node, or a further number under which it has joined again. Its claims that were
never settled are *suspects*, tasks in doubt, and what it tells about them is *testimony*. The *work journals*,
files in which workers mark the start and end of each task (node/pools/evidence.py), name each claim by its number
(*fence*), and say how far it came. If the journals are complete, a claim that they do not name was never handed to
a worker. If they are not complete, nobody knows whether it has started. The node says so, because then the
handler's check can begin at once instead of waiting for a testimony that cannot come.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from attrs import define

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.dedup.suspects import SuspectRun
from oncekeeper.node.pools.evidence import Evidence
from oncekeeper.raft.ledger.commands import Fact, Testify, Testimony
from oncekeeper.raft.ledger.versions import fact_in

# These imports load all of Raft. The in-memory cluster for users' tests needs only testimonies(), so they do not
# run.
if TYPE_CHECKING:
    from oncekeeper.node.effects.proposer import Proposer
    from oncekeeper.node.ports import EvidencePart
    from oncekeeper.raft.ledger.ledger import Ledger

_log = logging.getLogger("oncekeeper.node")

IDS_MAX = 100_000  # of one Testify command


@define(eq=False, slots=False)
class Testifier:
    """Reads the journals of former incarnations each time that the node has joined, and tells the ledger what
    they prove.

    ``own_journals``: the incarnation under which this process began to write journals."""

    _node: str
    _own_journals: int
    _evidence: EvidencePart
    _ledger: Ledger
    _proposer: Proposer

    async def speak(self, incarnation: int, recovered_until: int = 0) -> None:
        """Tells the ledger what the journals of former incarnations prove, then deletes these journals.

        They prove nothing about claims up to the entry ``recovered_until``: the ledger was put back after it, so
        the task may have run under a later claim."""
        lost = (*self._ledger.suspects_of(self._node), *self._ledger.overruled_of(self._node))
        suspects = [run for run in lost if run.suspect.incarnation < incarnation]
        evidence = self._evidence
        known = evidence.incarnations()
        kept = [each for each in known if each != self._own_journals]
        read = {}
        provable = [run for run in suspects if run.suspect.fence > recovered_until]
        for claimed, writer in writers(provable, known).items():
            if writer == self._own_journals:
                continue  # we joined again without a restart: our own pools report these claims
            read[claimed] = self._unless_outdated(await evidence.read(writer))
            if read[claimed].why:
                _log.warning("the work journals of incarnation %d: %s", writer, read[claimed].why)
        for batch in testimonies(suspects, read, self._ledger.version):
            await self._proposer.propose((Testify(self._node, incarnation, batch),))
        for each in kept:
            evidence.forget(each)

    def _unless_outdated(self, found: Evidence) -> Evidence:
        """Returns no evidence if the node has lived on after the state that its journals show. ``found`` is of an
        incarnation that has claimed tasks, and so has made proposals."""
        last = found.last_proposal
        if last is None or not (found.complete or found.facts):
            return found
        if last.sequence and last.sequence >= self._ledger.highest_sequence(last.proposer):
            return found
        why = (
            "they are older than the ledger, as after a snapshot of the file system was put back. They prove "
            "nothing, so the tasks that this node had claimed are in doubt"
        )
        return Evidence(False, (), why)


def writers(suspects: Iterable[SuspectRun], known: Mapping[int, Collection[int]]) -> dict[int, int]:
    """Returns, for each number under which suspects were claimed, the incarnation that wrote their journals.

    ``known``: for each incarnation, the numbers that it joined under. Only these count: a directory that is an
    older copy has sound and complete journals too, but of another incarnation.
    """
    left = {run.suspect.incarnation for run in suspects}
    return {
        number: writer for writer, numbers in known.items() for number in sorted(left.intersection(numbers))
    }


def testimonies(
    suspects: Iterable[SuspectRun], evidence: Mapping[int, Evidence], version: int
) -> list[tuple[Testimony, ...]]:
    """Returns all testimonies about ``suspects``, in batches for Testify. ``evidence`` is by incarnation.

    ``version``: that of the ledger."""
    facts_by_fence: dict[int, RunMap[Fact]] = {}
    for each in evidence.values():
        for one in each.facts:
            facts_by_fence.setdefault(one.fence, RunMap()).set(one.ids, one.fact)
    said: list[Testimony] = []
    for run in suspects:
        found = evidence.get(run.suspect.incarnation)
        unnamed = Fact.UNKNOWN
        if found is not None and found.complete:
            unnamed = Fact.NEVER_STARTED
        at = 0
        for count, fact in facts_by_fence.get(run.suspect.fence, RunMap[Fact]()).spans(run.ids):
            told = fact or unnamed
            said.append(Testimony(run.suspect.fence, run.ids.part(at, count), fact_in(version, told)))
            at += count
    return list(_batches(_joined(said)))


def _joined(said: list[Testimony]) -> list[Testimony]:
    """Joins testimonies with the same fence and fact, so that thousands of keyed ids make only a few entries."""
    groups: dict[tuple[int, Fact], tuple[list[tuple[int, int]], list[bytes]]] = {}
    for one in said:
        runs, keys = groups.setdefault((one.fence, one.fact), ([], []))
        runs.extend(one.ids.runs)
        keys.extend(one.ids.keys)
    return [
        Testimony(fence, Ids(tuple(runs), tuple(keys)), fact)
        for (fence, fact), (runs, keys) in groups.items()
    ]


def _batches(said: list[Testimony]) -> Iterable[tuple[Testimony, ...]]:
    batch: list[Testimony] = []
    count = 0
    for one in said:
        if batch and count + len(one.ids) > IDS_MAX:
            yield tuple(batch)
            batch = []
            count = 0
        batch.append(one)
        count += len(one.ids)
    if batch:
        yield tuple(batch)
