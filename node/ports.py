"""The protocols through which a node uses clocks, disks, sockets and processes.

So the same node (``Node`` in node/node.py) runs on real parts, which node/system.py builds, and on those of a
simulation in virtual time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from oncekeeper.dedup.ids import Ids
from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import WaitReads
from oncekeeper.log.delay_table import DueRanges
from oncekeeper.log.former_data import FormerData
from oncekeeper.log.port import Costs, Item, TaskLog
from oncekeeper.node.chaos_hooks import Recorder
from oncekeeper.node.cluster.bundles import BundleStore
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.cluster.roster import Roster
from oncekeeper.node.history.model import Attempt, Finished, RecordedEvent, TaskOutput
from oncekeeper.node.links import Link
from oncekeeper.node.pools.events import PoolEvent
from oncekeeper.node.pools.evidence import Evidence
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.node.telemetry.node_counts import NodeCounts
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.port import ReplicaPort
from oncekeeper.raft.replica import ReplicaStatus
from oncekeeper.worker.messages import Report


class Clock(Protocol):
    def lease_ms(self) -> int:
        """A monotonic clock that all processes of the machine share.
        It also runs while the machine is suspended."""
        ...

    def monotonic_ms(self) -> float:
        """A monotonic clock. The leader measures the ledger's time with it."""
        ...

    def wall_ms(self) -> int:
        """Milliseconds since the epoch. This clock may jump,
        so it is used for due times and for people, never for leases."""
        ...


class LogReads(Protocol):
    """The methods of a TaskLog (oncekeeper/log/port.py) with which a node reads its partitions."""

    @property
    def delays(self) -> WaitReads: ...

    def read(self, partition: int, offset: int, tasks_max: int, bytes_max: int) -> list[Item]: ...

    def committed(self) -> dict[int, int]: ...


class ReadSpan(NamedTuple):
    """The arguments of LogReads.read."""

    partition: int
    offset: int
    tasks_max: int
    bytes_max: int


OnRead = Callable[[list[Item]], None]


class GroupPart(Protocol):
    """This node's membership in the group of a log that assigns partitions itself
    (oncekeeper/log/kafka/group.py)."""

    @property
    def positions(self) -> Mapping[int, int]:
        """The partitions that are assigned to this node, each with the position to read from."""
        ...

    @property
    def queues(self) -> Mapping[int, str]:
        """The queue of each of these partitions."""
        ...

    @property
    def trouble(self) -> str: ...

    @property
    def outside(self) -> str:
        """Why this node cannot take part in the group; "" if it can."""
        ...

    @property
    def others(self) -> Mapping[int, str]:
        """The partitions that this node could read, and has not got, each with its queue."""
        ...

    def want(self, member: bool) -> None: ...

    def rejoin(self, why: str) -> None: ...

    def serve_also(self, wanted: frozenset[str], left_out: frozenset[str]) -> None:
        """Takes the tasks of the queues ``wanted``, too, except those ``left_out``. "*" stands for all queues."""
        ...

    def skip(self, partition: int) -> bool:
        """Passes over tasks that the log deleted before they were run.
        Returns False if the partition does not wait for that."""
        ...

    def listen(
        self, on_change: Callable[[], None], on_more: Callable[[frozenset[int] | None], None]
    ) -> None: ...

    def pause(self) -> None:
        """Until ``resume`` it fetches less often."""
        ...

    def resume(self) -> None: ...


class DelayIndexPart(Protocol):
    """How a node finds the delayed tasks. It may be a moment behind the log (node/effects/delay_indexes.py)."""

    def watch(self, on_change: Callable[[frozenset[int]], None]) -> None:
        """From now on, calls ``on_change`` on this event loop with those of our partitions for which another node
        has added or moved delayed tasks."""
        ...

    def expect(self) -> None:
        """Lets no delayed task start until the index has all that was written before this call."""
        ...

    async def see(self, within_s: float) -> None:
        """Like ``expect``, but first waits up to ``within_s`` seconds for the index to catch up."""
        ...

    def may_lack(self, epoch: int) -> bool:
        """Whether the index may lack rows that were stored before this node got a partition with this epoch."""
        ...

    async def see_former_owners(self, epoch: int) -> None:
        """Does ``see``, unless an earlier call has covered this epoch. Call ``may_lack`` first."""
        ...

    def with_ranges(self, load: Callable[[DueRanges | None], None]) -> None:
        """Calls ``load`` now or soon. Where one query for all partitions is cheaper than a read of each, ``load``
        gets its answer."""
        ...


