"""The protocol ``TaskLog``, which every log implements. A log stores tasks durably, in partitions.

Each task in a partition has an *offset*, a number that is never used again. Tasks that were submitted together are
stored and sent as one ``TaskBatch`` with consecutive offsets. A node reads batches, and moves the *committed
position* of the partition forwards. All tasks below this position have ended, or are stored elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Literal, Protocol, runtime_checkable

import msgspec

from oncekeeper.dedup.ids import KEY_BYTES, RANGE_ID_MAX, Ids, TaskId, id_text, keyed_id
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import WaitStore
from oncekeeper.log.generation import Generation
from oncekeeper.log.items import PAGE_BYTES as PAGE_BYTES
from oncekeeper.log.items import Appended as Appended
from oncekeeper.log.items import Fetched as Fetched
from oncekeeper.log.items import Gap as Gap
from oncekeeper.log.items import Item as Item
from oncekeeper.log.items import Needles, Sifted
from oncekeeper.log.items import Undecodable as Undecodable
from oncekeeper.log.items import bytes_of as bytes_of
from oncekeeper.message.envelope import BODY_BYTES_MAX, TaskBatch

READ_ITEMS_MAX = 512
"""The most batches that one read returns. A batch of one task takes as long as a large one. If a node took
thousands of them at once, it would not answer the other nodes for too long."""

LOADED_AT_ONCE = 16
"""How many parked tasks or results a node fetches by their ids at a time. Each of them may be large."""

MARKS_SINCE = 8
"""From this version of the ledger on, all nodes and workers look for marks and notes in every log."""

RESULTS_KEPT_MS = 35 * 24 * 3600 * 1000
"""How long a log keeps the results of tasks, at least. The ledger remembers keyed tasks equally long."""


class ParkedTask(msgspec.Struct, frozen=True):
    """A dead letter, or a task in doubt that waits for a person. It is stored apart from its partition, so
    that the partition's position can move past it."""

    kind: str  # "dead" or "suspect"
    id: TaskId
    message: bytes  # the task message (JSON), or the bytes that could not be decoded
    reason: str
    at_ms: int  # epoch


class Located(msgspec.Struct, frozen=True):
    """A task that was found in the log: its partition and offset, and its message."""

    partition: int
    offset: int
    batch: TaskBatch  # of length 1


class EndedTask(msgspec.Struct, frozen=True):
    """What helps a log without an index to find the message of a task that has ended."""

    id: TaskId
    queue: str
    """Empty if it is not known."""
    stored_by_ms: int
    """An epoch time at which it was in the log already."""
    arguments: bytes | None
    """The checksum of those with which it has run (fingerprints.py), if it is known."""


class TaskResult(msgspec.Struct, frozen=True):
    """What the handler of a task returned, kept for the tasks after it."""

    id: TaskId
    handler: str
    text: bytes  # JSON


class FirstResult(TaskResult, frozen=True):
    """A result that replaces no earlier one of the same id."""


CheckedId = (
    Annotated[int, msgspec.Meta(ge=1, le=RANGE_ID_MAX)]
    | Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
)
"""A TaskId whose form a decoder checks."""


class RecordName(msgspec.Struct, frozen=True, omit_defaults=True):
    """Names a record about the submits of a task (oncekeeper/submits/owned_records.py): its mark ("returned"), a
    note ("submitted"), or an early record. Or it names the error of a step ("raised";
    oncekeeper/runs/step_records.py)."""

    kind: Literal["returned", "submitted", "early", "raised"]
    task: CheckedId
    fence: int = 0
    """Of the run that wrote the note. For a mark: of the run whose notes it replaces."""
    number: int = 0
    home: str = ""
    """The id of the cluster that runs the task, if the record is in the log of another cluster."""

    @property
    def id(self) -> bytes:
        """The id under which the log stores the record. No user's queue begins with "+"."""
        task = id_text(self.task)
        if self.kind == "returned":
            return keyed_id("+returned", f"{self.home}/{task}")
        if self.kind == "raised":
            return keyed_id("+raised", task)
        if self.kind == "early":
            return keyed_id("+early", f"{self.home}/{task}/{self.number}")
        return keyed_id("+submitted", f"{task}/{self.fence}/{self.number}")


