"""What the HTTP layer and the operations need from the running node, and the errors that they raise.

``LocalNodeApi`` in node/local_api.py implements ``NodeApi``; tests have an implementation of their own.
Everything runs on the node's event loop. Work that would block it runs in threads: work on the task log by
``with_log``, and reads of the history because ``HistoryStore`` may be read from any thread.

The merged views (``/v1/status`` and ``/v1/tasks``) add up the ``LocalStatus`` of all nodes. They must not say
"idle" wrongly, so a ``LocalStatus`` must show one moment of its node: its partitions reflect every ledger entry up
to its ``applied_index``, and every offset below a partition's ``frontier``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import TaskId
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.cluster.bundles import Signed
from oncekeeper.node.coordinator.base.loans import Loan, Wish
from oncekeeper.node.history.model import TaskOutput
from oncekeeper.node.history.store import HistoryStore
from oncekeeper.node.links import Link
from oncekeeper.node.pools.events import HandlerStats
from oncekeeper.node.pools.pulled import PulledTasks
from oncekeeper.node.telemetry.activity import TaskActivity
from oncekeeper.node.telemetry.lost_commits import LostCommits
from oncekeeper.node.telemetry.node_counts import NodeCounts
from oncekeeper.node.telemetry.stall import Stall
from oncekeeper.raft.ledger.answers import Answer
from oncekeeper.raft.ledger.commands import Command
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.members import Members, MembersChange
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.worker.messages import HandlerInfo, HandlerTimes, Part, Work
from oncekeeper.worker.remote_messages import ToldProgress

if TYPE_CHECKING:
    from oncekeeper.node.history.postgres import HistoryDatabase  # it needs psycopg


BARRIER_MS = 1000  # how long a request waits for the newest state of the ledger


class Unavailable(Exception):
    """The request was surely not carried out: no quorum, no leader, a full queue,
    or the node is stopping. Try again."""


class OutcomeUnknown(Exception):
    """The request may have been carried out or not: its proposal got no answer in time. Asking again is safe."""


class PeerUnreachable(Exception):
    """A peer did not answer in time, or its answer cannot be read."""


class ApiError(Exception):
    """A request that the node refuses, or could not finish. node/http/server.py turns it into a response.

    ``status`` is an HTTP status. ``field`` names the field of the request that is wrong. ``details`` are more
    fields of the JSON answer, for programs: ``outcome`` and ``state`` (409), ``unknown`` (503 and 504: whether
    the request may have been carried out nevertheless).
    """

    def __init__(self, status: int, message: str, field: str | None = None, **details: Any) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.field = field
        self.details = details


class NodeIdentity(msgspec.Struct, frozen=True):
    """The node's names, and the part of its configuration that people ask for. It must never hold a secret."""

    node: str
    cluster_id: str
    incarnation: int
    version: str
    pid: int
    started_ms: int  # epoch
    app: str
    app_dir: str
    data_dir: str
    log: str  # "embedded", or the log's URL without credentials
    partitions: int
    raft: str  # address, host:port
    http: str  # address, host:port
    session_timeout_ms: int
    fence_margin_ms: int
    host: str = ""  # the name of its machine
    log_keep_ms: int = 86_400_000
    coordinate_only: bool = False
    diskless: bool = False  # a container whose ledger is in PostgreSQL; it has no addresses
    stands_in: bool = False  # no node: a command or a console that answers while no container runs


class PartitionStatus(msgspec.Struct, frozen=True):
    """The state of a partition, as its owner knows it. The owner has read the offsets
    from ``position`` to ``frontier``.

    waiting + delayed + running + suspect = the unsettled tasks among them, plus ``in_hand``. The other offsets
    are settled, but are above an unsettled one. Tasks from ``frontier`` to the end of the log have not been
    read: they are waiting, too.
    """

    partition: int
    position: int  # the lowest unsettled offset
    frontier: int  # the next offset to be read
    waiting: int = 0
    delayed: int = 0  # waits for the due time of its next attempt
    running: int = 0  # claimed by any node
    suspect: int = 0
    in_hand: int = 0  # tasks that came from the store of delayed tasks, which still counts them, too
    in_hand_untimed: int = 0  # those of them whose rows have no due time


