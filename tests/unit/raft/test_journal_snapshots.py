"""The snapshot file: whole and checked, or the one before it."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator

import pytest

from oncekeeper.chaos.simulation.machines.files import PowerLost, SimulatedFiles
from oncekeeper.raft.storage import snapshot_store
from oncekeeper.raft.storage.journal import RaftJournal, quarantine
from oncekeeper.raft.storage.snapshot_store import (
    Snapshot,
    SnapshotDamaged,
    SnapshotGap,
    SnapshotHeader,
    SnapshotRefused,
    SnapshotStore,
    check_alignment,
)

OLD = Snapshot(10, 1, b"old state" * 300)
NEW = Snapshot(20, 2, b"the new state" * 300)


def write(store: SnapshotStore, snapshot: Snapshot) -> Callable[[], None]:
    """In pieces that are not the chunks in which it is read."""
    state = snapshot.state
    return store.write(snapshot.index, snapshot.term, [state[:7], state[7:7], state[7:]])


def loaded(store: SnapshotStore) -> Snapshot | None:
    found = store.load()
    return found and Snapshot(found.index, found.term, bytes(found.state))


def stored(snapshot: Snapshot = OLD, cluster_id: str = "") -> tuple[SimulatedFiles, SnapshotStore]:
    files = SimulatedFiles()
    store = SnapshotStore("/raft", files=files, cluster_id=cluster_id)
    write(store, snapshot)()
    return files, store


def test_a_new_store_has_no_snapshot() -> None:
    store = SnapshotStore("/raft", files=SimulatedFiles())
    assert (store.load(), store.header(), store.reader()) == (None, None, None)


def test_a_power_loss_at_any_point_of_writing_leaves_the_old_or_the_new_one_whole() -> None:
    for step in range(1, 30):
        for seed in range(20):
            files, store = stored()
            files.power_fails_at(step)
            finished = False
            try:
                write(store, NEW)()
                finished = True
            except PowerLost:
                pass
            left = loaded(SnapshotStore("/raft", files=files.after_power_loss(seed)))
            assert left == NEW if finished else left in (OLD, NEW)
        if finished:
            assert step > 5
            return
    raise AssertionError("the snapshot was never finished")


def test_a_snapshot_that_does_not_fit_on_the_disk_gives_back_what_it_took() -> None:
    files, store = stored()
    before = files.list("/raft")

    def pieces() -> Iterator[bytes]:
        yield b"some"
        raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(OSError, match="No space"):
        store.write(20, 2, pieces())
    assert files.list("/raft") == before
    assert loaded(store) == OLD


def test_what_a_dead_process_had_begun_is_removed_at_start() -> None:
    files, store = stored()
    write(store, NEW)
    assert "snapshot.written.new" in files.list("/raft")
    assert loaded(SnapshotStore("/raft", files=files)) == OLD
    assert files.list("/raft") == ["snapshot"]


@pytest.mark.parametrize("operation", ["pwrite", "fsync", "rename"])
def test_a_failed_write_leaves_the_old_snapshot(operation: str) -> None:
    files, store = stored()
    files.fail_next(operation, errno.ENOSPC)
    with pytest.raises(OSError, match="No space"):
        write(store, NEW)()
    assert loaded(store) == OLD


def test_every_flipped_bit_is_seen() -> None:
    size = stored()[0].size("/raft/snapshot")
    for bit in [*range(72 * 8), *range(72 * 8, size * 8, 97)]:
        files, store = stored()
        files.flip_bit("/raft/snapshot", bit)
        with pytest.raises((SnapshotDamaged, SnapshotRefused)):
            store.load()


def test_a_cut_snapshot_is_damaged() -> None:
    for size in (0, 30, 72, 500):
        files, store = stored()
        files.open("/raft/snapshot").truncate(size)
        with pytest.raises(SnapshotDamaged, match="/raft/snapshot"):
            store.load()


def test_a_newer_format_and_another_cluster_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    files, _ = stored(cluster_id="ab" * 16)
    with pytest.raises(SnapshotRefused, match="belongs to cluster abab"):
        SnapshotStore("/raft", files=files, cluster_id="cd" * 16).load()
    with monkeypatch.context() as later:
        later.setattr(snapshot_store, "FORMAT_VERSION", 7)
        _, store = stored()
    with pytest.raises(SnapshotRefused, match="snapshot format 7"):
        store.load()


def test_a_rotten_version_number_is_damage_and_no_newer_format() -> None:
    files, store = stored()
    files.open("/raft/snapshot").pwrite(b"\x07", 8)
    with pytest.raises(SnapshotDamaged, match="the header fails its check"):
        store.load()


def test_an_older_snapshot_never_takes_the_place_of_a_later_one() -> None:
    _, store = stored(NEW)
    with pytest.raises(ValueError, match="snapshot 10 would replace the later 20"):
        write(store, OLD)()
    assert loaded(store) == NEW


def test_a_reader_keeps_its_file_while_a_newer_snapshot_is_installed() -> None:
    _, store = stored()
    reader = store.reader()
    assert reader is not None
    write(store, NEW)()
    pieces = [reader.read(at, 100) for at in range(0, reader.size, 100)]
    assert Snapshot(reader.index, reader.term, b"".join(pieces)) == OLD


def test_a_reader_is_sound_if_a_newer_snapshot_is_installed_just_as_it_opens_the_file(monkeypatch) -> None:
    files, store = stored()
    install = write(store, NEW)
    open_file = files.open

    def open_and_install(path):
        monkeypatch.undo()
        file = open_file(path)
        install()
        return file

    monkeypatch.setattr(files, "open", open_and_install)
    reader = store.reader()
    assert Snapshot(reader.index, reader.term, reader.read(0, reader.size)) == OLD
    assert loaded(store) == NEW


def test_a_damaged_snapshot_is_not_sent_to_others() -> None:
    files, store = stored()
    files.flip_bit("/raft/snapshot", 700 * 8)
    with pytest.raises(SnapshotDamaged):
        store.reader()


def header(index: int) -> SnapshotHeader:
    return SnapshotHeader(bytes(16), index, 1, 0, 0)


def journal_from(first: int, last: int) -> RaftJournal:
    journal = RaftJournal.open("/raft", files=SimulatedFiles())
    for index in range(first, last + 1):
        journal.add(b"", index, 1)
    return journal


def test_a_journal_that_meets_its_snapshot_is_not_refused() -> None:
    check_alignment(journal_from(1, 5), None)
    check_alignment(journal_from(1, 5), header(3))
    check_alignment(journal_from(1, 5), header(9))
    check_alignment(journal_from(4, 5), header(3))


def test_a_gap_between_snapshot_and_journal_and_a_lost_journal_are_refused() -> None:
    with pytest.raises(SnapshotGap, match="ends at entry 3 and the journal begins at 5"):
        check_alignment(journal_from(5, 9), header(3))
    with pytest.raises(SnapshotGap, match="begins at entry 5, and there is no snapshot"):
        check_alignment(journal_from(5, 9), None)
    with pytest.raises(SnapshotGap, match="the journal is empty"):
        check_alignment(journal_from(1, 0), header(3))


def test_a_node_that_rejoins_may_begin_with_a_snapshot_alone() -> None:
    files = SimulatedFiles()
    RaftJournal.open("/raft", files=files).close()
    quarantine("/raft", files)
    journal = RaftJournal.open("/raft", files=files)
    assert (journal.rejoining, len(journal)) == (True, 0)
    check_alignment(journal, header(3))  # raises SnapshotGap for an empty journal that does not rejoin