class LogPart(Protocol):
    """The task log (node/effects/log_access.py)."""

    @property
    def partitions(self) -> int: ...

    @property
    def costs(self) -> Costs: ...

    @property
    def trouble(self) -> str:
        """What people must know about the log; "" if all is well."""
        ...

    @property
    def group(self) -> GroupPart | None:
        """None if the log assigns no partitions. Only ``assignment_of`` (node/session/assignment.py) asks."""
        ...

    @property
    def delay_index(self) -> DelayIndexPart: ...

    def ask[T](
        self,
        work: Callable[[LogReads], T],
        answer: Callable[[T], None],
        failed: Callable[[LogUnusable], None],
    ) -> None:
        """Reads from the log. Then calls ``answer`` or ``failed`` on the event loop: before this returns if the
        event loop reads the log directly (a file, or Kafka's buffers), else later, in the order of the calls."""
        ...

    def read(self, wanted: ReadSpan, answer: OnRead, failed: Callable[[LogUnusable], None]) -> None:
        """Reads tasks like LogReads.read, and answers like ``ask``, but in any order."""
        ...

    async def run[T](self, work: Callable[[TaskLog], T]) -> T: ...

    async def query[T](self, work: Callable[[TaskLog], T]) -> T:
        """Like ``run``, for work that only reads and may take long."""
        ...

    async def fetch[T](self, work: Callable[[TaskLog], T]) -> T:
        """Like ``query``, for work that is short. It does not wait for work that may read through the log."""
        ...

    async def search_keys[T](self, work: Callable[[TaskLog], T]) -> T:
        """Like ``query``, but it does not wait for people's searches, because tasks wait for it."""
        ...

    async def run_urgent[T](self, work: Callable[[TaskLog], T]) -> T:
        """Like ``run``, in a thread that has no long jobs, because claims wait for this work."""
        ...

    def has_lost_tasks(self, log: TaskLog) -> bool:
        """As in LogNews. False for a log that cannot tell."""
        ...

    def hides_marks_from(self, release: str) -> bool:
        """Whether a worker of this release would not look for marks here (node/views/cluster/old_workers.py)."""
        ...

    def close(self) -> None: ...


class RecordsPart(Protocol):
    @property
    def room(self) -> bool: ...

    @property
    def trouble(self) -> str | None: ...

    def add_attempts(self, attempts: Iterable[Attempt]) -> bool: ...

    def add_events(self, events: Iterable[RecordedEvent]) -> bool: ...

    def add_output(self, output: TaskOutput) -> None: ...

    def close(self) -> Any: ...


class ShippingPart(Protocol):
    """Copies the history to PostgreSQL (node/history/shipper_keeper.py)."""

    @property
    def trouble(self) -> str: ...

    async def run(self) -> None: ...
    async def finish(self) -> None: ...


class WakePart(Protocol):
    """Tells a node that partitions have grown (node/effects/wake.py)."""

    @property
    def fetches_tasks(self) -> bool:
        """Whether each wake-up has cost a request to a server, so that a pause saves more."""
        ...

    async def listen(self, on_wake: Callable[[frozenset[int] | None], None]) -> None: ...

    def wake(self, partitions: Iterable[int]) -> None: ...

    def own(self, partitions: Collection[int]) -> None:
        """From now on it may spare this node the messages about other partitions."""
        ...

    def pause(self) -> None:
        """Until ``resume`` it may keep its messages back, so that they do not wake the process."""
        ...

    def resume(self) -> None:
        """Delivers at once the messages that arrived during the pause."""
        ...

    def close(self) -> None: ...


class LogNews(Protocol):
    """Tells a node what happens to a log on another machine (oncekeeper/log/postgresql/listener.py)."""

    on_new_life: Callable[[], None]
    """Called on the event loop when delayed tasks got new places, because the log's server was restarted."""

    async def listen(self, on_wake: Callable[[frozenset[int] | None], None]) -> None: ...

    def wake(self, partitions: Iterable[int]) -> None: ...

    def close(self) -> None: ...

    def read(self, wanted: ReadSpan, answer: OnRead, failed: Callable[[LogUnusable], None]) -> bool:
        """Reads tasks and answers later, if it can do that without a thread. Returns whether it can."""
        ...

    def has_lost_tasks(self, log: Any) -> bool:
        """Whether this handle's life of the log began without tasks of which the node had heard. Any thread may
        call it. Only a log that has lives needs it."""
        ...

    @property
    def trouble(self) -> str: ...


class HttpPart(Protocol):
    async def start(self) -> Any: ...

    async def stop(self) -> None: ...