class SubmitNote(TaskResult, frozen=True):
    """Has tasks that a handler has submitted, and that are not stored yet; or the error of a step. The log stores
    it like a result."""

    name: RecordName


class ReturnMark(TaskResult, frozen=True):
    """Records that a handler has returned, and that its submits are stored. The log stores it like a result."""

    replaces: Ids = Ids()
    """Results that are not needed any more."""
    name: RecordName | None = None


class LogMissing(LogUnusable):
    """The directory or server can be reached, but has no log."""


class LoginRefused(LogUnusable):
    """The server runs, but gives this process no new connection. Those that are open may still work."""


def is_refused_login(error: BaseException | None) -> bool:
    """Whether this error is a LoginRefused, or was raised from one."""
    return error is not None and (isinstance(error, LoginRefused) or is_refused_login(error.__cause__))


class Unsent(Exception):
    """The append failed, and nothing was stored."""


class TooLarge(Unsent):
    """Nothing was stored, because a task or result is larger than the log's settings allow."""


class UnknownAppend(Exception):
    """The append may or may not have been stored. Appending the same ids again is safe."""


class Costs(msgspec.Struct, frozen=True, kw_only=True):
    """Costs and sizes in which logs differ. The defaults are those of a log in tables."""

    read_factor: int = 1
    """How many times as long as in a database a small read takes."""
    reads_each_task: bool = False
    """Whether a batch takes as long to read as its tasks would take one by one."""
    store_has_copies: bool = False
    """Whether the store of delayed tasks has copies of the messages, so that the partitions may lack them."""
    has_index: bool = True
    """Whether the log finds a task by its id without a search."""
    stores_every_submit: bool = False
    """Whether the log also stores the later submits of an id, so that nodes must tell them from the first."""
    writes_in_steps: bool = False
    """Whether a writer that dies may leave an append half way, so that it needs ``finish_writes``."""
    writes_pages_apart: bool = False
    """Whether a page of a run and its tasks are two writes, so that a repeated turn must submit them again."""
    sure_body_bytes: int = BODY_BYTES_MAX
    """Each queue takes a body of this size, whatever its settings are."""
    progress_every_ms: int = 1_000
    """How often a busy cluster may write its progress into the log (``put_generation``)."""