class ReachedWorker(msgspec.Struct, frozen=True):
    """What a node knows of a remote worker beside its lease."""

    gateway: str
    slots: int
    is_draining: bool
    async_slots: int = 0  # those of ``slots`` that only coroutines can use


class LocalStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One node at one moment, as it knows itself without asking the others."""

    node: str
    incarnation: int
    session: int  # 0: none is open
    role: str  # "leader", "follower", "candidate", "observer"
    leader: str | None
    term: int
    applied_index: int
    lease_left_ms: int  # until this node must stop its work
    takes_work: bool
    pid: int
    partitions: tuple[PartitionStatus, ...]  # those it owns
    running: int  # claims of this node that are not settled, of any partition, its own or not
    tasks_settled: int = 0  # since its start
    ledger_version: int = 1  # which rules hold in its ledger (raft/ledger/versions.py)
    ledger_version_known: int = 1  # the highest that its program speaks
    workers: dict[str, int] = {}  # statistics for people, e.g. {"cpu": 2, "io": 1, "busy": 1, "restarts": 0}
    refused: dict[str, int] = {}  # Raft connections that were refused, by reason (raft/transport/)
    notes: tuple[str, ...] = ()  # what a person should know ("history.db cannot be written: …")
    queues: tuple[str, ...] = ()  # the queues whose tasks it takes; empty: all
    code: str = ""  # the deployed code that its new workers run, such as "shop-1.4.2 (7)"
    unserved: tuple[str, ...] = ()  # queues of tasks that it has read, and that no live node takes
    keys: tuple[str, ...] = ()  # ids of the keys that decrypt tasks here
    encrypts: str = ""  # the key that encrypts
    schedule_keys: tuple[str, ...] = ()  # the keys that schedules in the ledger need
    clock_ms: int = 0  # its wall clock
    lacks: str = ""  # why it cannot work: "log" or "workers"
    stalls: tuple[Stall, ...] = ()  # tasks that will not move without a person, as of its last look
    outbox: int | None = 0  # rows in the outbox at least; None: not known. A busy node does not look.
    last_index: int = 0  # of its Raft journal; at most 1 if the node has never had a ledger
    private_workers: dict[str, ReachedWorker] = {}  # by lease: the remote workers that no other node reaches


class FlowStatus(msgspec.Struct, frozen=True):
    """How work flows through this node."""

    slots: dict[str, int]  # how many tasks each pool runs at once
    queues: dict[str, tuple[int, int]]  # for each queue: tasks that were read and wait, and tasks that run
    handlers: dict[str, HandlerTimes]


class PeerAnswer(msgspec.Struct, frozen=True):
    status: int
    body: Any  # decoded JSON


class DeployedCode(msgspec.Struct, frozen=True):
    """Which deployed code a node has (node/code/deployer.py). Numbers are 0 if there is none."""

    node: str
    number: int
    """The newest deployment that it has accepted."""
    runs: int
    """The deployment whose code its new workers run."""
    code: str
    trouble: str
    signed: tuple[Signed, ...]
    """All deployments that it keeps, the newest first."""
    have_run: tuple[int, ...] = ()
    """The deployments with which workers have started on this node."""


class CodeCheck(msgspec.Struct, frozen=True):
    """The result of trying code on a node."""

    error: str
    handlers: list[str]
    lost: list[str]
    """Handlers that the running code has, and the new code lacks."""


class Deploys(Protocol):
    """What may be asked about deployed code. Raises RefusedCode."""

    def state(self) -> DeployedCode: ...

    def wheel(self, sha256: str) -> bytes | None: ...

    async def check(self, signed: Signed, wheels: Mapping[str, bytes], source: str) -> CodeCheck: ...

    async def run(self, signed: Signed) -> None: ...


class LedgerAndLog(Protocol):
    """The part of a node that is needed to change single tasks. The in-memory cluster for tests has it too."""

    @property
    def ledger(self) -> Ledger:
        """This node's replica. Read only, from the loop only."""
        ...

    async def propose(self, commands: tuple[Command, ...], timeout_ms: int) -> tuple[Answer, ...]:
        """Returns one answer for each command. Then our replica has applied them, too.
        Raises Unavailable or OutcomeUnknown."""
        ...

    async def barrier(self, timeout_ms: int) -> None:
        """Waits until ``ledger`` has all that any node had acknowledged before this call. Raises Unavailable."""
        ...

    async def with_log[T](self, work: Callable[[TaskLog], T]) -> T:
        """Runs ``work`` in the log's thread, with that thread's handle of the log. Raises what ``work`` raises."""
        ...


