"""What the leader does with the members' wishes, one step after the other, and what ``cluster.json`` keeps."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
from msgspec.structs import replace

from oncekeeper.node.cluster.addresses import PeerAddress
from oncekeeper.node.cluster.config import load_config
from oncekeeper.node.cluster.directory import create, keep_members, open_cluster
from oncekeeper.node.cluster.roster import Roster, members_of, peers_of
from oncekeeper.node.leader.member_keeper import MemberKeeper
from oncekeeper.raft.members import (
    GET_VOTE,
    LEAVE,
    OBSERVE,
    VOTERS_MAX,
    HandOver,
    Member,
    Members,
    Step,
    next_step,
    why_not,
)
from oncekeeper.raft.replica import Replica
from tests.support.ledger_driver import Driver

ONE = Member("n1")
TWO = Member("n2")
THREE = Member("n3")


def steps(members: Members, leader: str, *, able: str = "", gone: str = "") -> list[Step]:
    """Returns all steps until nothing is left to do. After a hand-over the other node leads."""
    done: list[Step] = []
    while step := next_step(members, leader, lambda name: name in able, lambda name: name in gone):
        done.append(step)
        if isinstance(step, HandOver):
            leader = step.to
        else:
            members = step
    return done


def test_a_node_is_replaced_only_when_the_new_one_votes():
    new = Member("n4", joined=1, votes=False, wish=GET_VOTE, replaces="n2")
    members = Members((ONE, TWO, THREE, new))
    assert steps(members, "n1", able="n1 n2 n3", gone="n2") == []
    votes = Member("n4", joined=1)
    leaves = Member("n2", wish=LEAVE)
    assert steps(members, "n1", able="n4", gone="n2") == [
        Members((ONE, leaves, THREE, votes)),
        Members((ONE, Member("n2", votes=False, wish=LEAVE), THREE, votes)),
        Members((ONE, THREE, votes), ("n2",)),
    ]


def test_a_leader_that_leaves_hands_over_first_and_stays_in_the_list_until_its_work_has_ended():
    members = Members((Member("n1", wish=LEAVE), TWO, THREE))
    assert steps(members, "n1") == []
    assert steps(members, "n1", able="n3") == [HandOver("n3")]  # n2 is down: two of two would be needed
    assert steps(members, "n1", able="n2 n3") == [
        HandOver("n2"),
        Members((Member("n1", votes=False, wish=LEAVE), TWO, THREE)),
    ]


def test_an_observer_takes_the_place_of_another_one_and_never_votes():
    old = Member("n4", joined=1, votes=False)
    new = Member("n5", joined=2, votes=False, wish=OBSERVE, replaces="n4")
    members = Members((ONE, TWO, THREE, old, new))
    assert steps(members, "n1", able="n1 n2 n3", gone="n4") == []
    observes = Member("n5", joined=2, votes=False)
    assert steps(members, "n1", able="n5", gone="n4") == [
        Members((ONE, TWO, THREE, replace(old, wish=LEAVE), observes)),
        Members((ONE, TWO, THREE, observes), ("n4",)),
    ]


def test_a_leader_that_shall_observe_hands_over_first_and_stays():
    members = Members((replace(ONE, wish=OBSERVE), TWO, THREE))
    assert steps(members, "n1", able="n1 n2 n3", gone="n1") == [
        HandOver("n2"),
        Members((Member("n1", votes=False, wish=OBSERVE), TWO, THREE)),
        Members((Member("n1", votes=False), TWO, THREE)),
    ]


def test_no_node_gets_a_vote_if_the_list_before_did_not_say_so():
    observes = Members((ONE, TWO, Member("n3", votes=False)))
    assert why_not(observes, Members((ONE, TWO, THREE)), "n1").startswith("n3 cannot vote yet")
    asked = Members((ONE, TWO, Member("n3", votes=False, wish=GET_VOTE)))
    assert why_not(asked, Members((ONE, TWO, THREE)), "n1") == ""


def test_of_many_nodes_the_first_nine_vote_and_each_can_own_a_partition(tmp_path: Path):
    cluster = create(tmp_path / "data", nodes=14, app="shop:app", app_dir=tmp_path)
    members = members_of(cluster.peers)
    assert sorted(members.voters) == [f"n{number}" for number in range(1, VOTERS_MAX + 1)]
    assert load_config(cluster.config_path("n14")).partitions == 14
    keep_members(cluster.dir, 7, peers_of(members))
    assert members_of(open_cluster(cluster.dir).peers) == members


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return create(tmp_path / "data", nodes=2, app="shop:app", app_dir=tmp_path).dir


def test_the_file_follows_the_newest_list_and_never_goes_back(directory: Path):
    first = open_cluster(directory).peers
    later = Member("n3", joined=1, raft=("127.0.0.1", 5001), http=("127.0.0.1", 5002), wake=5003)
    members = members_of(first).with_member(later)
    keep_members(directory, 12, peers_of(members))
    keep_members(directory, 11, first)
    assert members_of(open_cluster(directory).peers) == members
    assert json.loads((directory / "cluster.json").read_text())["members_at"] == 12


def test_a_node_hears_once_and_for_all_that_it_was_removed(directory: Path):
    kept: list[int] = []
    removed: list[str] = []

    def keep(index: int, peers: object) -> None:
        kept.append(index)

    peers: dict[str, PeerAddress] = dict(open_cluster(directory).peers)
    roster = Roster("n2", peers, 7, keep)
    roster.on_removed = lambda: removed.append("n2")
    members = members_of(peers)
    roster.follow(5, members)
    assert (kept, removed, sorted(roster.http)) == ([], [], ["n1"])
    roster.follow(9, members.without("n1"))
    assert (kept, removed, sorted(roster.http), len(roster.wake_ports)) == ([9], [], [], 1)
    roster.follow(8, members.without("n2"))
    assert (kept, removed) == ([9], ["n2"])


def test_a_leader_that_stops_lets_a_node_lead_that_goes_on_working() -> None:
    driver = Driver()
    driver.raise_version(2)
    driver.join("n1")
    driver.join("n3")
    handed: list[str] = []
    replica = SimpleNamespace(
        members=(1, Members((Member("n1"), Member("n2"), Member("n3"), Member("n4")))),
        has_caught_up=lambda name: name in ("n2", "n3"),
        hand_over=handed.append,
    )
    keeper = MemberKeeper(driver.ledger, cast(Replica, replica), "n1")
    keeper.give_way()
    assert not handed, "a node of an older release may not know what it is asked"
    driver.raise_version(3)
    keeper.give_way()
    assert handed == ["n3"]
