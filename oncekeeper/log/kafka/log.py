"""The task log on Kafka: one record is one task, one queue is one topic.

Nodes read new tasks as members of the consumer group (group.py). ``KafkaLog`` does everything else: it appends
tasks (task_sender.py), searches them (task_search.py), asks for ends and positions (queue_partitions.py), and parks
tasks. It has an admin client, a producer, and a consumer without a group. Each is made when it is first needed.

Kafka cannot do everything that the embedded log can:

- A write to several partitions takes several steps (whole_writes.py). After UnknownAppend, the caller can safely
  append the same ids again. The tasks of a value keep their order even then (sender.py).
- A person can set the group's positions back. Old tasks are then read again, and skipped, because the ledger knows
  that they were executed.
- ``commit`` only works while the group has no members. Nodes commit as members of the group.
- ``find`` only searches above the committed positions, and ``find_passed`` below them.
- The age of a task comes from the timestamp that the producer gave to its record.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import compress
from pathlib import Path

from attrs import define, field

from oncekeeper.dedup.ids import Ids, TaskId, id_text
from oncekeeper.encryption.keyring import KEY_NAMED_BYTES, NO_KEYS, KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.children import lists_of
from oncekeeper.log.defaults import LogDefaults
from oncekeeper.log.generation import Generation
from oncekeeper.log.kafka.admin import Admin, Forbidden
from oncekeeper.log.kafka.delay_follower import DelayFollower
from oncekeeper.log.kafka.delays import KafkaDelays
from oncekeeper.log.kafka.generation import GenerationRecords
from oncekeeper.log.kafka.kept_topic import KeptTopic
from oncekeeper.log.kafka.names import KafkaAddress, Names, parse_url
from oncekeeper.log.kafka.number_search import NumberSearch
from oncekeeper.log.kafka.owned_results import RESULT, OwnedResults, is_wrapped
from oncekeeper.log.kafka.parked import ParkedTopics
from oncekeeper.log.kafka.pending_topic import PendingTopic
from oncekeeper.log.kafka.queue_partitions import QueuePartitions
from oncekeeper.log.kafka.reader import Passed, Reader
from oncekeeper.log.kafka.record_index import index_file
from oncekeeper.log.kafka.records import items
from oncekeeper.log.kafka.runs import RunTopic
from oncekeeper.log.kafka.scattered_keys import ScatteredKeys
from oncekeeper.log.kafka.sender import SEND_TIMEOUT_MS, Sender, nothing_sent
from oncekeeper.log.kafka.settings import KafkaSettings
from oncekeeper.log.kafka.sizes import (
    AGAIN_BYTES,
    LARGE_SINCE,
    PARKED_BYTES,
)
from oncekeeper.log.kafka.spreading import SPREAD_SINCE, Spreading
from oncekeeper.log.kafka.task_search import TaskSearch
from oncekeeper.log.kafka.task_sender import Piece, TaskSender
from oncekeeper.log.kafka.topic_rules import Demands, Topic
from oncekeeper.log.kafka.topics import Topics, claim
from oncekeeper.log.kafka.whole_writes import WholeWrites
from oncekeeper.log.other_writers import OtherWriters
from oncekeeper.log.port import (
    MARKS_SINCE,
    Appended,
    EndedTask,
    Fetched,
    Gap,
    Item,
    Located,
    ParkedTask,
    ReturnMark,
    TaskResult,
    UnknownAppend,
    Unsent,
)
from oncekeeper.log.run_port import RUN_KIND, HistoryRecord, PageWrite, SummaryCursor
from oncekeeper.log.sealed_parking import lists_before
from oncekeeper.message.envelope import SMALL_BODY_BYTES, TaskBatch

_NO_LISTS_S = 10.0  # how often a process asks for the topic of results that it may not create


_log = logging.getLogger("oncekeeper.kafka")


def open_kafka(
    url: str,
    *,
    cluster_id: str | None = None,
    create: bool = False,
    partitions: int | None = None,
    replication: int | None = None,
    settings: KafkaSettings | Mapping[str, str] | None = None,
    send_timeout_ms: int = SEND_TIMEOUT_MS,
    ring: KeyRing = NO_KEYS,
    index_dir: Path | None = None,
) -> KafkaLog:
    """Opens the log at ``url`` (``kafka://HOST:PORT[,…][/PREFIX]``). Raises LogUnusable with the reason.

    With ``create``, missing topics are created, with ``partitions`` (default 12) and ``replication`` (default 3, or
    the number of brokers if that is less). Existing topics must have at least as many. A send fails after
    ``send_timeout_ms``. ``index_dir`` has the indexes of a node on this machine (kept_topic.py).
    """
    address = parse_url(url)
    names = Names(address.prefix)
    given = settings if isinstance(settings, KafkaSettings) else KafkaSettings(settings)
    if create:
        # With ``create`` the caller is a node. What it writes may be the only copy of an acknowledged task, such as
        # a dead letter or a delayed task. So it always waits for all replicas.
        given = given.with_all_acks()
    admin = Admin(address, given, check_version=create)
    admin.connect()
    topics = Topics(admin, names, Demands(partitions, replication))
    topics.open(create)
    log = KafkaLog(address, given, admin, topics, names, send_timeout_ms, ring, index_dir)
    if cluster_id is not None:
        try:
            claim(admin, log._reader(), log._sender, topics.cluster, cluster_id, create)
        except (Unsent, UnknownAppend) as error:
            log.close()
            raise LogUnusable(str(error)) from error
        except LogUnusable:
            log.close()
            raise
    return log


@define(eq=False, slots=False)
class KafkaLog(LogDefaults):
    """A TaskLog on Kafka. Only one thread at a time may use it."""

    address: KafkaAddress
    _settings: KafkaSettings
    _admin: Admin
    _topics: Topics
    names: Names
    _send_timeout_ms: int
    ring: KeyRing
    _index_dir: Path | None

    _delays: KafkaDelays | None = field(default=None, init=False)
    _a_reader: Reader | None = field(default=None, init=False)
    _results: KeptTopic | None = field(default=None, init=False)
    _runs: RunTopic | None = field(default=None, init=False)
    _no_lists_until: float = field(default=0.0, init=False)
    """We may not create the topic of results, and do not ask for it again before this time (monotonic clock)."""
    _takes_marks: bool = field(default=False, init=False)
    """Whether the log was seen to take *marks*: the records which say that a handler has returned, and that what it
    submitted is stored. That needs the topic of results, and nodes of a release that looks for them."""
    _all_read_large: bool = field(default=False, init=False)
    """Whether all nodes were seen to run a release that reads bodies of more than SMALL_BODY_BYTES."""
    _others: OtherWriters = field(factory=OtherWriters, init=False)
    has_met_others: bool = field(default=False, init=False)
    """Whether other programs have probably appended during our last append."""

    def __attrs_post_init__(self) -> None:
        self._sender = Sender(self.address, self._settings, self._send_timeout_ms)
        self._tasks = TaskSender(
            self.address, self.names, self._settings, self._topics, self._sender, self.keep_lists, self.ring
        )
        self._partitions = QueuePartitions(self.names, self._topics, self._admin, self._reader)
        self._numbers = NumberSearch(self.names, self._partitions, self._admin, self._reader, self.ring)
        self._search = TaskSearch(
            self.address,
            self.names,
            self._partitions,
            self._admin,
            self._reader,
            lambda: self.delays,
            self.ring,
        )
        self._scattered = ScatteredKeys(
            self.names, self._partitions, self._admin, self._reader, self._search.passed, self.ring
        )
        self._generation = GenerationRecords(self._admin, self._sender)
        self._topics.may_spread = self._may_spread
        self._parked = ParkedTopics(self._topics.parked, self._admin, self._reader, self._sender, self.ring)
        self._owned = OwnedResults(self._kept, lambda: self._tasks.limit(self._topics.of_results()))
        pending = PendingTopic(
            self._topics.of_pending, self._tasks.limit, self._admin, self._reader, self._sender, self.ring
        )
        self._whole = WholeWrites(pending, self._owned, self._append_apart)

    @property
    def partitions(self) -> int:
        """The number of partitions of the default queue."""
        return self._topics.counts[self.names.default]

    @property
    def delays(self) -> KafkaDelays:
        if self._delays is None:
            raise LogUnusable("only a node can read the delayed tasks on Kafka, because that needs its index")
        return self._delays

    def close(self) -> None:
        self._sender.close()
        if self._a_reader is not None:
            self._a_reader.close()
            self._a_reader = None
        self._parked.close()
        self._search.close()
        for part in filter(None, (self._results, self._runs)):
            part.close()
        self._results = self._runs = None
        if self._delays is not None:
            self._delays.close()

    def keep_delayed(self, follower: DelayFollower) -> KafkaDelays:
        """Adds the store of delayed tasks to this log. It uses the index that ``follower`` keeps up to date for the
        whole process."""
        # Use another sender, because the topic of delayed tasks allows larger messages than those of the queues.
        sender = Sender(self.address, self._settings, self._send_timeout_ms)
        self._delays = KafkaDelays(follower, self.append_to, self._admin, self._topics.delay, sender)
        return self._delays

    def _reader(self) -> Reader:
        if self._a_reader is None:
            self._a_reader = Reader(self.address, self._settings, self.names.group, self._admin.ends)
        return self._a_reader

    # --- writing ------------------------------------------------------------------------------------------------

    def append(self, batches: Sequence[TaskBatch]) -> list[Appended]:
        """Stores batches, and returns when the brokers have confirmed them. Runs of ids are spread over a queue's
        partitions."""
        pieces = self._tasks.pieces(batches)
        lists = lists_of(batches)
        if not lists and sum(len(batch.bodies) for batch in batches) <= 1:
            return self._append_submit(pieces)
        self._tasks.check_sizes(pieces)
        if not lists and self._tasks.is_one_batch(pieces):
            return self._append_submit(pieces, in_order=True)
        return self._whole.append(batches, partial(self._tasks.send, pieces, lists))

    def append_singles(self, batches: Sequence[TaskBatch]) -> tuple[list[Appended], set[TaskId] | None]:
        if lists_of(batches):
            return self.append_new(batches)
        return self._append_submit(self._tasks.pieces(batches)), None

    def append_once(self, batches: Sequence[TaskBatch], mark: ReturnMark) -> list[Appended] | None:
        pieces = self._tasks.pieces(batches)
        self._tasks.check_sizes(pieces)
        return self._whole.append_once(batches, mark, partial(self._tasks.send, pieces, lists_of(batches)))

    def takes_marks(self) -> bool:
        if not self._takes_marks and self._has_results():
            self._takes_marks = self._all_look_for_marks()
        return self._takes_marks

    def missing_for_marks(self) -> str:
        return f"topic {self.names.result}" if not self._has_results() and self._all_look_for_marks() else ""

    def _all_look_for_marks(self) -> bool:
        record = self.generation()
        return record is None or not 0 < record.ledger_version < MARKS_SINCE

    def finish_writes(self) -> None:
        self._whole.finish_overdue()

    def _append_apart(self, batches: Sequence[TaskBatch]) -> list[Appended]:
        """Does ``append``, but not all or none."""
        return self._tasks.send(self._tasks.pieces(batches), lists_of(batches))

    def _append_submit(self, pieces: Sequence[Piece], in_order: bool = False) -> list[Appended]:
        began_s = time.monotonic()
        appended = self._tasks.send(pieces, in_order=in_order)
        if appended:
            partitions = pieces[0][0].partitions
            self.has_met_others = self._others.overlap(appended, partitions, began_s, time.monotonic())
        return appended

    def append_to(self, batches: Sequence[tuple[int, TaskBatch]]) -> list[Appended]:
        """Like ``append``, but stores each batch as a whole in the given partition."""
        pieces = []
        try:
            for number, batch in batches:
                name, partition = self._partitions.place(number)
                pieces.append((self._topics.of_queue(self.names.queue(name)), partition, batch))
        except (LogUnusable, ValueError) as error:  # ValueError: the topic does not exist any more
            raise Unsent(str(error)) from error
        return self._tasks.send(pieces)

    def check_large(self, batches: Sequence[TaskBatch]) -> None:
        """Raises unless these large tasks also fit into the topics that may get them later, and all nodes can read
        them."""
        for batch in batches:
            queue = self._topics.of_queue(batch.queue)
            self._tasks.check_size(batch, [queue], AGAIN_BYTES)
            self._tasks.check_size(batch, [*self._topics.parked.values(), self._topics.delay], PARKED_BYTES)
        if not self._all_read_large:
            record = self.generation()
            if record is None or record.ledger_version < LARGE_SINCE:
                raise Unsent(
                    f"{self.address}: a body of more than {SMALL_BODY_BYTES} bytes needs all nodes to run this "
                    "release, and they have not told yet that they do: start or upgrade them first"
                )
            self._all_read_large = True

    def commit(self, positions: Mapping[int, int]) -> None:
        self._partitions.commit(positions)

    def retain(self, keep_ms: int, now_ms: int) -> int:
        return self._partitions.retain(keep_ms, now_ms)

    def risks(self) -> list[str]:
        return self._topics.risks()

    # --- reading ------------------------------------------------------------------------------------------------

    def read(self, partition: int, offset: int, tasks_max: int, bytes_max: int) -> list[Item]:
        topic, kafka_partition = self._partitions.place(partition)
        reader = self._reader()
        at = offset
        for _ in range(3):
            try:
                records, after = reader.read(topic, kafka_partition, at, tasks_max, bytes_max)
            except Passed:
                place = (topic, kafka_partition)
                if at >= self._admin.ends([place])[place]:
                    return []
                # Deleted tasks are left out; the caller notices it by the first item's base.
                at = max(at, self._admin.lows([place])[place])
                continue
            found = items(partition, topic, kafka_partition, records, self.names.queue(topic), self.ring)
            first = found[0].base if found else after
            if first > at:
                found.insert(0, Gap(partition, at, first - at))
            if found and after > found[-1].end:
                found.append(Gap(partition, found[-1].end, after - found[-1].end))
            return found
        raise LogUnusable(
            f"{self.address}: {topic}/{kafka_partition}: it is deleted faster than it can be read"
        )

    def ends(self) -> dict[int, int]:
        return self._partitions.ends()

    def committed(self) -> dict[int, int]:
        return self._partitions.committed()

    def find(self, task_id: TaskId) -> list[Located]:
        return self._search.find(task_id)

    def unbound_tasks(self, numbers: Ids, unknown_until_ms: int) -> Iterator[TaskBatch]:
        return iter(self._numbers.unbound_tasks(numbers, unknown_until_ms))

    def find_passed(self, ids: Sequence[TaskId]) -> dict[TaskId, TaskBatch]:
        return self._search.find_passed(ids)

    def ended_task(self, task: EndedTask) -> TaskBatch | None:
        return self._numbers.ended_task(task)

    def has_scattered_keys(self, queue: str) -> bool:
        return self._scattered.are_in(queue)

    def earlier_submits(self, read: Sequence[Fetched], read_s: float) -> dict[TaskId, TaskBatch]:
        return self._search.earlier_submits(read, read_s)

    def heads(self) -> Iterator[bytes]:
        topics = [*self._topics.parked.values(), self._topics.delay, self._topics.of_results()]
        topics += [each for each in self._topics.of_pending() if each not in topics]
        topics += [self._topics.of_runs()] if self._topics.has_runs else []
        places = [
            *self._partitions.places(),
            *((topic.name, at) for topic in topics for at in range(topic.partitions)),
        ]
        ends = self._admin.ends(places)
        lows = self._admin.lows(places)
        for records in self._reader().scan(
            {place: lows[place] for place in places if lows[place] < ends[place]}
        ):
            yield from ((record.value() or b"")[:KEY_NAMED_BYTES] for record in records)

    def queue_of(self, partition: int) -> str:
        return self.names.queue(self.names.place(partition)[0])

    # --- the generation (oncekeeper/log/generation.py) ----------------------------------------------------------

    @property
    def life(self) -> str:
        """Kafka cannot tell whether its brokers were restored from a copy."""
        return ""

    def generation(self) -> Generation | None:
        return self._generation.read(self._topics.cluster, self._reader())

    def put_generation(self, new: Generation) -> Generation:
        return self._generation.put(self._topics.cluster, self._reader(), new)

    # --- parked tasks -------------------------------------------------------------------------------------------

    def park(self, tasks: Sequence[ParkedTask]) -> None:
        self._parked.put(tasks)

    def parked(self, kind: str, after: int, limit: int) -> list[tuple[int, ParkedTask]]:
        return self._parked.page(kind, after, limit)

    def parked_before(self, kind: str, before: int, limit: int) -> list[tuple[int, ParkedTask]]:
        return self._parked.page(kind, before, limit, backwards=True)

    def find_parked(self, ids: Ids) -> list[ParkedTask]:
        return self._parked.find(ids)

    def drop_parked(self, tasks: Sequence[ParkedTask]) -> None:
        self._parked.drop(tasks)

    # --- results ------------------------------------------------------------------------------------------------

    def keep_results(self, results: Sequence[TaskResult]) -> None:
        with nothing_sent():
            for each in results:
                if not is_wrapped(each):
                    what = f"the result of task {id_text(each.id)}"
                    self._tasks.check_fit(what, len(each.text), [self._topics.of_results()], AGAIN_BYTES)
            self._owned.keep(results)

    def kept_results(self, ids: Ids) -> list[TaskResult]:
        return self._whole.results(ids)

    def old_results(self, ids: Ids, before_ms: int) -> list[TaskResult]:
        return [each.to_renew() for each in self._owned.find(ids) if each.at_ms < before_ms]

    def keep_lists(self, lists: Sequence[TaskResult]) -> None:
        """Stores the lists of the tasks that handlers submit, before these tasks. Raises Unsent or LogUnusable.

        Tasks must be stored and merged even without the topic of results. Then there are no lists, and a task that
        waits for another one ``with_children`` goes on waiting."""
        try:
            if self._has_results():
                self.keep_results(lists)
        except UnknownAppend as error:
            raise Unsent(str(error)) from error  # the tasks were not sent

    def _has_results(self) -> bool:
        """Whether there is a topic of results. Creates it if we may. Raises LogUnusable."""
        if time.monotonic() < self._no_lists_until:
            return False
        try:
            self._kept()
        except Forbidden as error:
            if not self._no_lists_until:
                _log.warning(
                    "until a person has created this topic, handlers cannot hold back what they submit, and no "
                    "task can wait for a flow: %s",
                    error,
                )
            self._no_lists_until = time.monotonic() + _NO_LISTS_S
            return False
        return True

    def kept_lists(self, ids: Ids, before_ms: int = 0) -> list[TaskResult]:
        # A list that was stored again has several records, of which the newest comes last.
        found = {(each.id, each.message): each for each in self._kept().find(ids, also_older=True)}.values()
        return lists_before(found, before_ms)

    def drop_results(self, before_ms: int) -> None:
        with nothing_sent():
            kept = self._kept() if self.names.result in self._admin.topics() else None
        if kept is not None:
            kept.drop_before(before_ms)

    def _kept(self) -> KeptTopic:
        """Returns the store of results. It is made at the first use."""
        if self._results is None:
            self._results = self._open_kept(KeptTopic, RESULT, self._topics.of_results())
        return self._results

    def _open_kept[Kept: KeptTopic](self, store: type[Kept], kind: str, topic: Topic) -> Kept:
        # Other tasks rely on these records, so all replicas must have them.
        sender = Sender(self.address, self._settings.with_all_acks(), self._send_timeout_ms)
        try:
            partitions = Spreading(self._topics, self._admin, self._reader).partitions(topic, sender)
        except LogUnusable:
            sender.close()
            raise
        file = None if self._index_dir is None else index_file(self._index_dir, topic.name)
        return store(kind, topic, partitions, self._admin, self._reader, sender, self.ring, file)

    def _may_spread(self) -> bool:
        record = self.generation()
        return record is None or not 0 < record.ledger_version < SPREAD_SINCE

    # --- the histories of workflows -----------------------------------------------------------------------------

    def append_pages(self, writes: Sequence[PageWrite]) -> tuple[list[bool], list[Appended]]:
        with nothing_sent():
            topic = self._run_topic()
            for page in filter(None, (each.page for each in writes)):
                self._tasks.check_fit(
                    "a page of a run", len(page.text), [self._topics.of_runs()], AGAIN_BYTES
                )
        are_stored = topic.put_pages(writes)
        batches = [batch for each in compress(writes, are_stored) for batch in each.batches]
        try:
            appended = self.append([batch for batch in batches if batch.keys])
            return are_stored, appended + self.append([batch for batch in batches if not batch.keys])
        except Unsent as error:
            raise UnknownAppend(f"the page is stored, but not its tasks: {error}") from error

    def run_records(self, ids: Sequence[bytes]) -> list[HistoryRecord]:
        return self._run_topic().records(ids) if self._topics.has_runs else []

    def summaries(self, after: SummaryCursor, limit: int, newest_first: bool) -> list[HistoryRecord]:
        return self._run_topic().summaries(after, limit, newest_first) if self._topics.has_runs else []

    def drop_run_records(self, ids: Sequence[bytes]) -> None:
        with nothing_sent():
            topic = self._run_topic()
        topic.erase(ids)

    def _run_topic(self) -> RunTopic:
        if self._runs is None:
            self._runs = self._open_kept(RunTopic, RUN_KIND, self._topics.of_runs())
        return self._runs
