"""The parts of a backup, copied while others write to them."""

from __future__ import annotations

import threading
from pathlib import Path

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import Ids, keyed_id
from oncekeeper.log.embedded.copying import add_new_tasks, copy_database
from oncekeeper.log.embedded.log import open_log
from oncekeeper.log.port import ParkedTask, ReturnMark, TaskResult
from oncekeeper.log.run_port import PageWrite
from oncekeeper.raft.consensus.reduced import keep_only
from oncekeeper.raft.members import Member, Members, decode_change
from oncekeeper.raft.messages import NO_OP, TOKEN_END, command
from oncekeeper.raft.storage.copying import copy_store
from oncekeeper.raft.storage.journal import RaftJournal
from oncekeeper.raft.storage.snapshot_store import SnapshotStore
from tests.support.log_suite import keyed, page_of, run, summary_of

CLUSTER = "ab" * 16


def dead(task_id: int) -> ParkedTask:
    return ParkedTask("dead", task_id, b"{}", "it failed", 1)


def test_a_replica_that_writes_can_be_copied_at_any_moment(tmp_path: Path) -> None:
    """The journal gets entries all the time, and snapshots replace the older ones."""
    journal = RaftJournal.open(tmp_path / "live" / "journal", cluster_id=CLUSTER, segment_bytes=4096)
    snapshots = SnapshotStore(tmp_path / "live" / "snapshots", cluster_id=CLUSTER)
    synced = [0]
    ended = threading.Event()

    def write() -> None:
        index = 0
        while not ended.is_set():
            for _ in range(20):
                index += 1
                journal.add(b"x" * 50, index, 1)
            journal.sync()
            synced[0] = index
            if index % 200 == 0:
                snapshots.write(index - 20, 1, [b"state"])()
                journal.deleteEntriesTo(len(journal) - 20)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        eventually("the replica has entries", lambda: synced[0])
        for _ in range(50):
            at_least = synced[0]
            assert copy_store(tmp_path / "live", tmp_path / "copy", CLUSTER) >= at_least
    finally:
        ended.set()
        writer.join()
    journal.close()


def test_the_copy_of_a_log_gets_later_marks_also_if_their_writers_had_to_wait(tmp_path: Path) -> None:
    """Without its mark, a restored task would run again, and submit its tasks a second time."""
    clock_ms = [2000]
    live = open_log(tmp_path / "live.db", create=True, cluster_id=CLUSTER, clock_ms=lambda: clock_ms[0])
    first, second = (ReturnMark(letter * 16, "f", b"1") for letter in (b"a", b"b"))
    live.append_once([run(1, 1)], first)
    copy_database(live.file, tmp_path / "copy.db")
    clock_ms[0] = 1000
    live.append_once([run(2, 1)], second)
    add_new_tasks(live.file, tmp_path / "copy.db")
    copy = open_log(tmp_path / "copy.db", cluster_id=CLUSTER)
    assert [each.id for each in copy.kept_results(Ids(keys=(first.id, second.id)))] == [first.id, second.id]
    copy.close()
    live.close()


def test_the_copy_of_a_log_gets_the_later_pages_of_a_run_with_their_tasks(tmp_path: Path) -> None:
    live = open_log(tmp_path / "live.db", create=True, cluster_id=CLUSTER)
    writes = [
        PageWrite(page_of(at, b"page"), summary_of("7", b"%d" % at, at + 1), [run(at + 1, 1)])
        for at in (0, 1)
    ]
    live.append_pages(writes[:1])
    copy_database(live.file, tmp_path / "copy.db")
    live.keep_results([TaskResult(1, "shop.pay", b"1")])
    live.append_pages(writes[1:])
    add_new_tasks(live.file, tmp_path / "copy.db")
    copy = open_log(tmp_path / "copy.db", cluster_id=CLUSTER)
    records = [writes[0].page, writes[1].page, writes[1].summary]
    assert set(copy.run_records([each.id for each in records])) == set(records)
    assert (len(copy.find(2)), len(copy.kept_results(Ids(((1, 1),))))) == (1, 1)
    copy.close()
    live.close()


def test_the_copy_of_a_log_gets_all_later_tasks_and_keeps_its_positions(tmp_path: Path) -> None:
    live = open_log(tmp_path / "live.db", create=True, partitions=4, cluster_id=CLUSTER)
    live.append([run(1, 400), keyed("a")])
    live.park([dead(1)])
    live.keep_results([TaskResult(1, "shop.pay", b"1"), TaskResult(3, "shop.pay", b"3")])
    live.commit({0: 5})
    positions = live.committed()
    copy_database(live.file, tmp_path / "copy.db")
    live.append([run(1001, 400), keyed("b", "c")])
    live.drop_parked([dead(1)])
    live.park([dead(2), dead(1)])
    live.keep_results([TaskResult(2, "shop.pay", b"2"), TaskResult(3, "shop.pay", b'"again"')])
    live.commit(live.ends())
    add_new_tasks(live.file, tmp_path / "copy.db")
    copy = open_log(tmp_path / "copy.db", cluster_id=CLUSTER)
    assert copy.committed() == positions
    assert copy.ends() == live.ends()
    for partition in live.ends():
        assert copy.read(partition, 0, 10_000, 1 << 20) == live.read(partition, 0, 10_000, 1 << 20)
    assert copy.parked("dead", 0, 10) == live.parked("dead", 0, 10)
    assert [each.text for each in copy.kept_results(Ids(((1, 9),)))] == [b"1", b"2", b'"again"']
    for key in ("a", "b", "c"):
        assert copy.find(keyed_id("default", key)) == live.find(keyed_id("default", key)) != []


def test_the_members_of_lost_machines_are_removed_for_good(tmp_path: Path) -> None:
    configured = Members(tuple(Member(name) for name in ("n1", "n2", "n3")))
    journal = RaftJournal.open(tmp_path / "journal", cluster_id=CLUSTER)
    journal.setCurrentTerm(4, None)
    journal.add(command(NO_OP, 0, 0), 1, 4)
    journal.sync()
    journal.close()

    def newest() -> Members:
        journal = RaftJournal.open(tmp_path / "journal", cluster_id=CLUSTER)
        entry, _, term = journal[-1]
        journal.close()
        assert term == 4
        return decode_change(entry[TOKEN_END:]).members

    assert keep_only(tmp_path, CLUSTER, Members((Member("n1"), Member("n3"))), configured) == 2
    assert newest() == Members((Member("n1"), Member("n3")), removed=("n2",))
    assert keep_only(tmp_path, CLUSTER, Members((Member("n3"),)), configured) == 3
    assert newest() == Members((Member("n3"),), removed=("n2", "n1"))
