"""Task slices: tasks that are in the same state, usually neighbours in one batch of the log.

A batch of 1,000 tasks is one slice while all of them are in the same state; otherwise it is split. So the
coordinator's work grows mostly with the number of slices, not of tasks. Single submits, and tasks that got permits
together, are joined into slices (node/coordinator/joined_tasks.py).

The components of the coordinator hand slices to each other. A component that takes a slice calls ``enter`` with the
state that says what it does with the tasks, and ``MOVES`` has the transitions that are allowed. In the code a
single slice is a ``piece``, because ``slice`` is a built-in of Python.

The *log* has the submitted tasks in partitions, and a task's *body* is its arguments. The *store* is a table of
waiting tasks beside the log. A partition's *position* is the offset at which its next owner would begin to read.
The *ledger* (the cluster's replicated record of tasks) grants the *claim* to run a task, and to *settle* is to tell
it how the attempt has ended. A task's id is a number (a *range id*), or 16 bytes (a *keyed id*): the hash of its
idempotency key, or random. A *value* is what a handler's option ``per`` names, such as one customer. Before its
claim, such a task needs a *permit*: the ledger's permission to run under the order or limits of its value.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import ClassVar, Final, NamedTuple

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.log.delay_port import WaitRow
from oncekeeper.log.fingerprints import fingerprints_of
from oncekeeper.message.envelope import ENQUEUED, TaskBatch

GUEST: Final = -1
"""Stands in ``TaskSlice.epoch`` for *borrowed* tasks. The owner of their partition had no free worker, and has sent
them to this node to claim and run (node/coordinator/sharing/borrower.py). The owner times their retries."""
StreamName = tuple[str, str, int | None, bool]
"""Names a *stream*, a group of tasks that gets its own share of memory: a queue, a handler, the priority with which
the tasks were submitted (None: the handler's), and whether they are delayed."""


def stream_name(batch: TaskBatch) -> StreamName:
    return batch.queue, batch.handler, batch.priority, batch.due_ms != 0 and batch.then != ENQUEUED


class SliceState(Enum):
    """What this node does with the tasks of a slice now. Each text ends a sentence for people: "The node ..."."""

    SORTING = "has just read it"
    """Also after a wait. The node *sorts* the tasks: it looks them up in the ledger, and decides what is next."""
    READY = "has read it, and claims it when a worker is free"
    LENT = "has read it, and has lent it to a node with a free worker"
    CLAIMING = "is claiming it"
    """Also after the grant, while the node asks the log whether the task's idempotency key was used in another
    queue of its handler."""
    RUNNING = "has handed it to a worker"
    SETTLING = "is telling the ledger how it ended"
    TIMED = "keeps it until its time has come"
    """It waits in memory for its due time, a retry's delay, or a limit of its value. Or for the end of a
    *debounce*: a wait in which a newer task may replace it. Also while somebody changes its due time."""
    HELD = "has read it, and waits until the node that claimed it has settled it"
    """A remote worker may have the claim, too, or this node for another copy of the task. Also the short wait after
    the ledger has refused a request for claims as a whole."""
    ELSEWHERE = "does not run such tasks, and waits for a node that does"
    """It lacks their handler, or its workers have refused their arguments. Or it does not serve their queue, and
    cannot move them to a node that does (FORWARDING)."""
    BLOCKED = "waits until the tasks before it were executed"
    """Those are the tasks of ``batch.after``. Also while it waits to be cancelled, because one of them failed."""
    WALKING = "is looking up the tasks of the flow before it, in the log and the outbox"
    """It waits for a *flow*: a task with all that it has submitted, to any depth. The node looks for one of these
    that has not ended. The *outbox* is a table in the user's database, with submits that the log lacks so far."""
    IN_LINE = "keeps it in the line of its value"
    """A value's *line* is its tasks that wait for a permit."""
    FORWARDING = "is moving it to a node that serves its queue"
    IN_DOUBT = "is looking for evidence whether it took effect"
    STORING = "is writing it to the store of delayed tasks, or looks for it there"
    """Also while the log is searched for the first submit of its id, to compare their arguments."""
    PARKING = "is parking it in the log's store"
    """Its message is saved for a person, as a dead letter or a task in doubt. Parked tasks are kept outside of the
    partitions, and apart from the store of waiting tasks."""
    CONFIRMING = "is asking whether its replica of the ledger is up to date about it"
    PASSED = "is done with it"


_S = SliceState
_LEFT: Final = frozenset({_S.ELSEWHERE, _S.FORWARDING})  # the tasks are left to other nodes
_LINKED: Final = frozenset({_S.BLOCKED, _S.WALKING, _S.CONFIRMING, _S.IN_LINE})
"""The tasks wait for other tasks or a permit, or the node is finding out whether they may run."""
MOVES: Final[Mapping[SliceState, frozenset[SliceState]]] = {
    # To itself: sorting may begin anew. For example, the node sorts a task after CONFIRMING, and finds that it is
    # in doubt and was not parked yet. It then sorts the task again from the start.
    _S.SORTING: _LEFT
    | _LINKED
    | {_S.SORTING, _S.READY, _S.TIMED, _S.HELD, _S.IN_DOUBT, _S.STORING, _S.PARKING, _S.PASSED},
    _S.READY: _LEFT | _LINKED | {_S.READY, _S.LENT, _S.CLAIMING, _S.HELD, _S.SORTING, _S.STORING},
    _S.LENT: frozenset({_S.HELD, _S.SORTING, _S.STORING}),
    _S.CLAIMING: _LEFT
    | _LINKED
    | {_S.READY, _S.STORING, _S.RUNNING, _S.SETTLING, _S.PARKING, _S.HELD, _S.SORTING},
    # To itself: a worker gave the tasks back, and another one gets them. To HELD and back: a remote worker has
    # them, and this node stops or begins to wait for its report.
    _S.RUNNING: frozenset({_S.RUNNING, _S.SETTLING, _S.PARKING, _S.HELD}),
    _S.SETTLING: frozenset({_S.PASSED, _S.TIMED, _S.STORING, _S.SORTING}),
    _S.TIMED: frozenset({_S.SORTING, _S.STORING}),
    _S.HELD: frozenset({_S.SORTING, _S.STORING, _S.HELD, _S.RUNNING}),
    _S.ELSEWHERE: frozenset({_S.SORTING}),
    _S.BLOCKED: frozenset({_S.SORTING, _S.STORING}),
    _S.WALKING: frozenset({_S.SORTING, _S.STORING}),
    _S.IN_LINE: frozenset({_S.SORTING, _S.STORING}),
    _S.FORWARDING: frozenset({_S.PASSED}),
    _S.IN_DOUBT: frozenset({_S.SORTING, _S.PARKING, _S.CONFIRMING}),
    _S.STORING: _LEFT | _LINKED | {_S.READY, _S.HELD, _S.STORING, _S.SORTING, _S.PASSED},
    # To SETTLING: the ledger hears that a task is dead only after its message is stored.
    _S.PARKING: frozenset({_S.SETTLING, _S.IN_DOUBT, _S.PASSED}),
    _S.CONFIRMING: frozenset({_S.SORTING, _S.PASSED}),
    _S.PASSED: frozenset(),
}
"""From each state, the states that may follow. PASSED is the last one: the position may pass the tasks."""


class WrongMove(Exception):
    """The coordinator gave a slice a state that must not follow its last one."""


class Seat(NamedTuple):
    """The remote worker for which tasks are claimed, and what each of them takes there
    (node/coordinator/scheduling/fleet.py)."""

    lease: int
    """The number of the worker's *lease*, its registration in the ledger, under which it holds its claims."""
    name: str  # the worker's name, for people
    lane: str
    """The name of the worker's *pool* (its threads or processes for one kind of handler) in which the tasks run,
    such as "io" or "cpu". Never empty."""
    parts: int
    """How much of a *slot*, the room for one running task, each task takes, in 40ths. Short tasks take less than a
    whole one, so that several can queue for it."""


class TaskSlice(msgspec.Struct, eq=False):
    """``count`` tasks of ``batch`` from its index ``at`` on, which stand at ``offset`` of a partition.

    ``epoch`` changes whenever this node gets the partition anew. Tasks of an earlier epoch may still run to their
    end, but move no position. ``row`` is set if the tasks came from the store of waiting tasks
    (oncekeeper/log/delay_port.py). Then ``offset`` is the one that they had in the log, and their end deletes the
    row, and moves no position.
    """

    checks_moves: ClassVar[bool] = False
    """Whether ``enter`` raises WrongMove. Tests and simulations set this. A running node does not stop because of a
    wrong state, which cannot make a task run twice: the ledger decides what may run."""

    partition: int
    epoch: int
    offset: int
    batch: TaskBatch
    at: int
    count: int
    row: WaitRow | None = None
    state: SliceState = SliceState.SORTING
    """What this node does with the tasks now. Only ``enter`` changes it."""
    ready_ms: int = 0
    """Since when the tasks could run (wall clock): when the log got them, when they were due, or when a debounce or
    their wait in memory for other tasks ended. 0: unknown, as after a wait in the store for anything but a time. It
    is used for statistics, for ``sort_key``, to join slices, and to move old tasks to the store. A debounce counts
    from it.

    It also helps to tell the first submit of a range id from a later one, if the ledger has no checksum for the id
    (``fingerprints``). A later submit must not run (node/coordinator/waiting/later_submits.py). If the ledger has
    dropped the checksum of an executed id, a task that became ready within the last day counts as a later submit.
    If the id never had a checksum, only a task whose id was chosen by a program other than Oncekeeper's client may
    be a later submit. In two cases, ``ready_ms`` then decides whether the node searches the log for the first
    submit, to compare the two:

    - if the id was cancelled before any claim: when the task came after that cancel (a delayed task, or one with
      ``after``, is judged by its submit time instead);
    - if the id was executed or merged: unless the task was ready before the ledger began to record checksums, or
      before its last recovery from a backup (whose claims have none)."""
    weight: int = 0
    """The bytes of all bodies of the batch, because the piece keeps them all in memory. If the batch waits for very
    many tasks (``batch.after``), the text that records their order counts, too. 0 if that is at most 1 KiB per
    task: such tasks are bounded by their number."""
    sort_key: tuple[int, int] | None = None
    """Orders the tasks that wait for a claim, the lowest first: a time (ms, monotonic clock), and a number that
    breaks ties. None until they are queued. A refused claim keeps the key, and an attempt clears it. Just before
    the retry of a failed attempt is queued, it gets a placeholder that means "as if submitted now".

    The time is when their owner queued them. Under a limit of rate or concurrency, except for such retries, it is
    ``ready_ms`` (if 0: the submit or due time), converted to that clock. After a debounce, it is when that ended.

    The tasks also have a *level* of urgency. Each level subtracts more from that time than any wait can make up
    for. The level comes first from their priority, then from the rank of their queue, then from whether they go
    ahead of the others in their queue, as most delayed ones do when they are due. The level may be raised, so that
    no piece starves (``lift``).

    Usually all queues have the same rank. But workers of Celery, another task system, can take their tasks from
    Oncekeeper, and may be set up to empty their queues in a fixed order. They tell the node that order, and a queue
    that is earlier in it is more urgent (node/coordinator/scheduling/urgency.py)."""
    lift: tuple[int, int] | None = None
    """If the level of urgency was raised so that the tasks do not starve: (the tasks' own level, the raised one).
    None: it was not. ``sort_key`` has only the raised level, and a debounced task gets a new key each time that it
    is queued again. From this field the new key gets the raised level back. Means nothing without a
    ``sort_key``."""
    overtaking: tuple[int, float, object] | None = None
    """Waiting tasks earn credit towards a ``lift`` when more urgent tasks keep *passing* (overtaking) them. This
    field saves that progress while the waiting tasks are being claimed or are lent, so that they need not earn it
    again if they come back. The tuple has:

    1. when the first passing task became ready (ms, monotonic clock). Only tasks that became ready a certain time
       after that give credit, so that a short burst of urgent tasks passes as a whole;
    2. the credit, in microseconds of the passing tasks' running. It begins below 0, and earns the lift at 0;
    3. a value that identifies the tasks that passed last, so that those count only once.

    None: no task had passed them, or the piece is queued again. Means nothing without a ``sort_key``."""
    is_sure: bool = False
    """Whether our replica of the ledger was confirmed to be up to date for these tasks. Only then does the node
    believe the replica that they, or those that they wait for, are dead or cancelled: a lagging one may have missed
    that somebody has retried them. The node also confirms its replica if that may be wrong about a permit. For
    example, a task that was cancelled and retried has lost its permit, but a replica that lags still shows it. By
    using it, the task would overtake earlier ones of its value. The next sorting clears the flag."""
    is_apart: bool = False
    """Whether each task needs a process of its own, because it may have killed a shared one. It is set before the
    piece waits for a claim."""
    seat: Seat | None = None
    """The remote worker that gets the tasks. None: this node's own workers do. It is set before each claim."""
    _ids: Ids | None = None
    """A cache of ``ids``."""
    is_chained: bool = False
    """Whether the tasks wait (``batch.after``) for exactly the batch that stands before them in their partition.
    Then this node will probably run that batch, too, and so learn of its end without asking the cluster for prompt
    updates of the ledger. It is set only if one read brought both batches, and not if the tasks also wait for all
    that the other batch submits. Such tasks are never joined. It is only a hint: ``part`` does not copy it, and a
    wrong False just costs more messages."""
    _fingerprints: Sequence[bytes] = ()
    """A cache of ``fingerprints``."""
    may_be_repeat: bool = False
    """Whether the node has found an earlier submit of the same ids. The ids may then have been claimed before
    ``batch.submitted_ms``, so ``first_submit_ms`` ignores these tasks. In a JoinedSlice, each member has its own
    flag."""

    def enter(self, state: SliceState) -> None:
        if self.checks_moves and state not in MOVES[self.state]:
            raise WrongMove(f"{self} must not become {state.name}")
        self.state = state

    @property
    def ids(self) -> Ids:
        if self._ids is None:
            is_whole = self.count == len(self.batch.bodies)
            self._ids = self.batch.ids if is_whole else self.batch.ids.part(self.at, self.count)
        return self._ids

    def id_at(self, offset: int) -> TaskId:
        """Returns the id of the task at this offset of the partition. Do not call it on a JoinedSlice: this method
        needs a batch as the log stores it, which has one run of range ids, or only keyed ids."""
        ids = self.batch.ids
        at = self.at + offset - self.offset
        return ids.keys[at] if ids.keys else ids.runs[0][0] + at

    @property
    def offsets(self) -> Sequence[int]:
        """The offset of each task."""
        return range(self.offset, self.offset + self.count)

    @property
    def end(self) -> int:
        """The highest offset plus one."""
        return self.offset + self.count

    @property
    def first_submit_ms(self) -> int | None:
        """The earliest submit time (wall clock) of the tasks without ``may_be_repeat``. When they are in doubt, it
        helps to tell how far back a check must look for their effect. A keyed id may have had an earlier submit all
        the same. None: there is no such task. 0: a message has no submit time."""
        return None if self.may_be_repeat else self.batch.submitted_ms

    @property
    def traceparents(self) -> tuple[str, ...]:
        """The ``traceparent`` of each task. Empty means that they all have that of ``batch``."""
        return ()

    @property
    def keys(self) -> Sequence[str]:
        """The idempotency key of each task. If none has one, the result is empty, or has only empty texts."""
        return self.batch.keys[self.at : self.at + self.count]

    def places(self) -> Sequence[tuple[int, int]]:
        """Returns the offsets as runs: (first, count)."""
        return ((self.offset, self.count),)

    def unjoined(self) -> Sequence[TaskSlice]:
        """Returns the same tasks in slices of which each comes from one batch of the log, and has neighbouring
        offsets. Only a JoinedSlice has to be split for that."""
        return (self,)

    @property
    def own_batch(self) -> TaskBatch:
        """A batch that has only the tasks of the piece."""
        return self.batch.part(self.at, self.count)

    @property
    def bodies(self) -> tuple[bytes, ...]:
        return self.batch.bodies[self.at : self.at + self.count]

    @property
    def fingerprints(self) -> Sequence[bytes]:
        """A checksum of each task's handler, arguments, time limit, priority, ``after`` and ``if_fails``. It shows
        whether two submits of one id differ in these. The parts of a slice inherit what was computed."""
        if not self._fingerprints:
            self._fingerprints = fingerprints_of(self.batch, self.bodies)
        return self._fingerprints

    @property
    def is_delayed(self) -> bool:
        """Whether the store may have a row that says when the tasks are due.

        That holds if they came from the store, whatever they waited for there. It also holds if their message has a
        due time that still counts, because a reschedule then writes a row and leaves the message as it is. It is
        False for other retries that were read from the log, although a former owner may have stored those.
        """
        return self.row is not None or is_delayed(self.batch)

    def holds(self, task_id: TaskId) -> bool:
        if isinstance(task_id, bytes):
            return task_id in self.ids.keys
        for start, count in self.ids.runs:  # noqa: SIM110 - any() takes three times as long
            if start <= task_id < start + count:
                return True
        return False

    def part(self, at: int, count: int) -> TaskSlice:
        """The tasks ``at .. at + count - 1`` of this piece."""
        if at == 0 and count == self.count:
            return self
        part = TaskSlice(
            self.partition,
            self.epoch,
            self.offset + at,
            self.batch,
            self.at + at,
            count,
            self.row,
            self.state,
            self.ready_ms,
            self.weight,
        )
        part.sort_key = self.sort_key
        part.lift = self.lift
        part.overtaking = self.overtaking
        part.is_sure = self.is_sure
        part.is_apart = self.is_apart
        part.seat = self.seat
        part.may_be_repeat = self.may_be_repeat
        part._fingerprints = self._fingerprints[at : at + count]
        return part

    def __repr__(self) -> str:
        return (
            f"TaskSlice({self.partition}@{self.offset}+{self.count} {self.batch.handler} {self.state.name})"
        )


class JoinedSlice(TaskSlice, kw_only=True):
    """Two or more tasks that were submitted one by one, or got their permits under ``per`` together.

    ``batch`` has their ids, bodies and common options, and is never written anywhere. The offsets are in no order
    and may have gaps; ``offset`` is the lowest. ``ready_ms`` is that of the task that was joined first. Code that
    stores the tasks calls ``unjoined`` first. A part with one task is a usual slice again, with the options (the
    *header*) that the task has in the log.

    Tasks from the store have a row each, and ``row`` is just one of these. So it tells why the tasks have waited,
    but not where they stand.
    """

    members: list[TaskSlice]
    """Each task as it was read, in the order of ``ids``. They never change."""

    @property
    def offsets(self) -> Sequence[int]:
        return [member.offset for member in self.members]

    @property
    def end(self) -> int:
        return max(self.offsets) + 1

    @property
    def first_submit_ms(self) -> int | None:
        # Not ``batch.submitted_ms``: that is the newest submit time of all tasks that were joined, even of those
        # that ``part`` has cut off since.
        return min((each.batch.submitted_ms for each in self.members if not each.may_be_repeat), default=None)

    @property
    def traceparents(self) -> tuple[str, ...]:
        return tuple([member.batch.traceparent for member in self.members]) if self.batch.traceparent else ()

    @property
    def keys(self) -> Sequence[str]:
        return [member.batch.keys[member.at] if member.batch.keys else "" for member in self.members]

    @property
    def fingerprints(self) -> Sequence[bytes]:
        return [member.fingerprints[0] for member in self.members]

    def places(self) -> Sequence[tuple[int, int]]:
        offsets = self.offsets
        if max(offsets) - self.offset + 1 == self.count:
            return ((self.offset, self.count),)
        return ids_of(sorted(offsets)).runs

    def unjoined(self) -> Sequence[TaskSlice]:
        return sorted((self.part(at, 1) for at in range(self.count)), key=lambda part: part.offset)

    @property
    def own_batch(self) -> TaskBatch:
        raise TypeError(f"the tasks of {self} have no common header")

    def part(self, at: int, count: int) -> TaskSlice:
        if count == self.count:
            return self
        if count == 1:
            return msgspec.structs.replace(
                self.members[at],
                state=self.state,
                sort_key=self.sort_key,
                lift=self.lift,
                overtaking=self.overtaking,
                is_sure=self.is_sure,
                is_apart=self.is_apart,
                seat=self.seat,
            )
        members = self.members[at : at + count]
        offset = min([member.offset for member in members])
        return msgspec.structs.replace(
            self, offset=offset, at=self.at + at, count=count, members=members, _ids=None
        )


def is_delayed(batch: TaskBatch) -> bool:
    """Whether the tasks have a due time that still counts. With ``when_due="enqueue"``, a task is appended to the
    log again when it is due. That copy is marked ENQUEUED, and does not wait again. The copy of a due task that is
    parked, or moved to another node, has that mark, too."""
    return bool(batch.due_ms) and batch.then != ENQUEUED


def gather_ids(pieces: Iterable[TaskSlice]) -> Ids:
    """Returns the ids of the pieces in order. All pieces must have range ids, or all keyed ids."""
    runs: list[tuple[int, int]] = []
    keys: list[bytes] = []
    for piece in pieces:
        runs.extend(piece.ids.runs)
        keys.extend(piece.ids.keys)
    return Ids(tuple(runs), tuple(keys))


def is_keyed(piece: TaskSlice) -> bool:
    return bool(piece.batch.ids.keys)
