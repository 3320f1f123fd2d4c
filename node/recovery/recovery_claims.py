"""Changes the state of tasks in the ledger, for the recovery of a cluster (node/recovery/task_recovery.py).

The ledger puts a task in doubt, or ends it, only if somebody has claimed it. So the recovery claims the tasks, in a
session of its own that ends at once. Nothing runs under these claims. A *session* is a node's registration in the
ledger, and a *fence* is the number of a claim, which the report of its end must name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from oncekeeper.dedup.ids import Ids
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.raft.ledger.answers import Answered, Joined, Outcome
from oncekeeper.raft.ledger.commands import (
    Claim,
    Command,
    Hold,
    Join,
    Leave,
    Result,
    Rule,
    Settle,
    Settlement,
    Verdict,
)
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.limits import ANY_REVISION

SESSION_MS = 60_000  # the timeout of the sessions in which the recovery claims tasks
CLAIM_IDS = 16_000
"""The most ids of one command. A Raft entry may have them in four commands, as in ``hold``. A larger entry would
be refused every time. ``doubt`` divides its ids; callers of the other methods must stay within it."""


@dataclass(frozen=True, slots=True)
class RecoveryClaims:
    config: NodeConfig
    ledger: Ledger  # this node's replica; it tells the newest version of the rules that this program knows
    proposer: Proposer
    incarnation: int
    """The number of one start of this node. The ledger asks a node what has become of the claims of each start.
    The recovery has a number of its own, which no record of started tasks has. So no node says "never started"
    of a task that the recovery has put in doubt."""

    async def doubt(self, found: Iterable[Ids]) -> None:
        """Claims the tasks in a session that ends at once, so that they are in doubt. Tasks that have ended in
        the ledger stay as they are."""
        for ids in in_batches(found):
            session, _ = await self._claim(ids)
            await self.proposer.propose((Leave(session),))

    async def close(self, ids: Ids, result: Result, *before: Command) -> None:
        """Claims the tasks, and settles them with this result. ``before``: commands to apply ahead of the claim."""
        session, fence = await self._claim(ids, *before)
        await self.proposer.propose((Settle(session, (Settlement(fence, ids, result),)), Leave(session)))

    async def hold(self, ids: Ids, by: str, reason: str, *before: Command) -> None:
        """Puts the tasks in doubt, and lets them wait for a person. ``before``: as in ``close``. All is one entry,
        because after a crash in between, the next recovery could take them for ordinary tasks."""
        held = Rule(ids, Verdict.HELD, by, reason)
        await self._claim(ids, *before, then=lambda session: (Leave(session), held))

    async def _claim(
        self, ids: Ids, *before: Command, then: Callable[[int], tuple[Command, ...]] = lambda _: ()
    ) -> tuple[int, int]:
        """Returns the session and the fence. Also claims tasks that wait for a retry, or for the time of a
        reschedule. ``Hold(ids, 0)`` ends those waits for this claim. The ledger keeps a reschedule's time apart, so
        a task that turns out not to have run still waits for it. ``then`` takes the session, and returns commands
        to apply right after the claim."""
        config = self.config
        join = Join(config.node_id, self.incarnation, SESSION_MS, False, str(config.http), self.ledger.speaks)
        (joined,) = (await self.proposer.propose((join,))).answers
        if not isinstance(joined, Joined):
            raise TypeError(f"a Join was answered by {joined!r}")
        claim = Claim(joined.session, ids, revision=ANY_REVISION)
        make_due = Hold(ids, 0)
        effects = await self.proposer.propose((*before, make_due, claim, *then(joined.session)))
        answer = effects.answers[len(before) + 1]
        if not isinstance(answer, Answered):
            raise TypeError(f"a Claim was answered by {answer!r}")
        if any(span.outcome is Outcome.LAPSED for span in answer.spans):
            # LAPSED: our session is over already. A node on another machine has begun to recover, too, and the
            # begin of a recovery ends all sessions.
            return await self._claim(ids, *before, then=then)
        granted = (span.fence for span in answer.spans if span.outcome is Outcome.GRANTED)
        return joined.session, next(granted, 0)


def in_batches(found: Iterable[Ids]) -> Iterator[Ids]:
    """Yields all ids, in batches that fit into one claim."""
    some = list(found)
    ids = Ids(tuple(run for ids in some for run in ids.runs), tuple(key for ids in some for key in ids.keys))
    for at in range(0, len(ids), CLAIM_IDS):
        yield ids.part(at, CLAIM_IDS)
