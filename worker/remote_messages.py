"""The messages between a remote worker (node/agent/) and the nodes (node/remote/).

A worker is connected to one node, its gateway. The gateway renews its lease, and passes on what it and the other
nodes say to each other. Any message may be lost with a connection, and nothing is ever sent again:

- A node sends a ``RunWork`` once. If it is unsure what came of it, it sends an ``Ask``, which never starts a task.
- The worker keeps what it knows of a task until a ``LeaseRenewed`` shows that the ledger has closed the claim.

So for a claim that is still open, "I have not got it" is the truth. The worker makes it stay true: from then on it
refuses that ``RunWork``, which may still be on its way.

Times named ``clock_ms`` are of the worker's CLOCK_BOOTTIME. Fields may be added at the end, with a default; any
other change needs a new PROTOCOL.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.worker.messages import Count, Report, Work
from oncekeeper.worker.output import PrintedLine

PATH: Final = "/v1/workers/connect"
PROTOCOL: Final = 1
OLDEST_PROTOCOL: Final = 1
"""The oldest protocol of workers that the nodes of this release serve."""
PINGS: Final = 8
"""How often a worker asks for a renewal in the time of one lease."""
SECRET_BYTES: Final = 16

Rooms = Annotated[
    dict[Annotated[str, Meta(max_length=20)], Annotated[int, Meta(ge=0, le=1 << 20)]], Meta(max_length=20)
]
"""How many tasks of each lane a worker runs at once; empty: it takes no more."""
Number = Annotated[int, Meta(ge=0, le=1 << 62)]


class _Message(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


# --- from the worker to its gateway -----------------------------------------------------------------------------


class Outcomes(msgspec.Struct, frozen=True, array_like=True):
    """Tasks of one claim that ended in the same way."""

    fence: Number
    ids: Ids
    fact: int  # a Fact of raft/ledger/commands.py


class Statement(msgspec.Struct, frozen=True, array_like=True):
    """All that a worker knows of the claims of a lease under which it runs nothing any more."""

    lease: Number
    outcomes: tuple[Outcomes, ...]


class Greeting(_Message, frozen=True):
    """The first message. It never changes, so that a node can refuse a worker whose other messages it cannot
    read."""

    protocol: int
    release: Annotated[str, Meta(max_length=64)]
    hello: msgspec.Raw


class Enlistment(msgspec.Struct, frozen=True, array_like=True):
    host: Annotated[str, Meta(max_length=256)]
    secret: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    """The worker's name is made from it, so nobody else can speak in that name."""
    incarnation: Count
    lease: Number  # 0: it wants a new one
    connection: Count  # grows with each connection
    clock_ms: Count
    queues: tuple[str, ...]  # empty: all that its token allows
    handlers: msgspec.Raw  # of HandlerInfo
    rooms: Rooms
    former: Statement | None = None  # of the lease that it has lost
    replaces_app: bool = False
    source: Annotated[str, Meta(max_length=64)] = ""  # see worker/source_digest.py
    resumes: bool = (
        False  # whether it lets tasks run for their grace, and can go on under a lease that was absent
    )
    can_pace: bool = False  # see node/links.py
    can_withhold: bool = False  # whether it knows the message Withhold


class LeasePing(_Message, frozen=True):
    clock_ms: Count
    is_urgent: bool = False


class RoomsChanged(_Message, frozen=True):
    rooms: Rooms


class ForNode(_Message, frozen=True):
    node: str
    body: msgspec.Raw  # a WorkerSays


class Goodbye(_Message, frozen=True):
    statement: Statement


class Uncollected(_Message, frozen=True):
    """Tasks that the lease still holds, long after they have ended or should have come. The gateway closes their
    claims. The owner of their partition may never ask: they can stand in the log behind tasks that wait for their
    places under a limit. It also answers ``LeaseRenewed.doubted``."""

    outcomes: tuple[Outcomes, ...]


FromWorker = Greeting | LeasePing | RoomsChanged | ForNode | Goodbye | Uncollected


# --- from the gateway to the worker -----------------------------------------------------------------------------


class Welcome(_Message, frozen=True):
    lease: int
    name: str
    gateway: str
    queues: tuple[str, ...]
    lease_ms: int
    """The worker may start tasks for so long after it has sent an Enlistment or a LeasePing that was confirmed."""
    index: int = 0  # as in LeaseRenewed


class LeaseRenewed(_Message, frozen=True):
    clock_ms: int  # of the LeasePing
    index: int  # the last entry that the gateway's ledger has applied
    open: tuple[tuple[int, Ids], ...]  # the lease's claims there, with their fences
    stopped: tuple[TaskId, ...] = ()  # those of them that somebody has cancelled
    doubted: tuple[tuple[int, Ids], ...] = ()  # claims that became suspects while the worker was absent


class Lapsed(_Message, frozen=True):
    """The lease is gone."""

    is_told: bool = False  # this answers a Goodbye, whose statement the ledger has now


class Withhold(_Message, frozen=True):
    """These tasks must not start. Those that have started run on."""

    ids: tuple[TaskId, ...]


class TurnedAway(_Message, frozen=True):
    why: str
    is_final: bool  # otherwise another try, or another node, may help


class FromNode(_Message, frozen=True):
    node: str
    lease: int
    body: msgspec.Raw  # a NodeSays


ToWorker = Welcome | LeaseRenewed | Lapsed | TurnedAway | FromNode | Withhold


# --- between the worker and any node ----------------------------------------------------------------------------


class RunWork(_Message, frozen=True):
    session: int  # of the node. It names the Work together with the Work's number
    lane: str
    work: Work  # ``start_by_ms`` is of the worker's clock


class Ask(_Message, frozen=True):
    """Asks the worker to report on these tasks, under this session and number, now and when they end."""

    session: int
    number: int
    fence: int
    ids: Ids
    live: tuple[int, ...]  # the nodes' sessions, as far as the sender knows
    last_session: int


class StopTask(_Message, frozen=True):
    id: TaskId


class AskProgress(_Message, frozen=True):
    number: int
    task: TaskId


class AskOutbox(_Message, frozen=True):
    number: int


class AskAtWork(_Message, frozen=True):
    """Asks which of the worker's tasks seem to hang."""


NodeSays = RunWork | Ask | AskAtWork | StopTask | AskProgress | AskOutbox


class Reports(_Message, frozen=True):
    session: int
    reports: tuple[Report, ...]


class Followed(_Message, frozen=True):
    """Answers an Ask: the worker reports on these tasks to another node, which is alive."""

    session: int
    number: int


class Output(_Message, frozen=True):
    line: PrintedLine


class ToldProgress(_Message, frozen=True):
    """Answers an AskProgress."""

    number: int
    progress: TaskProgress | None
    held_ms: Number | None = None  # for how long the worker has had the task; None: it does not run there


class ToldOutbox(_Message, frozen=True):
    """Answers an AskOutbox."""

    number: int
    found: OutboxLook | None  # None: the application has no outbox


class ToldAtWork(_Message, frozen=True):
    at_work: msgspec.Raw  # an AtWork of node/pools/events.py


WorkerSays = ToldOutbox | Reports | ToldAtWork | Followed | Output | ToldProgress
