"""The events of a run, as data. Together they are the history of a cluster under test.

Independent sources add events to one history:

- the clients: what was acknowledged;
- the file of effects (``Sink``): what took effect, recorded outside of the system;
- the *ledger's log*: what was decided, in the order of the Raft index;
- the nodes: when they asked the ledger, and got an answer;
- the driver of the test: faults and leaders.

This module does not judge anything; chaos/invariants does, and only reads the history. So a history that was
written to a file can be judged again.

A ledger command about many tasks is recorded as one decision for each task, because invariants are about single
tasks. Decisions are ordered by index and by their place in the entry. Times are nanoseconds of CLOCK_BOOTTIME,
which is the same for all processes of a machine; 0 means unknown. chaos/recording/file.py writes a history to
``history.jsonl`` and reads it again.

With the setting ``record_history``, a node writes down each request to the ledger, and each answer before it uses
the answer. So a SIGKILL loses no answer that was used.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Fact, Result, Verdict


class HistoryEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """Any of the events below. In a file, fields that have their default are left out."""


# --- what clients and the sink saw --------------------------------------------------------------------------------


class Submitted(HistoryEvent, frozen=True):
    """A submitted task. ``acknowledged`` is False if the client does not know the outcome. ``policy`` is the
    handler's on_doubt."""

    id: TaskId
    policy: str
    acknowledged: bool = True
    t_ns: int = 0
    due_ns: int = 0
    """The task must not start before this time; 0: it may start at once."""
    returned_ns: int = 0
    handler: str = ""


class SubmitFailed(HistoryEvent, frozen=True):
    """A client was told that nothing was stored. ``ids``: the tasks' ids, if the client had chosen them before."""

    t_ns: int
    why: str
    ids: tuple[TaskId, ...] = ()
    returned_ns: int = 0


class Started(HistoryEvent, frozen=True):
    """A handler has started. It records this itself, before it does anything else."""

    id: TaskId
    fence: int
    pid: int
    t_ns: int = 0


class Effect(HistoryEvent, frozen=True):
    """A record of the sink: this task took effect under this fence."""

    id: TaskId
    fence: int
    pid: int
    t_ns: int = 0


class CancelTold(HistoryEvent, frozen=True):
    """A client was told that the task is cancelled and will never start."""

    id: TaskId
    t_ns: int = 0


# --- what the ledger decided --------------------------------------------------------------------------------------


class Claimed(HistoryEvent, frozen=True):
    index: int
    id: TaskId
    fence: int
    attempt: int
    session: int
    """The holder of the claim: a node's session, or the lease of a remote worker."""
    t_ns: int = 0


class Settled(HistoryEvent, frozen=True):
    """A settlement that the ledger accepted. It may have counted only as testimony, or be a repetition."""

    index: int
    id: TaskId
    fence: int
    result: Result
    t_ns: int = 0


class Suspected(HistoryEvent, frozen=True):
    index: int
    id: TaskId
    fence: int
    node: str
    incarnation: int
    why: str
    t_ns: int = 0


class Testified(HistoryEvent, frozen=True):
    index: int
    id: TaskId
    fence: int
    node: str
    fact: Fact
    t_ns: int = 0


class Ruled(HistoryEvent, frozen=True):
    """A suspect was closed, or must wait for a person. ``by`` is "testimony" if a work journal closed it. ``fence``
    is the suspect's fence. (An Operation of kind RULE has the fence that the resolution named.)
    """

    index: int
    id: TaskId
    fence: int
    verdict: Verdict
    by: str
    t_ns: int = 0


class Cancelled(HistoryEvent, frozen=True):
    index: int
    id: TaskId
    t_ns: int = 0


class Revived(HistoryEvent, frozen=True):
    index: int
    id: TaskId
    t_ns: int = 0


class Postponed(HistoryEvent, frozen=True):
    """The command Hold: for ``hold_ms`` no node can claim this task, which has not started. 0 ends that time."""

    index: int
    id: TaskId
    hold_ms: int
    t_ns: int = 0


class Closed(HistoryEvent, frozen=True):
    """A person has closed a dead letter for good."""

    index: int
    id: TaskId
    t_ns: int = 0


class Merged(HistoryEvent, frozen=True):
    """The task will not run, because the task ``into`` stands for it (``unique``, ``debounce``)."""

    index: int
    id: TaskId
    into: TaskId
    t_ns: int = 0
    is_late: bool = False
    """It has asked to run under ``debounce``, after a delay, a wait for other tasks, or a retry by a person. Or its
    doubt has just ended."""


class MergeEnded(HistoryEvent, frozen=True):
    """A merged task has ended together with the task ``into``. If it is not executed, it is cancelled."""

    index: int
    id: TaskId
    into: TaskId
    is_executed: bool
    t_ns: int = 0


Decision = (
    Claimed | Settled | Suspected | Testified | Ruled | Cancelled | Revived | Postponed | Closed
    | Merged | MergeEnded
)  # fmt: skip


class SessionChanged(HistoryEvent, frozen=True):
    """A node's session or a remote worker's lease was opened (``why`` is empty), or closed: "left", "lapsed" or
    "replaced". In between it may be "absent", and then "back"."""

    index: int
    session: int
    node: str
    incarnation: int
    why: str = ""
    t_ns: int = 0


# --- what the nodes asked and heard -------------------------------------------------------------------------------


