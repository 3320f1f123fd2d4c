"""A node notices that its directory is a copy, and then believes nothing that stands in it."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from oncekeeper.node.cluster import incarnation
from oncekeeper.node.cluster.incarnation import NAME, Incarnations
from oncekeeper.node.cluster.restored import is_whole_copy
from oncekeeper.node.recovery.copied import forget_copied, forget_older_journals
from oncekeeper.node.system import WorkJournals
from oncekeeper.raft.storage.store import open_store


def test_each_incarnation_has_a_higher_number_and_knows_its_directory_again(tmp_path: Path) -> None:
    first = Incarnations(tmp_path)
    number = first.next()
    second = Incarnations(tmp_path)
    assert (second.last, second.is_copy) == (number, False)
    assert second.next(number + 10) == number + 10
    assert Incarnations(tmp_path).last == number + 10


def test_a_copied_directory_is_noticed_and_a_moved_one_is_the_same(tmp_path: Path) -> None:
    home = tmp_path / "n1"
    home.mkdir()
    Incarnations(home).next()
    shutil.copytree(home, tmp_path / "copy")
    assert Incarnations(tmp_path / "copy").is_copy
    home.rename(tmp_path / "moved")
    assert not Incarnations(tmp_path / "moved").is_copy


def test_a_copy_that_replaces_only_what_has_changed_is_noticed(tmp_path: Path) -> None:
    incarnations = Incarnations(tmp_path)
    incarnations.next()
    old = (tmp_path / NAME).read_bytes()
    incarnations.next()
    (tmp_path / NAME).write_bytes(old)  # the same file, with the content of before
    assert Incarnations(tmp_path).is_copy


def test_a_directory_of_an_earlier_release_is_no_copy(tmp_path: Path) -> None:
    (tmp_path / NAME).write_text("1700000000")
    found = Incarnations(tmp_path)
    assert (found.last, found.is_copy) == (1_700_000_000, False)


def test_a_directory_that_the_ledger_is_ahead_of_is_a_copy_from_the_next_start_on(tmp_path: Path) -> None:
    number = Incarnations(tmp_path).next()
    found = Incarnations(tmp_path)
    assert not found.is_behind(number)
    assert found.is_behind(number + 1)
    found.distrust()
    again = Incarnations(tmp_path)
    assert again.is_copy
    assert not again.is_behind(number + 1), "the copy was given up already"


def test_an_incarnation_that_ended_before_it_could_ask_the_ledger_hides_no_copy(tmp_path: Path) -> None:
    first = Incarnations(tmp_path)
    first.joins()
    number = first.next()
    for _ in range(2):
        found = Incarnations(tmp_path)
        assert found.next() > number
        assert not found.is_behind(number)
        assert found.is_behind(number + 1)
    found.joins()
    joined = found.next()
    assert not Incarnations(tmp_path).is_behind(joined)


def test_a_copy_is_given_up_also_where_files_have_no_time_of_birth(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(incarnation, "birth_ns", lambda path: 0)
    number = Incarnations(tmp_path).next()
    found = Incarnations(tmp_path)
    assert found.is_behind(number + 1)
    found.distrust()
    again = Incarnations(tmp_path)
    assert again.is_copy
    again.next()
    assert not Incarnations(tmp_path).is_copy


def test_a_new_directory_is_not_behind(tmp_path: Path) -> None:
    assert not Incarnations(tmp_path).is_behind(5)


def test_the_votes_and_journals_of_a_copy_are_given_up(tmp_path: Path) -> None:
    journal, _ = open_store(tmp_path / "raft", "0" * 32, has_peers=True)
    journal.setCurrentTerm(7, "n2")
    journal.close()
    (tmp_path / "work" / "5").mkdir(parents=True)
    evidence = WorkJournals(cast(Any, SimpleNamespace(data_dir=tmp_path)))
    forget_copied(tmp_path, evidence)
    forget_copied(tmp_path, evidence)  # as after a crash in between
    journal, _ = open_store(tmp_path / "raft", "0" * 32, has_peers=True)
    assert (journal.rejoining, journal.getCurrentTerm(), evidence.incarnations()) == (True, 0, {})
    journal.close()


def test_a_cluster_is_a_copy_when_the_directories_of_all_nodes_are(tmp_path: Path) -> None:
    nodes = ("n1", "n2")
    for node in nodes:
        (tmp_path / "a" / "nodes" / node).mkdir(parents=True)
        Incarnations(tmp_path / "a" / "nodes" / node).next()
    assert not is_whole_copy(tmp_path / "a", nodes)
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    assert is_whole_copy(tmp_path / "b", nodes)
    Incarnations(tmp_path / "b" / "nodes" / "n2").accept()
    assert not is_whole_copy(tmp_path / "b", nodes)
    assert not is_whole_copy(tmp_path / "b", (*nodes, "n3")), "n3 lives elsewhere"


@pytest.mark.parametrize(("seen", "kept"), [(0, {5, 9}), (5, {5, 9}), (6, {5, 9}), (7, {9})])
def test_journals_that_end_before_the_ledgers_last_incarnation_are_deleted(tmp_path, seen, kept):
    for number in (5, 9):
        (tmp_path / "work" / str(number)).mkdir(parents=True)
    evidence = WorkJournals(SimpleNamespace(data_dir=tmp_path))
    evidence.name(5, 6)
    forget_older_journals(evidence, own=9, seen=seen)
    assert evidence.incarnations().keys() == kept
