"""The journal against the real file system: what it keeps, what it cuts, what it refuses."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from oncekeeper.chaos.simulation.machines.disk import Loss
from oncekeeper.chaos.simulation.machines.files import PowerLost, SimulatedFiles
from oncekeeper.raft.storage.files import OS_FILES, OsFiles
from oncekeeper.raft.storage.journal import (
    JournalDamaged,
    JournalFailed,
    JournalRefused,
    RaftJournal,
    quarantine,
)
from oncekeeper.raft.storage.recovery import segment_name

CLUSTER = "ab" * 16


def filled(directory: Path, count: int, *, segment_bytes: int = 1 << 20) -> RaftJournal:
    journal = RaftJournal.open(directory, segment_bytes=segment_bytes)
    for index in range(1, count + 1):
        journal.add(b"command %d" % index, index, 1)
        journal.sync()
    return journal


def newest(directory: Path) -> Path:
    return max(directory.glob("*.segment"))


def flip(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 0x10
    path.write_bytes(data)


def test_entries_term_and_vote_survive_reopening(tmp_path: Path) -> None:
    journal = filled(tmp_path, 20)
    journal.setCurrentTerm(7, "127.0.0.1:4001")
    journal.setRaftCommitIndex(15)
    journal.add(b"last", 21, 7)
    journal.close()
    again = RaftJournal.open(tmp_path)
    assert len(again) == 21
    assert again[-1] == (b"last", 21, 7)
    assert again[3:5] == [(b"command 4", 4, 1), (b"command 5", 5, 1)]
    assert (again.getCurrentTerm(), again.getVotedForNodeId()) == (7, "127.0.0.1:4001")
    assert again.getRaftCommitIndex() == 15


def test_trimming_the_head_unlinks_whole_segments_and_keeps_the_rest(tmp_path: Path) -> None:
    journal = filled(tmp_path, 200, segment_bytes=1000)
    before = len(list(tmp_path.glob("*.segment")))
    journal.deleteEntriesTo(150)
    journal.sync()
    assert len(list(tmp_path.glob("*.segment"))) < before / 2
    assert journal[0][1] == 151
    journal.close()
    assert RaftJournal.open(tmp_path)[0] == (b"command 151", 151, 1)


def test_an_entry_out_of_order_is_refused(tmp_path: Path) -> None:
    journal = filled(tmp_path, 3)
    with pytest.raises(ValueError, match="entry 5 cannot be added: 4 must follow"):
        journal.add(b"x", 5, 1)


def test_a_vote_never_changes_in_its_term_and_terms_never_fall(tmp_path: Path) -> None:
    journal = RaftJournal.open(tmp_path)
    journal.setCurrentTerm(2, "a:1")
    with pytest.raises(ValueError, match="cannot become 'b:1'"):
        journal.setCurrentTerm(2, "b:1")
    with pytest.raises(ValueError, match="cannot become None"):
        journal.setCurrentTerm(2, None)
    with pytest.raises(ValueError, match="term 1 is below"):
        journal.setCurrentTerm(1, None)
    journal.setCurrentTerm(3, None)
    journal.setCurrentTerm(3, "b:1")
    assert journal.getVotedForNodeId() == "b:1"


def test_a_bad_batch_before_a_good_one_is_damage_and_names_file_and_offset(tmp_path: Path) -> None:
    filled(tmp_path, 20).close()
    (tmp_path / "synced").write_bytes(bytes(1024))  # without the mark the batches themselves must tell
    path = newest(tmp_path)
    flip(path, 300)
    with pytest.raises(JournalDamaged, match="a good one at offset") as caught:
        RaftJournal.open(tmp_path)
    assert caught.value.path == str(path)
    assert 200 < caught.value.offset <= 300
    assert "rejoin" in str(caught.value)


def test_segments_without_their_mark_and_a_mark_without_segments_are_damage(tmp_path: Path) -> None:
    filled(tmp_path, 3).close()
    mark = (tmp_path / "synced").read_bytes()
    (tmp_path / "synced").unlink()
    with pytest.raises(JournalDamaged, match="missing beside existing segments"):
        RaftJournal.open(tmp_path)
    (tmp_path / "synced").write_bytes(mark)
    newest(tmp_path).unlink()
    with pytest.raises(JournalDamaged, match="is missing"):
        RaftJournal.open(tmp_path)


def test_a_newer_format_and_another_cluster_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    RaftJournal.open(tmp_path, cluster_id=CLUSTER).close()
    with pytest.raises(JournalRefused, match=f"belongs to cluster {CLUSTER}"):
        RaftJournal.open(tmp_path, cluster_id="cd" * 16)
    with monkeypatch.context() as later:
        later.setattr("oncekeeper.raft.storage.format.FORMAT_VERSION", 9)
        RaftJournal.open(tmp_path / "later").close()
    with pytest.raises(JournalRefused, match="journal format 9, and this program knows formats up to 1"):
        RaftJournal.open(tmp_path / "later")


def test_a_rotten_version_number_is_damage_and_no_newer_format(tmp_path: Path) -> None:
    RaftJournal.open(tmp_path).close()
    path = newest(tmp_path)
    data = bytearray(path.read_bytes())
    data[8] = 9
    path.write_bytes(data)
    with pytest.raises(JournalDamaged, match="the segment's header fails its check"):
        RaftJournal.open(tmp_path)


@pytest.mark.parametrize("operation", ["pwrite", "fdatasync"])
@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
def test_after_a_failed_write_or_sync_the_journal_refuses_everything(operation: str, error: int) -> None:
    files = SimulatedFiles()
    journal = RaftJournal.open("/raft", files=files)
    journal.add(b"kept", 1, 1)
    journal.sync()
    files.fail_next(operation, error)
    journal.add(b"unknown", 2, 1)
    with pytest.raises(JournalFailed, match="failed"):
        journal.sync()
    for refused in (
        journal.sync,
        journal.clear,
        lambda: journal.add(b"x", 3, 1),
        lambda: journal[0],
        lambda: len(journal),
        lambda: journal.setCurrentTerm(9, None),
        lambda: journal.deleteEntriesTo(1),
        journal.persist_sync_point,
    ):
        with pytest.raises(JournalFailed):
            refused()
    journal.close()


def test_a_full_disk_leaves_no_half_write_that_is_believed() -> None:
    files = SimulatedFiles()
    journal = RaftJournal.open("/raft", files=files)
    journal.add(b"kept", 1, 1)
    journal.sync()
    segment = files.read(f"/raft/{segment_name(1)}")
    files.bytes_max = sum(files.size(f"/raft/{name}") for name in files.list("/raft")) + 250
    journal.add(3 * segment, 2, 1)  # the batches in this command prove nothing about the journal
    with pytest.raises(JournalFailed, match="No space left"):
        journal.sync()
    left = files.after_kill()
    again = RaftJournal.open("/raft", files=left)
    assert again[:] == [(b"kept", 1, 1)]
    assert again.torn_bytes == 250
    # If any of it were left, the segment would count as damaged once it is closed.
    assert left.read(f"/raft/{segment_name(1)}") == segment


def test_a_write_that_the_system_does_in_parts_is_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: pwrite(fd, data[:50], offset))
    filled(tmp_path, 3).close()
    assert len(RaftJournal.open(tmp_path)) == 3


def test_the_names_of_new_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[str] = []
    monkeypatch.setattr(OsFiles, "sync_directory", lambda _, path: synced.append(path))
    OS_FILES.make_directory(f"{tmp_path}/raft/journal")
    assert synced == [f"{tmp_path}", f"{tmp_path}/raft"]


def refuses_damage_to_its_last_batch(files: SimulatedFiles) -> None:
    left = files.after_power_loss(0, Loss.ALL)
    path = f"/raft/{segment_name(1)}"
    left.flip_bit(path, 8 * left.size(path) - 1)
    with pytest.raises(JournalDamaged, match="synced before"):
        RaftJournal.open("/raft", files=left)


def test_damage_to_the_last_batch_is_no_torn_tail_a_second_later_or_after_a_restart() -> None:
    files = SimulatedFiles()
    journal = RaftJournal.open("/raft", files=files)
    for index in (1, 2, 3):
        journal.add(b"", index, 1)
        journal.sync()
    journal.persist_sync_point()
    refuses_damage_to_its_last_batch(files)
    journal.add(b"", 4, 1)
    journal.sync()
    files = files.after_power_loss(0, Loss.ALL)
    assert len(RaftJournal.open("/raft", files=files)) == 4
    refuses_damage_to_its_last_batch(files)


def test_what_a_failed_sync_left_in_the_page_cache_is_written_again_before_it_is_believed() -> None:
    files = SimulatedFiles()
    journal = RaftJournal.open("/raft", files=files)
    journal.add(b"unknown", 1, 1)
    files.fail_next("fdatasync", errno.EIO)
    with pytest.raises(JournalFailed):
        journal.sync()
    restarted = files.after_kill()  # the kernel still shows the bytes, but has marked them clean
    believed = RaftJournal.open("/raft", files=restarted)[:]
    assert believed == [(b"unknown", 1, 1)]
    assert RaftJournal.open("/raft", files=restarted.after_power_loss(0, Loss.ALL))[:] == believed


def test_a_damaged_store_is_moved_aside_and_its_node_may_only_learn(tmp_path: Path) -> None:
    filled(tmp_path, 5).close()
    flip(newest(tmp_path), -1)
    aside = Path(quarantine(tmp_path))
    assert sorted(path.name for path in aside.iterdir()) == [segment_name(1), "synced"]
    journal = RaftJournal.open(tmp_path)
    assert (len(journal), journal.rejoining) == (0, True)
    journal.close()
    assert RaftJournal.open(tmp_path).rejoining
    journal = RaftJournal.open(tmp_path)
    journal.finish_rejoining()
    journal.close()
    assert not RaftJournal.open(tmp_path).rejoining


def test_a_power_loss_while_the_journal_is_made_leaves_a_new_one() -> None:
    for step in range(1, 20):
        for seed in range(20):
            files = SimulatedFiles()
            files.power_fails_at(step)
            try:
                RaftJournal.open("/raft", files=files)
            except PowerLost:
                assert len(RaftJournal.open("/raft", files=files.after_power_loss(seed))) == 0
            else:
                assert step > 8
                return
    raise AssertionError("the journal was never made")


def test_a_node_that_may_not_vote_remembers_it_after_a_power_loss() -> None:
    files = SimulatedFiles()
    RaftJournal.open("/raft", files=files).begin_rejoining()
    assert RaftJournal.open("/raft", files=files.after_power_loss(0, Loss.ALL)).rejoining


@pytest.mark.parametrize("is_damaged", [True, False], ids=["damaged", "older copy"])
def test_an_interrupted_quarantine_never_looks_like_a_new_node(is_damaged: bool) -> None:
    allowed = [(True, 0)] if is_damaged else [(True, 0), (False, 5)]
    for step in range(1, 40):
        files = SimulatedFiles()
        journal = RaftJournal.open("/raft", files=files)
        journal.setCurrentTerm(5, "a:1")
        journal.close()
        if is_damaged:
            files.flip_bit(f"/raft/{segment_name(1)}", 900)
        files.power_fails_at(step)
        try:
            quarantine("/raft", files)
        except PowerLost:
            pass
        else:
            assert step > 8
            return
        for seed in range(20):
            left = files.after_power_loss(seed)
            try:
                reopened = RaftJournal.open("/raft", files=left)
            except JournalDamaged:
                quarantine("/raft", left)
                reopened = RaftJournal.open("/raft", files=left)
            assert (reopened.rejoining, reopened.getCurrentTerm()) in allowed, (step, seed)
    raise AssertionError("quarantine never finished")
