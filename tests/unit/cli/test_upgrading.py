"""`cluster upgrade` keeps the way back open until a person closes it."""

from __future__ import annotations

import json
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.cli import upgrading
from oncekeeper.cli.output import CliError
from oncekeeper.cli.upgrading import upgrade_nodes
from oncekeeper.node.cluster.build import installed_build
from oncekeeper.node.cluster.directory import ClusterDirectory, create

NEW = {"version": version("oncekeeper"), "build": installed_build()}
OLD = {"version": "0.0.9"}


class Nodes:
    """Three nodes of this machine. A restart gives them the installed release."""

    def __init__(self, cluster: ClusterDirectory) -> None:
        self.cluster = cluster
        self.releases = dict.fromkeys(cluster.peers, OLD)
        self.installed = NEW
        self.down = ""
        self.held: list[tuple[str, int]] = []
        """Each node that was restarted, and the highest version of the ledger that its settings allowed."""
        self.fails_at = ""

    def rows(self, _: object = None) -> list[dict[str, Any]]:
        known = {"role": "leader", "takes_work": True, "ledger_version": 1, "ledger_version_known": 2}
        return [
            {"node": node, **release, "up": True, **known}
            if node != self.down
            else {"node": node, "up": False, "error": f"{node} does not answer"}
            for node, release in self.releases.items()
        ]

    def restart(self, cluster: ClusterDirectory, nodes: Any, *_: object) -> list[dict[str, Any]]:
        (node,) = nodes
        if node == self.fails_at:
            raise CliError(f"{node} does not take work")
        self.held.append((node, self.setting))
        self.releases[node] = self.installed
        return self.rows()

    @property
    def setting(self) -> int:
        return int(json.loads((self.cluster.dir / "cluster.json").read_text()).get("ledger_version_max", 0))

    def upgrade(self, *, finish: bool = False) -> tuple[list[str], str]:
        """Returns the nodes that were restarted, and the last line that a person reads."""
        said: list[str] = []
        return upgrade_nodes(self.cluster, 1, finish=finish, say=said.append)["restarted"], said[-1]


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Nodes:
    nodes = Nodes(create(tmp_path / "data", nodes=3, app="shop:app", app_dir=tmp_path))
    monkeypatch.setattr(upgrading, "node_rows", nodes.rows)
    monkeypatch.setattr(upgrading, "check_restart", lambda cluster: None)
    monkeypatch.setattr(upgrading, "restart_nodes", nodes.restart)
    monkeypatch.setattr(upgrading, "replace_supervisor", lambda *_: True)
    return nodes


def test_new_rules_wait_until_the_upgrade_is_finished(nodes: Nodes) -> None:
    with pytest.raises(CliError, match="n1, n2, n3 do not run"):
        nodes.upgrade(finish=True)
    restarted, said = nodes.upgrade()
    assert restarted == ["n1", "n2", "n3"]
    assert "install 0.0.9, and then: oncekeeper cluster restart" in said
    assert nodes.held == [("n1", 2), ("n2", 2), ("n3", 2)]
    with pytest.raises(CliError, match=r"Install the new release .*; or end the last upgrade: --finish"):
        nodes.upgrade()
    assert nodes.upgrade(finish=True)[0] == ["n1", "n2", "n3"]
    assert nodes.held[3:] == [("n1", 0), ("n2", 0), ("n3", 0)]
    with pytest.raises(CliError, match="no upgrade of this machine waits for its end"):
        nodes.upgrade(finish=True)


def test_another_build_of_the_same_version_is_upgraded(nodes: Nodes) -> None:
    nodes.releases = dict.fromkeys(nodes.releases, NEW | {"build": "0123456789ab"}) | {"n2": NEW}
    restarted, said = nodes.upgrade()
    assert restarted == ["n1", "n3"]
    assert f"install {NEW['version']} (build 0123456789ab), and then" in said


def test_a_build_changes_with_the_code_and_not_with_what_tools_leave_beside_it(tmp_path: Path) -> None:
    def build(name: str, files: dict[str, str]) -> str:
        for file, text in files.items():
            (tmp_path / name / file).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name / file).write_text(text)
        return installed_build(tmp_path / name)

    code = {"a.py": "x = 1", "node/b.py": ""}
    left = {"__pycache__/a.pyc": "", "former/cli.py": "", "api.py": "# Moved.\nfrom a import *"}
    assert build("plain", code) == build("used", code | left)
    others = [build("edited", code | {"node/b.py": "y = 2"}), build("moved", {"a.py": "x = 1", "b.py": ""})]
    assert len({build("plain", code), *others}) == 3


def test_an_upgrade_that_failed_goes_on_where_it_stopped(nodes: Nodes) -> None:
    nodes.fails_at = "n2"
    with pytest.raises(CliError, match="n2 does not take work"):
        nodes.upgrade()
    nodes.fails_at = ""
    assert nodes.upgrade()[0] == ["n2", "n3"]
    assert nodes.held == [("n1", 2), ("n2", 2), ("n3", 2)]


def test_an_upgrade_that_cannot_begin_changes_nothing(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes.down = "n3"
    with pytest.raises(CliError, match="cannot be restarted while tasks run: n3 does not answer"):
        nodes.upgrade()
    nodes.down = ""

    def refuse(cluster: ClusterDirectory) -> None:
        raise CliError("app=shop:app cannot be loaded")

    monkeypatch.setattr(upgrading, "check_restart", refuse)
    with pytest.raises(CliError, match="cannot be loaded"):
        nodes.upgrade()
    assert (nodes.held, nodes.setting) == ([], 0)


def test_nodes_whose_supervisor_has_another_environment_are_not_called_upgraded(nodes: Nodes) -> None:
    nodes.installed = OLD
    with pytest.raises(
        CliError, match=r"n1 was started again with 0\.0\.9, because its supervisor uses another"
    ):
        nodes.upgrade()
    assert nodes.held == [("n1", 2)]