class EvidencePart(Protocol):
    """The work journals of this node's former incarnations (node/pools/evidence.py)."""

    def incarnations(self) -> Mapping[int, Collection[int]]:
        """Returns the incarnations whose journals are kept, and the numbers that each one joined under."""
        ...

    def name(self, incarnation: int, number: int) -> None:
        """Notes that the journals of ``incarnation`` will also have records under this higher number."""
        ...

    def note_proposal(self, proposer: int, sequence: int) -> None:
        """Notes beside the journals that were named that the node is about to make this proposal to the ledger."""
        ...

    async def read(self, incarnation: int) -> Evidence: ...

    def forget(self, incarnation: int) -> None: ...


class IncarnationsPart(Protocol):
    """The numbers of this node's incarnations (node/cluster/incarnation.py)."""

    def next(self, at_least: int = 0) -> int:
        """Returns a number above all earlier ones, at least ``at_least``. It is on the disk when this returns."""
        ...

    def is_behind(self, seen: int) -> bool:
        """Whether ``seen``, the ledger's last incarnation of this node, is later than any that the disk knew of at
        the start."""
        ...

    def joins(self) -> None:
        """Call it before this incarnation joins the cluster."""
        ...

    def distrust(self) -> None:
        """Makes the next start treat the node's directory as a copy."""
        ...


class GuardPart(Protocol):
    """Knows whether the task log still belongs to this node's ledger (node/session/generation.py)."""

    @property
    def is_admitted(self) -> bool: ...

    @property
    def is_sure(self) -> bool: ...

    def has_read(self, submitted_ms: int) -> None: ...

    async def may_claim(self) -> bool: ...


class RestoreNotePart(Protocol):
    """Says that the whole cluster was put back from a copy (node/cluster/restored.py)."""

    def at_ms(self) -> int:
        """Returns when that was (epoch), or 0 if it was not, or if the cluster has recovered since."""
        ...

    @property
    def is_exact(self) -> bool:
        """Whether a person has said that the lost cluster ran until ``at_ms``. If not, the log may know."""
        ...

    @property
    def is_awaited(self) -> bool:
        """Whether a node that needs a recovery stays up and waits for the note. In a container it must, because
        commands run only while the container does."""
        ...

    def remove(self) -> None: ...

    def is_of(self, node: str) -> bool:
        """Whether the directory of this node was put back, too."""
        ...

    def former_data(self, log: TaskLog) -> FormerData | None:
        """Returns which part of the log came with the copy, if that is known. Raises LogUnusable."""
        ...

    def lock(self) -> AbstractContextManager[None]:
        """Raises Locked if another node holds it."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    config: NodeConfig
    roster: Roster
    clock: Clock
    log: LogPart
    records: RecordsPart
    wake: WakePart
    evidence: EvidencePart
    slots: Mapping[str, int]
    """How many tasks each kind of pool runs at once."""
    proposer_name: int
    """64 random bits, new at each start. Under an old name,
    the ledger would take new proposals for repeated ones."""
    incarnations: IncarnationsPart
    restore_note: RestoreNotePart
    make_replica: Callable[
        [
            Ledger,
            Callable[[int, bytes, Any], None],
            Callable[[ReplicaStatus], None],
            Callable[[BaseException], None],
            Callable[[int], None],
        ],
        ReplicaPort,
    ]
    """(ledger, on_applied, on_status, on_fatal, on_restored) -> the replica, not started."""
    make_pools: Callable[[int, Callable[[list[Report]], None], Callable[[PoolEvent], None]], WorkerPools]
    """(incarnation, on_reports, on_event) -> the pools, not started."""
    recorder: Recorder
    """Records what this node proposes and what the ledger answers, for the checkers of chaos/."""
    ask_peer: Callable[..., Awaitable[Any]]
    close_peers: Callable[[], Awaitable[None]]
    connect_peer: Callable[[str], Awaitable[Link]] | None
    """Connects to the gateway of another node (node/remote/routes.py). Raises LinkBroken. None if nodes have no
    links: then a remote worker gets tasks only from the node to which it is connected."""
    without_spare: frozenset[str] = frozenset()
    """The kinds of pool in which long tasks may take all ``slots``."""
    counts: NodeCounts = field(default_factory=NodeCounts)
    queued_ms: Callable[[], float] = float
    """Returns how long the event loop has waited for a processor in all."""
    shipping: ShippingPart | None = None
    finished: Callable[[Ids], Awaitable[list[Finished]]] | None = None
    """Asks the history in PostgreSQL which of these tasks have finished. Raises HistoryAway and SearchTooLong."""
    ring: KeyRing = NO_KEYS
    """Encrypts what this node stores of tasks."""
    progress_file: Path | None = None
    """Keeps how far the task log had come (node/session/log_loss.py). None if the node has no files."""
    bundles: BundleStore | None = None
    """None if nobody may deploy code."""