@runtime_checkable
class TaskLog(Protocol):
    """A log of tasks. Not safe for threads: each thread opens a log of its own.

    All writes raise Unsent or UnknownAppend, and can safely be repeated. All reads raise LogUnusable.
    """

    @property
    def partitions(self) -> int: ...

    @property
    def costs(self) -> Costs: ...

    @property
    def delays(self) -> WaitStore:
        """The store in which tasks wait outside their partitions. Use it in the same thread as the log."""
        ...

    @property
    def has_met_others(self) -> bool:
        """Whether other programs have appended during our last append, as far as the log can tell."""
        ...

    def append(self, batches: Sequence[TaskBatch]) -> list[Appended]:
        """Stores batches durably, all or none, before it returns. Raises Unsent or UnknownAppend.

        If the writer dies or gets UnknownAppend, some of the tasks may come only with ``finish_writes``.

        The log chooses the partitions, and may divide a batch into several rows. It returns where each row is.
        It also stores the lists of children that ``lists_of`` (children.py) returns for the batches.
        """
        ...

    def append_new(self, batches: Sequence[TaskBatch]) -> tuple[list[Appended], set[TaskId] | None]:
        """Does ``append`` for a submit, and returns also what ``known`` answers at that moment. It leaves out the
        tasks that it knows. Nodes skip the other second copies when they read them."""
        ...

    def append_singles(self, batches: Sequence[TaskBatch]) -> tuple[list[Appended], set[TaskId] | None]:
        """Does ``append_new`` for tasks that were submitted one by one, and so need not be stored all or none."""
        ...

    def append_once(self, batches: Sequence[TaskBatch], mark: ReturnMark) -> list[Appended] | None:
        """Does ``append_new``, but raises no KeyConflict. Stores ``mark`` like a result, and deletes the results in
        ``mark.replaces``. When a reader finds the mark, the tasks and their lists are there, too.

        Stores nothing, and returns None, if there is a mark with this id already that has another text."""
        ...

    def takes_marks(self) -> bool:
        """Whether handlers may rely on marks and notes. They may not while nodes of a release may run that does not
        look for them in this log, or if the log has no place for results."""
        ...

    def missing_for_marks(self) -> str:
        """Names what a person must create, if the log takes no marks only for the lack of that; otherwise ""."""
        ...

    def finish_writes(self) -> None:
        """Stores the rest of the appends whose writers have died half way."""
        ...

    def known(self, batches: Sequence[TaskBatch]) -> set[TaskId] | None:
        """Returns the tasks whose keys are in the log already; None if the log cannot tell without a search.
        Raises KeyConflict (oncekeeper/log/keys.py)."""
        ...

    def commit_group(self, batches: Sequence[TaskBatch]) -> frozenset[str]:
        """Submits with equal answers can share an append: if the log refuses one, it would refuse the others."""
        ...

    def check_large(self, batches: Sequence[TaskBatch]) -> None:
        """Call this before accepting new tasks, if a body has more than SMALL_BODY_BYTES. Raises TooLarge if
        the log could not store, delay and park them, and Unsent or LogUnusable if it cannot now."""
        ...

    def append_to(self, batches: Sequence[tuple[int, TaskBatch]]) -> list[Appended]:
        """Does ``append``, and stores each batch in the given partition."""
        ...

    def read(self, partition: int, offset: int, tasks_max: int, bytes_max: int) -> list[Item]:
        """Returns the batches from ``offset`` on. If the first one begins earlier, only its tasks from ``offset``
        on.

        Ends before the batch that would exceed ``tasks_max`` or ``bytes_max``, but returns at least one batch if
        there is any. If the first ``base`` is above ``offset``, retention has deleted the tasks in between. A log
        that nodes read on their event loop (all logs except remote ones) also ends after READ_ITEMS_MAX batches.
        """
        ...

    def sift(self, partition: int, before: int, tasks_max: int, needles: Needles) -> Sifted:
        """Reads backwards, and may leave out batches that lack the needles (sifting.py). Looks at about
        ``tasks_max`` tasks below the offset ``before``, and at one batch at least."""
        ...

    def queue_of(self, partition: int) -> str | None:
        """Returns the queue of a partition that ``ends`` has named; None if partitions have tasks of all queues."""
        ...

    def ends(self) -> dict[int, int]:
        """Returns for each partition the offset that the next task will get."""
        ...

    def committed(self) -> dict[int, int]:
        """Returns for each partition the committed position; 0 if there is none yet."""
        ...

    def commit(self, positions: Mapping[int, int]) -> None:
        """Moves committed positions forwards, durably. They never go back: a lower position is ignored.

        On Kafka a person can set them back with Kafka's tools. There this method only works while the consumer
        group has no members; nodes commit as members of the group.
        """
        ...

    def find(self, task_id: TaskId) -> list[Located]:
        """Returns every place where the log has a task with this id. There are two if the id was submitted twice.

        Kafka has no index, so it searches only above the committed positions, and stops after some time or number
        of records.
        """
        ...

    def look_up(self, task_id: TaskId) -> list[Located] | None:
        """Does ``find`` by an index, also below the committed positions. None: only a search could tell."""
        ...

    def stored_under(self, ids: Ids) -> Iterator[TaskBatch]:
        """Yields batches with those of these tasks that an index finds, parked ones too. They may have other tasks
        as well."""
        ...

    def unbound_tasks(self, numbers: Ids, unknown_until_ms: int) -> Iterator[TaskBatch]:
        """Yields the batches in the partitions that have one of these numbers, and may have run without
        fingerprints (dedup/first_submits.py): those that Oncekeeper has numbered, and those that other producers
        have written to the log up to this time. A search may take seconds, and then give up."""
        ...

    def find_passed(self, ids: Sequence[TaskId]) -> dict[TaskId, TaskBatch]:
        """Returns the messages of tasks that have ended. A search may take seconds, and then give up."""
        ...

    def ended_task(self, task: EndedTask) -> TaskBatch | None:
        """Searches briefly for the message of one task that ``find`` does not return any more."""
        ...

    def earlier_submits(self, read: Sequence[Fetched], read_s: float) -> dict[TaskId, TaskBatch]:
        """Takes tasks of one partition, and returns the first submits of those keys that stand earlier in another
        partition, above its committed position. ``read_s``: when they were read, by ``time.monotonic``.
        May raise NotFinished (items.py)."""
        ...

    def has_scattered_keys(self, queue: str) -> bool:
        """Whether this queue has tasks for which ``may_be_anywhere`` (fingerprints.py) holds. It may leave out
        those that the committed positions have passed, and that ``delays`` shows if they still wait.

        May raise NotFinished (items.py). Then the answer holds for the time of the first call."""
        ...

    def find_cost(self) -> int:
        """Returns about how many tasks ``find`` would read now; 0 if it uses an index."""
        ...

    def park(self, tasks: Sequence[ParkedTask]) -> None:
        """Parks tasks durably. A task of the same kind and id that is parked already is replaced, and becomes
        the newest."""
        ...

    def parked(self, kind: str, after: int, limit: int) -> list[tuple[int, ParkedTask]]:
        """Returns a page of parked tasks, each with its cursor. For the next page, give the last cursor as
        ``after``. If a task needs a key that is missing, its message cannot be decoded, and its reason says why.

        The page ends before ``limit`` if it has PAGE_BYTES."""
        ...

    def parked_before(self, kind: str, before: int, limit: int) -> list[tuple[int, ParkedTask]]:
        """Does ``parked`` backwards, so that the newest task comes first."""
        ...

    def find_parked(self, ids: Ids) -> list[ParkedTask]:
        """Returns the parked tasks with these ids. Raises KeyMissing (oncekeeper/encryption/keyring.py)."""
        ...

    def drop_parked(self, tasks: Sequence[ParkedTask]) -> None:
        """Deletes these parked tasks. If a task was parked again since it was read, the new one stays."""
        ...

    def keep_results(self, results: Sequence[TaskResult]) -> None:
        """Stores results durably, for RESULTS_KEPT_MS from now. An earlier result of the same task is replaced."""
        ...

    def kept_results(self, ids: Ids) -> list[TaskResult]:
        """Returns the results that the log has of these tasks, in any order."""
        ...

    def old_results(self, ids: Ids, before_ms: int) -> list[TaskResult]:
        """Returns the results of these tasks that were stored before this time."""
        ...

    def drop_results(self, before_ms: int) -> None:
        """Deletes the results and lists that were stored before this time, although RESULTS_KEPT_MS have not
        passed."""
        ...

    def keep_lists(self, lists: Sequence[TaskResult]) -> None:
        """Stores lists of children (children.py) durably, for RESULTS_KEPT_MS from now. None replaces another."""
        ...

    def kept_lists(self, ids: Ids, before_ms: int = 0) -> list[TaskResult]:
        """Returns all lists with these ids; with ``before_ms`` only those that were last stored before that time.
        A list that cannot be decrypted is returned as it is."""
        ...

    @property
    def life(self) -> str:
        """A text that changes whenever the log may have been restored from a copy; "" if the log cannot tell."""
        ...

    @property
    def bases(self) -> Mapping[int, int]:
        """The offset at which each partition began the present life; empty if the log cannot tell."""
        ...

    def generation(self) -> Generation | None:
        """Returns the log's record about its ledger, or None if no node has written one."""
        ...

    def put_generation(self, new: Generation) -> Generation:
        """Merges ``new`` into the record, durably, and returns the result."""
        ...

    def heads(self) -> Iterator[bytes]:
        """Yields the first bytes of each text in the log. They name the key that encrypts the text, if any."""
        ...

    def stored_bytes(self) -> int:
        """Returns the size of the log; 0 if it cannot tell."""
        ...

    def run_index_builder(self) -> Callable[[], None] | None:
        """Returns a function that adds the index for lists of workflow runs, if an old log lacks it. The function
        may be called in any thread. It may take long, and may raise LogUnusable."""
        ...

    def risks(self) -> list[str]:
        """Says, for people, which settings or missing rights put tasks at risk. Others may change those at any
        time."""
        ...

    def retain(self, keep_ms: int, now_ms: int) -> int:
        """Deletes tasks below the committed positions that are older than keep_ms. Returns how many."""
        ...

    def close(self) -> None: ...


def page_length(sizes: Iterable[int]) -> int:
    """Returns how many of the tasks with these sizes make one page."""
    count = total = 0
    for size in sizes:
        if total >= PAGE_BYTES:
            break
        count += 1
        total = total + size
    return count