class Operation(HistoryEvent, frozen=True):
    """A node's request to the ledger about one task, with its answer. ``outcome`` is None if there was no
    answer."""

    process: str
    op: int
    """The number of the proposal. All its operations were called and answered together."""
    kind: str
    """The command: CLAIM, SETTLE, RULE, CANCEL, REVIVE or HOLD."""
    id: TaskId
    session: int
    called_ns: int
    returned_ns: int = 0
    fence: int = 0
    """For a settlement or resolution: the fence that it named. For a claim: the fence that was granted."""
    result: Result | Verdict | None = None
    """The result in a settlement, or the verdict of a resolution."""
    outcome: Outcome | None = None
    index: int = 0
    """The index of the entry that gave the answer, which is the first one with this proposal; 0: unknown."""
    lease: int = 0
    """For a claim: the remote worker for which the session has asked; 0: for itself."""

    @property
    def holder(self) -> int:
        return self.lease or self.session


class Lease(HistoryEvent, frozen=True):
    """At ``t_ns`` the node learned that its session cannot lapse before ``until_ns``, by its own clock.

    It stops its work earlier, at ``stops_ns``; 0: unknown.
    """

    t_ns: int
    node: str
    session: int
    until_ns: int
    stops_ns: int = 0


# --- what was observed of the cluster -----------------------------------------------------------------------------


class Position(HistoryEvent, frozen=True):
    """A committed position. Positions are in the order in which they were observed."""

    partition: int
    committed: int
    t_ns: int = 0


class Digest(HistoryEvent, frozen=True):
    """The digest of a replica's state after the entry ``index``. ``who`` is a node, or a replay of its journal."""

    who: str
    index: int
    digest: str
    t_ns: int = 0


class Counted(HistoryEvent, frozen=True):
    """The numbers that people see when the cluster is idle."""

    executed: int
    dead: int
    cancelled: int
    suspect: int


class Placed(HistoryEvent, frozen=True):
    """A task in the log."""

    partition: int
    offset: int
    id: TaskId


class Kept(HistoryEvent, frozen=True):
    """For how long the ledger remembers an executed task, and for how long something may deliver it again. 0: for
    ever."""

    dedup_ms: int
    log_ms: int
    delay_ms_max: int
    retries_ms_max: int


ASLEEP = "the machine sleeps"
"""The name of the fault that suspends worker processes, too."""


class Fault(HistoryEvent, frozen=True):
    """A fault. ``kind`` is FAULT when it struck, and HEAL after its healer has run. ``where``: nodes or links."""

    t_ns: int
    kind: str
    name: str
    where: tuple[str, ...] = ()


class Led(HistoryEvent, frozen=True):
    """A node reported that it leads. Its leadership ends with the next such event of another node, or with an event
    of the same node in which ``leads`` is False."""

    t_ns: int
    node: str
    term: int
    leads: bool = True


class Memory(HistoryEvent, frozen=True):
    """The memory of a node's process."""

    t_ns: int
    node: str
    bytes: int


class Promise(HistoryEvent, frozen=True):
    """Progress that a scenario demands: at least ``tasks`` tasks take effect within ``within_ns`` after
    ``since_ns``."""

    since_ns: int
    within_ns: int
    tasks: int
    memory_bytes_max: int = 0


class History:
    def __init__(self) -> None:
        self.submitted: dict[TaskId, Submitted] = {}
        self.refused: list[SubmitFailed] = []
        self.starts: list[Started] = []
        self.effects: list[Effect] = []
        self.cancels: list[CancelTold] = []
        self.decisions: list[Decision] = []
        self.sessions: list[SessionChanged] = []
        self.operations: list[Operation] = []
        self.leases: list[Lease] = []
        self.positions: list[Position] = []
        self.digests: list[Digest] = []
        self.counted: Counted | None = None
        self.placed: list[Placed] = []
        self.parked: set[TaskId] = set()
        self.kept: Kept | None = None
        self.faults: list[Fault] = []
        self.leaders: list[Led] = []
        self.memory: list[Memory] = []
        self.promises: list[Promise] = []
        self.forgets = False
        """Whether the run is long enough for the ledger to forget dead and cancelled tasks."""
        self.sink_is_exact = True
        """False if the sink only wraps handlers of another application. A handler that started may then have taken
        effect without a record."""

    def submit(
        self,
        ids: Iterable[TaskId],
        policy: str,
        *,
        acknowledged: bool = True,
        t_ns: int = 0,
        due_ns: int = 0,
        returned_ns: int = 0,
        handler: str = "",
    ) -> None:
        for task_id in ids:
            known = self.submitted.get(task_id)
            # A second submit with the same id is the same task. It counts as acknowledged if one of the submits
            # was.
            if known is None or (acknowledged and not known.acknowledged):
                self.submitted[task_id] = Submitted(
                    task_id, policy, acknowledged, t_ns, due_ns, returned_ns, handler
                )

    def by_id(self) -> Mapping[TaskId, list[Decision]]:
        found: dict[TaskId, list[Decision]] = defaultdict(list)
        for decision in self.decisions:
            found[decision.id].append(decision)
        return found

    def effects_by_id(self) -> Mapping[TaskId, list[Effect]]:
        found: dict[TaskId, list[Effect]] = defaultdict(list)
        for effect in self.effects:
            found[effect.id].append(effect)
        return found

    def committed(self) -> dict[int, int]:
        """Returns the last position that was observed for each partition."""
        return {each.partition: each.committed for each in self.positions}
