"""An empty store is a new one, or one that lost what it had: told apart also when its whole directory is gone."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from oncekeeper.raft.storage.journal import JournalDamaged
from oncekeeper.raft.storage.store import FOUND_EMPTY, mark_initialised, open_store


def may_vote(folder: Path, *, told: bool = True) -> bool:
    unborn = folder / "unborn" if told else None
    journal, _ = open_store(folder / "raft", "0" * 32, has_peers=True, unborn=unborn)
    try:
        return not journal.rejoining
    finally:
        journal.close()


def test_a_replica_that_never_held_anything_may_vote(tmp_path: Path) -> None:
    (tmp_path / "unborn").touch()
    assert may_vote(tmp_path)
    assert may_vote(tmp_path)  # nothing was marked yet: a crash in the first moments


def test_a_replica_whose_whole_directory_is_gone_gives_no_vote(tmp_path: Path) -> None:
    # What was laid down when the cluster was made was removed when there was something to lose.
    assert not may_vote(tmp_path)
    assert not may_vote(tmp_path)


@pytest.mark.parametrize("found_empty", [False, True])
def test_only_a_replica_that_found_its_directory_empty_is_newborn(tmp_path: Path, found_empty: bool) -> None:
    unborn = tmp_path / "unborn"
    unborn.write_text(FOUND_EMPTY if found_empty else "")
    journal, _ = open_store(tmp_path / "raft", "0" * 32, has_peers=True, unborn=unborn)
    assert journal.newborn == found_empty
    journal.close()


def test_nobody_who_was_told_nothing_is_held_back(tmp_path: Path) -> None:
    assert may_vote(tmp_path, told=False)


@pytest.mark.parametrize("marked", [False, True], ids=["at once", "after a crash between the two"])
def test_the_sign_of_the_unborn_goes_when_the_store_is_marked_as_used(tmp_path: Path, marked: bool) -> None:
    unborn = tmp_path / "unborn"
    unborn.touch()
    assert may_vote(tmp_path)
    if marked:
        mark_initialised(tmp_path / "raft")
    mark_initialised(tmp_path / "raft", unborn=unborn)
    assert not unborn.exists()
    assert (tmp_path / "raft" / "initialised").exists()


def test_a_replica_with_a_damaged_journal_learns_from_its_peers_and_without_peers_it_does_not_start(
    tmp_path: Path,
) -> None:
    journal, _ = open_store(tmp_path, "0" * 32, has_peers=False)
    journal.add(b"acknowledged", 1, 1)
    journal.sync()
    journal.close()
    (segment,) = (tmp_path / "journal").glob("*.segment")
    segment.write_bytes(segment.read_bytes().replace(b"acknowledged", b"acknowledgee"))
    with pytest.raises(JournalDamaged, match="segment"):
        open_store(tmp_path, "0" * 32, has_peers=False)
    journal, _ = open_store(tmp_path, "0" * 32, has_peers=True)
    assert (len(journal), journal.rejoining) == (0, True)
    journal.close()


def lose_everything(directory: Path) -> None:
    shutil.rmtree(directory / "journal")
    shutil.rmtree(directory / "snapshots")


def lose_the_snapshot(directory: Path) -> None:
    (directory / "snapshots" / "snapshot").unlink()


def damage_the_snapshot(directory: Path) -> None:
    file = directory / "snapshots" / "snapshot"
    file.write_bytes(file.read_bytes().replace(b"state", b"stale"))


@pytest.mark.parametrize("damage", [lose_everything, lose_the_snapshot, damage_the_snapshot])
def test_a_replica_that_lost_any_part_of_its_store_begins_without_all_of_it_and_without_a_vote(
    tmp_path: Path, damage: Callable[[Path], None]
) -> None:
    journal, snapshots = open_store(tmp_path, "0" * 32, has_peers=True)
    for index in range(1, 6):
        journal.add(b"", index, 1)
    snapshots.write(3, 1, [b"state"])()
    journal.deleteEntriesTo(3)
    journal.close()
    mark_initialised(tmp_path)
    damage(tmp_path)
    journal, snapshots = open_store(tmp_path, "0" * 32, has_peers=True)
    assert (len(journal), journal.rejoining, snapshots.load()) == (0, True, None)
    journal.close()
