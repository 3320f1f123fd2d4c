"""A write to several partitions of Kafka is stored all or none, wherever its writer dies."""

from __future__ import annotations

import itertools
import json
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.dedup.ids import Ids, ids_of
from oncekeeper.log.children import child_of, children_of
from oncekeeper.log.generation import Generation
from oncekeeper.log.kafka import pending_topic, whole_writes
from oncekeeper.log.kafka.admin import Admin, Forbidden
from oncekeeper.log.kafka.log import KafkaLog, open_kafka
from oncekeeper.log.kafka.sender import Sender
from oncekeeper.log.port import RecordName, SubmitNote, UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.submits.owned_records import mark_of
from tests.support.kafka_broker import ANSWER_S, stored
from tests.support.key_files import key_ring
from tests.support.log_suite import everything, ids_in, run
from tests.support.real_kafka import working_on

Open = Callable[..., KafkaLog]


class Died(BaseException):
    pass


@pytest.fixture
def opened(kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Open]:
    monkeypatch.setattr(pending_topic, "WRITER_S", -100.0)
    monkeypatch.setattr(whole_writes, "_TURN_S", 100.0)
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    with ExitStack() as stack:
        yield lambda **more: stack.enter_context(closing(open_kafka(url, create=True, partitions=2, **more)))


@contextmanager
def dying_after(records: int) -> Iterator[list[Died]]:
    """Lets so many records or rows of tasks reach the broker. Yields a list that has an item if there were more."""
    left = [records]
    died = []

    def limited(send):
        def some(sender, given, limit):
            for each in given:
                if not left[0]:
                    raise Died
                left[0] -= 1
                send(sender, [each], limit)

        return some

    with pytest.MonkeyPatch.context() as patch:
        for name in ("send", "send_each", "send_in_order"):
            patch.setattr(Sender, name, limited(getattr(Sender, name)))
        try:
            yield died
        except Died as death:
            died.append(death)


def tasks_from(log: KafkaLog, first: int) -> set[int]:
    return {each for items in everything(log).values() for each in ids_in(items) if each >= first}


def listed(log: KafkaLog, parent: int) -> set[int]:
    return {each for some in children_of([parent], log).listed for each in some.ids}