class WorkerGateway(Protocol):
    """node/remote/gateway.py"""

    async def serve_worker(
        self, link: Link, allowed: frozenset[str], is_allowed: Callable[[], bool]
    ) -> None: ...

    async def serve_node(self, link: Link) -> None: ...


class NodeApi(LedgerAndLog, Protocol):
    records: HistoryStore
    history: HistoryDatabase | None
    """The history of all nodes in PostgreSQL, if it goes there."""
    ring: KeyRing
    """Encrypts what the node stores of tasks."""
    counts: NodeCounts
    caches: dict[type, Any]
    """What views keep between requests. Use ``cache_of``."""

    @property
    def identity(self) -> NodeIdentity: ...

    @property
    def handlers(self) -> Mapping[str, HandlerInfo]: ...

    @property
    def handlers_to_tell(self) -> Mapping[str, HandlerInfo]:
        """``handlers``, and those of applications whose remote workers are all away. These must hear of a cancel
        or a resolution when they are back."""

    async def until_handlers_are_known(self) -> None:
        """Waits a few seconds if this node is still starting. Raises Unavailable then, and also if another cluster
        is being recovered on its log."""

    @property
    def pulled(self) -> PulledTasks:
        """The tasks that other programs fetch."""
        ...

    def has_tasks_to_pull(self, handlers: Collection[str]) -> bool:
        """Whether this node has tasks of these handlers that no program has, and that it claims or may claim."""
        ...

    @property
    def gateway(self) -> WorkerGateway: ...

    @property
    def deploys(self) -> Deploys | None:
        """None if nobody may deploy code."""
        ...

    @property
    def handler_stats(self) -> Mapping[str, HandlerStats]: ...

    @property
    def peers(self) -> Mapping[str, str]:
        """The HTTP address (host:port) of each other node of the cluster, whether it is up or not."""
        ...

    @property
    def members(self) -> tuple[int, Members]:
        """The newest list of members that this replica knows to be committed, and the index of its entry."""
        ...

    @property
    def heard_members(self) -> tuple[int, Members]:
        """The same, or a newer list of which another node has told us."""
        ...

    @property
    def keeps_members(self) -> bool:
        """Whether this node finds new members again after a restart, also if its data is lost."""
        ...

    async def change_members(self, change: MembersChange, timeout_ms: int) -> None:
        """Proposes another list of members. Look at ``members`` then: the leader may have refused it.

        Raises Unavailable or OutcomeUnknown."""
        ...

    @property
    def takes_work(self) -> bool:
        """As in LocalStatus, but cheap, because anybody may ask for it without a token."""
        ...

    def local_status(self) -> LocalStatus: ...

    def flow(self) -> FlowStatus: ...

    async def lost_times(self) -> list[LostCommits]:
        """Only for containers (node/diskless/lost_times.py). Raises LogUnusable."""
        ...

    async def look_at_outbox(self, timeout_s: float) -> OutboxLook | None:
        """Returns what the outbox has at some moment after this call; None if the application has none."""
        ...

    async def count_equal(self, handler: str, queue: str, pairs: Sequence[tuple[bytes, bytes]]) -> int:
        """Returns how many pairs of bodies, from the first on, give the handler equal arguments; 0 if no worker
        knows its types. Only a worker of ``queue`` gets the bodies. Raises Unavailable."""
        ...

    async def validate(self, handler: str, queue: str, bodies: Sequence[bytes]) -> tuple[int, str] | None:
        """Returns the position of the first body that does not fit the handler's types, and why; None if all fit.

        Only a worker of ``queue`` gets the bodies. Raises Unavailable when no worker can tell.
        """
        ...

    async def result_refusal(self, handler: str, queue: str, result: bytes) -> str:
        """Returns why a result does not fit the handler's return type; "" if it does, or if no worker can tell."""
        ...

    async def check(self, work: Work) -> Part:
        """Asks a handler's check about a task, and returns how the check ended."""
        ...

    def printed(self, task: str) -> list[TaskOutput]:
        """Returns what running and recent attempts of a task have printed here, if it is not in ``records``."""
        ...

    async def append(self, batches: Sequence[TaskBatch]) -> int | None:
        """Stores all tasks durably, or none, and wakes the owners of their partitions. Returns how many of their
        keys the log had already; None if it cannot tell. Raises the log's KeyConflict, Unsent or UnknownAppend."""
        ...

    async def read_log[T](self, work: Callable[[TaskLog], T]) -> T:
        """Like ``with_log``, for a short read that a submit or a worker waits for. No search holds it up."""
        ...

    async def write_log[T](self, work: Callable[[TaskLog], T]) -> T:
        """Like ``with_log``, in the thread that writes. Raises Unavailable while this node has no lease."""
        ...

    def wake(self, partitions: Collection[int]) -> None:
        """Tells the owners of these partitions that ``write_log`` has appended tasks."""
        ...

    def ask_peer(
        self, node: str, method: str, path: str, body: Any = None, *, timeout_ms: int = 1500
    ) -> Awaitable[PeerAnswer]:
        """Sends a request to another node. Returns its answer,
        whatever its HTTP status is. Raises PeerUnreachable."""
        ...

    def readers(self) -> Mapping[str, frozenset[str]]:
        """Returns the live nodes that may get partitions, each with the queues that it serves (none: all)."""
        ...

    def skip(self, partition: int) -> bool:
        """Passes over tasks that the log deleted before they were run. Returns False if the partition does not
        wait for that on this node."""
        ...

    def activity(self, task_id: TaskId) -> TaskActivity: ...

    def progress(self, task_id: TaskId) -> TaskProgress | None:
        """Returns the progress that a task on this node has reported, if any."""
        ...

    def reached_workers(self) -> Mapping[int, ReachedWorker]:
        """Returns the remote workers that this node reaches, by their leases."""
        ...

    def lacks_worker(self, queue: str, handler: str) -> str:
        """Returns why no remote worker can get such a task now; "" if one can, or if none is needed."""
        ...

    async def remote_progress(self, task_id: TaskId) -> ToldProgress | None:
        """Asks the remote worker that runs the task. Returns None if there is none, or if it does not answer."""
        ...

    def claimed_ms(self, task_id: TaskId) -> int:
        """Returns when this node gave a running task to its workers (epoch); 0 if it does not run here."""
        ...

    def stop(self, task_id: TaskId) -> None:
        """Stops a task that this node runs. The ledger must know already that it may not run again."""
        ...

    def lend(self, wish: Wish) -> Loan:
        """Returns ready tasks for a node that has free slots."""
        ...

    async def delays_changed(self, partitions: frozenset[int], timeout_ms: int) -> bool:
        """Forgets the delayed tasks that were loaded for these partitions, because some were rescheduled.

        Returns True once no claim for them is under way, and False if that takes longer than ``timeout_ms``.
        """
        ...

    async def wait_settled(self, task_id: TaskId, timeout_ms: int) -> bool:
        """Waits until our replica has the task executed, dead or cancelled.
        Returns False if it is not after ``timeout_ms``."""
        ...


def cache_of[T](node: NodeApi, kind: type[T]) -> T:
    """Returns the node's only object of this class."""
    cache: T = node.caches.setdefault(kind, kind())
    return cache


async def fresh(node: LedgerAndLog) -> bool:
    """Waits until this replica has all that was acknowledged before. Returns False if no quorum can be asked."""
    try:
        await node.barrier(BARRIER_MS)
    except Unavailable:
        return False
    return True
