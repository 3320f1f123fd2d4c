"""What this node has begun and not finished: claimed ids, and proposals without an answer (no I/O).

- ``ClaimedIds``: the ids that this node has claimed or is claiming, until the claim is refused or settled.
- ``Ticket``: a *proposal* (commands that go to the ledger together) that is not answered yet.

A *claim* is the grant of the *ledger* (the cluster's replicated record of tasks) to run a task, and a *settlement*
tells the ledger how the attempt has ended. With ``per``, a task also needs a *permit* for its value, such as one
customer. A *piece* is a part of one batch of tasks, or single tasks that the node has joined. A task is *in
doubt* if nobody knows whether it has taken effect. A *ruling* on it says "executed" or "not executed", or leaves
that to a person.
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
    """The ids that this node has claimed or is claiming. Each is in here at most once. A *remote worker* (one that
    connects over the network) holds its claims itself. Its tasks are in here while this node waits for their
    result, even if another node has claimed them. They leave if this node gives up that wait.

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
    """The names of the limits of rate or concurrency that hold for the tasks, such as "queue:mail". Their queue may
    have one, and so may their handler. Empty: neither has a limit."""
    asked_ms: int
    """When the claim was proposed (monotonic clock)."""
    start_within_ms: int
    """Under a limit of rate, a task that starts late would add to the starts of the next window. So it is given
    back unless it starts within this time after ``asked_ms``. The rate may also be that of a value of ``per``, even
    if ``scopes`` is empty. 0: no rate holds, and it may start at any time."""
    lane: int = 0
    """The number of the pool of workers for which the tasks are claimed. If a limit refuses the claim, the ledger
    queues this pool up for that limit. It is 0 and unused if ``scopes`` is empty."""
    sort_key: tuple[int, int] = (0, 0)
    """How urgent the first task is: since when it is ready (ms, wall clock; a higher priority makes this far
    earlier), and a number that breaks ties. Of the pools that wait for a limit, those with lower keys are
    preferred, but not strictly (raft/ledger/limit_queue.py). It is unused if ``scopes`` is empty."""
    lease: int = 0
    """The ledger's number for the remote worker that shall hold the claim; 0: this node holds it."""
    needs_permit: bool = False
    """Whether the tasks have a rule of ``per``, so that the ledger grants each only if it has a permit."""
    grace_ms: int = 0
    """How long the tasks may run on if the holder of the claim (this node or a remote worker) fails to renew its
    registration in the ledger, counted from when that expires. Then they are stopped and put in doubt
    (node/coordinator/graces.py). 0: no extra time."""
    is_at_once: bool = False
    """Whether the same proposal asks for the permits of the tasks. If the ledger refuses such a claim, it may have
    refused the permits, too. So the tasks skip the short pause that usually follows a refusal, and wait for a
    permit again at once, because the later tasks of their value cannot go on without them."""
    after: Ids | None = None
    """The claimed tasks may wait for other tasks, whose success the same proposal reports. Then these are the ids
    of all tasks that they wait for, and the ledger rejects the claim unless those are executed. None: the claim has
    no such condition."""
    pieces: list[TaskSlice] = msgspec.field(default_factory=list)
    """The tasks, in the order of the command's ids."""

    @property
    def start_by_ms(self) -> int:
        """When ``start_within_ms`` ends (monotonic clock); 0: there is no such time."""
        return self.asked_ms + self.start_within_ms if self.start_within_ms else 0


class Ticket(msgspec.Struct):
    """What one proposal asked of the ledger, in the order of its commands: settlements, rulings, some *admits*
    (requests for permits), claims, the other admits, declared limits. Further commands may follow, whose answers do
    not matter.

    Admits stand before the claims if the proposal also claims their tasks. So do those of tasks with ``unique``:
    the ledger *merges* such a task into an earlier one of its value, which then runs for both, and with
    ``unique="waiting"`` it does that only until the earlier one is claimed."""

    session: int
    """This node's session, its registration in the ledger, when it made the proposal; 0: it had none, or was not
    sure that it was live, and so claimed nothing. If the node has lost the session by the time of the answer, it
    gives the granted tasks back without starting them."""
    settles: list[list[Closing]] = msgspec.field(default_factory=list)
    """For each Settle command: its pieces, each with how its attempt has ended (a ``Closing``)."""
    rulings: list[list[TaskSlice]] = msgspec.field(default_factory=list)
    """The tasks of each command that decides a doubt (Rule), or cancels tasks (Expire, Cancel). Whatever the answer
    is, the node then looks them up in the ledger again."""
    claims: list[Claiming] = msgspec.field(default_factory=list)
    admits: list[Admitting] = msgspec.field(default_factory=list)
    """The tasks of each request for permits, whether it stands before the claims (``goes_first``) or after them."""
    declares: int = 0
    """How many of the commands set or remove a limit that the application's code declares. Only whether it is 0
    matters: the node claims no task under these limits until this proposal is answered, whatever the answers
    are."""
    notes_rows: bool = False
    """Whether the proposal tells the ledger times that only rows in the store of waiting tasks have. These rows are
    overwritten only after the answer, whatever it is."""

    def pieces(self) -> Iterator[TaskSlice]:
        yield from (closing.piece for closings in self.settles for closing in closings)
        yield from (piece for pieces in self.rulings for piece in pieces)
        yield from (piece for claiming in self.claims for piece in claiming.pieces)
        yield from (piece for admitting in self.admits for piece in admitting.unclaimed())