@pytest.mark.parametrize("has_topic", [True, pytest.param(False, marks=pytest.mark.nightly)])
def test_the_leader_finishes_what_a_dead_writer_has_begun(
    opened: Open, has_topic: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = opened()
    leader = opened()
    counts = []
    assert writer.takes_marks()
    if not has_topic:
        monkeypatch.setattr(Admin, "create", lambda *_: (_ for _ in ()).throw(Forbidden("no CREATE")))
    monkeypatch.setattr(pending_topic, "PART_BYTES", 1500)
    for records in itertools.count():
        first = 1000 * (records + 1)
        with dying_after(records) as died:
            writer.append([child_of(first, run(first, 130))])
        leader.finish_writes()
        found = tasks_from(leader, first)
        assert listed(leader, first) == found
        counts.append(len(found))
        if not died:
            break
    assert counts == sorted(counts)
    assert (counts[:2], set(counts)) == ([0, 0], {0, 130}), "the first of several parts does not count"
    ends = leader.ends()
    leader.finish_writes()
    assert leader.ends() == ends


@pytest.mark.parametrize(
    "first_to_look",
    ["reader", *(pytest.param(each, marks=pytest.mark.nightly) for each in ("rival", "leader"))],
)
def test_a_mark_exists_exactly_with_its_tasks(opened: Open, first_to_look: str) -> None:
    writer = opened()
    other = opened()
    has_marks = []
    for records in itertools.count():
        parent = first = 1000 * (records + 1)
        mark = mark_of(parent, "f")
        with dying_after(records) as died:
            writer.append_once([child_of(parent, run(first, 1)), child_of(parent, run(first + 1, 1))], mark)
        rivals = set()
        if first_to_look == "reader":
            has_marks.append(bool(other.kept_results(ids_of([mark.id]))))
        elif first_to_look == "rival":
            rival = other.append_once([child_of(parent, run(first + 5, 1))], mark_of(parent, "f"))
            has_marks.append(rival is None)
            rivals = set() if rival is None else {first + 5}
        else:
            other.finish_writes()
            has_marks.append(bool(tasks_from(other, first)))
        right = {first, first + 1} if has_marks[-1] else rivals
        assert tasks_from(other, first) == listed(other, parent) == right
        other.finish_writes()
        assert tasks_from(other, first) == right
        if not died:
            break
    assert has_marks == [False, False] + [True] * (len(has_marks) - 2)


def test_a_write_that_a_topic_refuses_is_pending_once_and_finished_later(
    opened: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = opened()
    leader = opened()
    send = Sender.send

    def refuse(*_):
        raise Unsent("refused")

    monkeypatch.setattr(Sender, "send", refuse)
    for first in (1, 1, 1, 1001):
        with pytest.raises(UnknownAppend, match="refused; a node will store the tasks"):
            writer.append([run(first, 130)])
    with pytest.raises(UnknownAppend, match="2 writes are not finished: refused"):
        leader.finish_writes()
    monkeypatch.setattr(Sender, "send", send)
    leader.finish_writes()
    assert sum(leader.ends().values()) == 260


@pytest.mark.nightly
def test_real_nodes_run_each_task_of_a_dead_writer_once(kafka: Kafka, tmp_path: Path) -> None:
    with working_on(kafka, tmp_path) as cluster, closing(cluster.open_log()) as writer:
        given = cluster.bodies(200)
        ids = cluster.client._ids.take(200)
        cluster.keys.update(zip(ids, (each["name"] for each in given), strict=True))
        bodies = tuple(json.dumps(each).encode() for each in given)
        with dying_after(2) as died:  # the pending write, and the first partition's tasks
            writer.append([TaskBatch(queue="default", handler="real.once", ids=ids, bodies=bodies)])
        assert died
        eventually("the leader has stored the rest", lambda: cluster.executed() >= 200, ANSWER_S)
        cluster.acknowledged(ids, "once")
        cluster.check()
        assert cluster.effects_of(ids) == [1] * 200


def note(task: int, number: int, text: bytes) -> SubmitNote:
    name = RecordName("submitted", task, 1, number)
    return SubmitNote(name.id, "f", text, name)


def test_notes_of_any_size_are_stored_all_or_none_and_can_be_renewed(opened: Open) -> None:
    log = opened(settings={"message.max.bytes": "20000"})
    counts = []
    for records in itertools.count():
        notes = [note(records + 1, 0, b"[1]"), note(records + 1, 1, os.urandom(12_000).hex().encode())]
        ids = Ids(keys=tuple(each.id for each in notes))
        with dying_after(records) as died:
            log.keep_results(notes)
        counts.append(len(log.kept_results(ids)))
        if not died:
            break
    assert counts == [0] * (len(counts) - 1) + [2]
    log.keep_results(log.old_results(ids, 1 << 60))
    assert {each.id: each.text for each in log.kept_results(ids)} == {each.id: each.text for each in notes}


@pytest.mark.nightly
def test_a_pending_write_is_encrypted(opened: Open, kafka: Kafka, prefix: str, tmp_path: Path) -> None:
    ring = key_ring(tmp_path / "keys", os.urandom(32).hex())
    writer = opened(ring=ring)
    leader = opened(ring=ring)
    with dying_after(1):
        writer.append([run(1, 130, b'{"secret":1}')])
    (record,) = stored(kafka.bootstrap(), f"{prefix}.pending")
    assert b"secret" not in record.value()
    leader.finish_writes()
    assert tasks_from(leader, 1) == set(range(1, 131))


def test_handlers_rely_on_marks_only_when_all_nodes_look_for_them(opened: Open) -> None:
    log = opened()
    log.put_generation(Generation(ledger_version=7))
    assert not log.takes_marks()
    log.put_generation(Generation(ledger_version=8))
    assert log.takes_marks()
