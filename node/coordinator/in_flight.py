"""What this node has begun and not finished: claimed ids, and proposals without an answer (no I/O).

- ``ClaimedIds``: the ids that this node has claimed or is claiming, until the claim is refused or settled.
- ``Ticket``: a *proposal* (commands that go to the ledger together) that is not answered yet.

A *claim* is the grant of the *ledger* (the cluster's replicated record of tasks) to run a task, and a *settlement*
tells the ledger how the attempt has ended. With ``per``, a task also needs a *permit* for its value, such as one
customer. A *piece* is a part of one batch of tasks, or single tasks that the node has joined. A task is *in doubt*
if nobody knows whether it has taken effect. It then waits for a *ruling*, which says "executed" or "not executed",
or leaves that to a person.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.node.coordinator.base.settlements import Closing
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.waiting.admissions import Admitting
from oncekeeper.raft.ledger.limits import Scopes


class ClaimedIds:
    """The ids that this node has claimed or is claiming. Each is in here at most once. That includes tasks which
    another node has claimed for a remote worker, once this node has taken over the wait for their result. An id
    also leaves before its settlement, if this node gives up the wait for a remote worker's result.

    If a node repeats a claim for its own workers, the ledger grants it again. So if the log has a task twice, both
    copies would be granted and run at the same time; this class lets only one of them be claimed.
    """

    def __init__(self) -> None:
        self._open: RunMap[int] = RunMap()
        """The ids, as keys of a map that keeps ranges compact. The values are all 1."""

    def __len__(self) -> int:
        return len(self._open)

    def take(self, piece: TaskSlice) -> tuple[list[TaskSlice], list[TaskSlice]]:
        """Returns the parts whose ids were free and are now taken, and the other parts."""
        free: list[TaskSlice] = []
        others: list[TaskSlice] = []
        ids = piece.ids
        if len(ids.keys) > 1 and len(set(ids.keys)) < len(ids.keys):
            for at in range(piece.count):
                taken, refused = self.take(piece.part(at, 1))
                free += taken
                others += refused
            return free, others
        at = 0
        for count, is_open in self._open.spans(ids):
            part = piece.part(at, count)
            at += count
            if is_open is None:
                self._open.set(part.ids, 1)
                free.append(part)
            else:
                others.append(part)
        return free, others

    def leave(self, piece: TaskSlice) -> None:
        self._open.remove(piece.ids)


class Claiming(msgspec.Struct):
    """The tasks of one Claim command. They all have the same ``scopes``."""

    scopes: Scopes
    """The queue and the handler, as far as they have a limit of rate or concurrency, such as "queue:mail". Empty:
    neither has, which the next fields call "without limits"."""
    asked_ms: int
    """When the claim was proposed (monotonic clock)."""
    start_within_ms: int
    """Under a limit of rate, a task that starts late would add to the starts of the next window. So it is given
    back unless it starts within this time after ``asked_ms``. That includes a rate of ``per``, which is not in
    ``scopes``. 0: no rate holds, and it may start at any time."""
    lane: int = 0
    """The number of the pool of workers for which the tasks are claimed. If a limit refuses the claim, the ledger
    queues this pool up for that limit. It is 0 and unused without limits."""
    sort_key: tuple[int, int] = (0, 0)
    """How urgent the first task is: since when it is ready (wall clock, made earlier by a priority), and a number
    that breaks ties. The lowest is first among those that wait for the limit. It is unused without limits."""
    lease: int = 0
    """The ledger's number for the remote worker that shall hold the claim; 0: this node holds it."""
    needs_permit: bool = False
    """Whether the tasks have a rule of ``per``, so that the ledger grants each only if it has a permit."""
    grace_ms: int = 0
    """The holder of the claim, this node or a remote worker, may fail to renew its registration in the ledger. The
    tasks may run on for this long after it has expired. Then they are stopped and put in doubt (graces.py). 0: no
    extra time."""
    is_at_once: bool = False
    """Whether the same proposal asks for the permits of the tasks. If the claim is refused, they may then have no
    permit either, and go straight back to wait for one."""
    after: Ids | None = None
    """The tasks for which these wait, if the same proposal settles them. The ledger rejects the claim unless they
    are executed. None: there is no such condition."""
    pieces: list[TaskSlice] = msgspec.field(default_factory=list)
    """The tasks, in the order of the command's ids."""

    @property
    def start_by_ms(self) -> int:
        """When ``start_within_ms`` ends (monotonic clock); 0: there is no such time."""
        return self.asked_ms + self.start_within_ms if self.start_within_ms else 0


class Ticket(msgspec.Struct):
    """What one proposal asked of the ledger, in the order of its commands: settlements, rulings, some permits,
    claims, other permits, declared limits. Further commands may follow, whose answers do not matter.

    Permits stand before the claims if the proposal also claims their tasks. So do those of tasks with ``unique``:
    the ledger *merges* such a task into an earlier one of its value, which then runs for both, and with
    ``unique="waiting"`` it does that only until the earlier one is claimed."""

    session: int
    """This node's session, its registration in the ledger, when it made the proposal; 0: it had none, and so
    claimed nothing. If the node has lost it by the time of the answer, it gives the granted tasks back without
    starting them."""
    settles: list[list[Closing]] = msgspec.field(default_factory=list)
    """The tasks of each Settle."""
    rulings: list[list[TaskSlice]] = msgspec.field(default_factory=list)
    """The tasks of each command that decides a doubt (Rule), or cancels tasks (Expire, Cancel). Whatever the answer
    is, the node then looks them up in the ledger again."""
    claims: list[Claiming] = msgspec.field(default_factory=list)
    admits: list[Admitting] = msgspec.field(default_factory=list)
    """The tasks of each request for permits, whether it stands before the claims (``goes_first``) or after them."""
    declares: int = 0
    """How many commands it has that set or remove limits which the application declares. Their answers are not
    read. But the node claims no task under these limits until the proposal is answered, so it must know whether
    there are any."""

    def pieces(self) -> Iterator[TaskSlice]:
        yield from (closing.piece for closings in self.settles for closing in closings)
        yield from (piece for pieces in self.rulings for piece in pieces)
        yield from (piece for claiming in self.claims for piece in claiming.pieces)
        yield from (piece for admitting in self.admits for piece in admitting.unclaimed())
