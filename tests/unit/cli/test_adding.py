"""What `node add` does on this machine, with a cluster that gives canned answers."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from oncekeeper.cli import machines
from oncekeeper.cli.api import Api
from oncekeeper.cli.machines import invite
from oncekeeper.cli.members import add_to_list
from oncekeeper.cli.output import CliError
from oncekeeper.node.cluster.addresses import Address, ConfigError
from oncekeeper.node.cluster.directory import ClusterDirectory, create
from oncekeeper.node.cluster.joining import never_joined
from oncekeeper.node.cluster.locks import Locked
from oncekeeper.node.cluster.roster import members_of
from oncekeeper.raft.members import GET_VOTE, Member


class Nodes:
    """Answers as the nodes do, and refuses each new node with a status."""

    def __init__(self, cluster: ClusterDirectory, status: int) -> None:
        self.cluster = cluster
        self.status = status

    def get(self, path: str) -> Any:
        return {"removed": [], "members": [{"node": name} for name in self.cluster.peers]}

    def post(self, path: str, body: object, more_s: float) -> Any:
        with pytest.raises(Locked, match="a command that adds a node is running already"):
            add_to_list(cast(Api, self), self.cluster, None, "")
        raise CliError("no", status=self.status)


@pytest.mark.parametrize(("status", "is_kept"), [(409, False), (503, True), (504, True)])
def test_files_of_a_node_are_deleted_only_if_it_was_surely_not_added_and_no_other_command_uses_them(
    tmp_path: Path, status: int, is_kept: bool
) -> None:
    cluster = create(tmp_path / "data", nodes=1, app="shop:app", app_dir=tmp_path)
    with pytest.raises(CliError, match="no"):
        add_to_list(cast(Api, Nodes(cluster, status)), cluster, None, "")
    assert cluster.config_path("n2").exists() == is_kept


class Cluster:
    """Three machines. It knows the newest list, but no node of this machine writes that into ``cluster.json``."""

    def __init__(self, first: ClusterDirectory) -> None:
        self.members = members_of(first.peers)
        self.index = 0

    def get(self, path: str) -> Any:
        if path == "/v1/members/list":
            return {"index": self.index, "members": msgspec.to_builtins(self.members)}
        rows = [
            {"node": each.name, "raft": str(Address(*each.raft)), "votes": each.votes, "leaves": False}
            for each in self.members.all
        ]
        return {"removed": [], "members": rows}

    def post(self, path: str, body: dict[str, Any], more_s: float) -> None:
        raft = Address.parse(body["raft"], "raft")
        http = Address.parse(body["http"], "http")
        added = Member(
            body["node"], 1, (raft.host, raft.port), (http.host, http.port), body["wake"], False, GET_VOTE
        )
        self.members, self.index = self.members.with_member(added), self.index + 7


@pytest.fixture
def machine(tmp_path: Path) -> ClusterDirectory:
    return create(
        tmp_path / "data", hosts=("10.0.0.1", "10.0.0.2", "10.0.0.3"), app="shop:app", app_dir=tmp_path
    )


def test_a_machine_can_invite_a_new_node_while_its_own_node_is_down(machine: ClusterDirectory) -> None:
    cluster, name = add_to_list(cast(Api, Cluster(machine)), machine, "10.0.0.4", "n1")
    assert (name, cluster.peers["n4"].raft) == ("n4", Address("10.0.0.4", 7001))
    assert never_joined(cluster) == ["n2", "n3", "n4"]


def test_an_interrupted_command_that_is_repeated_goes_on_with_the_same_node(
    machine: ClusterDirectory,
) -> None:
    api = cast(Api, Cluster(machine))
    for _ in range(2):
        cluster, name = add_to_list(api, machine, "10.0.0.4", "")
        assert (name, list(cluster.peers)) == ("n4", ["n1", "n2", "n3", "n4"])
    assert add_to_list(api, machine, "10.0.0.5", "")[1] == "n5"


def test_no_other_machine_is_invited_in_place_of_a_node_that_runs(
    machine: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machines, "is_answered", lambda address: True)
    with pytest.raises(CliError, match=r"node=n2 runs at 10\.0\.0\.2:8001\. .* first stop it there"):
        invite(["n2"], str(machine.dir))
    with pytest.raises(CliError, match="every node has joined"):
        invite(None, str(machine.dir))


def test_a_machine_that_cannot_sign_certificates_invites_nobody(machine: ClusterDirectory) -> None:
    (machine.certs_dir / "ca.key").unlink()
    with pytest.raises(CliError, match=r"has no ca\.key, .* put your copy of that file there"):
        invite(["n2"], str(machine.dir))


def test_a_node_is_not_added_at_an_address_that_is_none(machine: ClusterDirectory) -> None:
    cluster = Cluster(machine)
    with pytest.raises(ConfigError, match="must be an IP address or a DNS name"):
        add_to_list(cast(Api, cluster), machine, "http://10.0.0.4", "")
    assert cluster.index == 0
