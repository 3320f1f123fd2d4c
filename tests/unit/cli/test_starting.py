"""Commands that start a cluster do not take a node that was removed for one that cannot start."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from oncekeeper.cli import starting
from oncekeeper.cli.clusters import refuse_elsewhere
from oncekeeper.cli.foreground import Foreground
from oncekeeper.cli.output import CliError
from oncekeeper.cli.preparing import prepare
from oncekeeper.cli.starting import RestartWatch, SupervisorLog, check_restart
from oncekeeper.node.cluster.config import ConfigError
from oncekeeper.node.cluster.directory import ClusterDirectory, create, keep_members, open_cluster
from oncekeeper.node.cluster.files import ClusterError
from oncekeeper.node.cluster.locks import hold_lock
from oncekeeper.node.cluster.roster import members_of, peers_of
from oncekeeper.node.cluster.supervisor import EXIT_BAD_CONFIG, Event
from oncekeeper.raft.members import LEAVE, Member, Members


@pytest.fixture
def cluster(tmp_path: Path) -> ClusterDirectory:
    return create(tmp_path / "data", nodes=3, app="shop:app", app_dir=tmp_path)


@pytest.fixture
def supervisor() -> Iterator[subprocess.Popen[bytes]]:
    """A process that lives."""
    with subprocess.Popen(["sleep", "60"]) as process:
        yield process
        process.kill()


def take_vote(cluster: ClusterDirectory, *names: str) -> None:
    """Writes what the nodes write when these ones have lost their votes, and still end their work."""
    rows = members_of(cluster.peers).all
    left = [
        Member(row.name, 0, row.raft, row.http, row.wake, votes=False, wish=LEAVE)
        if row.name in names
        else row
        for row in rows
    ]
    keep_members(cluster.dir, 5, peers_of(Members(tuple(left))))


def ends(cluster: ClusterDirectory, process: subprocess.Popen[bytes], node: str) -> None:
    event = {"event": "exited", "node": node, "supervisor": process.pid, "exit_code": EXIT_BAD_CONFIG}
    with (cluster.dir / "supervisor.log").open("a") as file:
        file.write(json.dumps(event) + "\n")


def test_a_cluster_starts_while_one_of_its_nodes_is_being_removed(
    cluster: ClusterDirectory, supervisor: subprocess.Popen[bytes]
) -> None:
    watched = SupervisorLog(cluster)
    take_vote(cluster, "n2")
    ends(cluster, supervisor, "n2")
    watched.refuse_failures(supervisor)
    assert open_cluster(cluster.dir).staying == ("n1", "n3")
    ends(cluster, supervisor, "n3")
    with pytest.raises(CliError, match="n3 cannot be started"):
        watched.refuse_failures(supervisor)


def test_a_cluster_in_the_foreground_goes_on_when_one_of_its_nodes_was_removed(
    cluster: ClusterDirectory,
) -> None:
    shown = Foreground(cluster, restart=True, console=False, as_json=True)
    take_vote(cluster, "n2")
    shown._on_event(Event("exited", "n2", 7, EXIT_BAD_CONFIG))
    assert shown._failure == ""
    shown._on_event(Event("exited", "n3", 8, EXIT_BAD_CONFIG))
    assert shown._failure.startswith("n3 cannot be started")


def test_one_node_that_cannot_start_does_not_stop_the_others(
    cluster: ClusterDirectory, supervisor: subprocess.Popen[bytes], capsys: pytest.CaptureFixture[str]
) -> None:
    """A service manager would start and stop all of them for ever."""
    shown = Foreground(cluster, restart=True, console=False, as_json=False)
    shown._ready = True
    watched = SupervisorLog(cluster)
    shown._on_event(Event("exited", "n2", 7, EXIT_BAD_CONFIG))
    ends(cluster, supervisor, "n2")
    watched.refuse_failures(supervisor)
    assert (shown._failure, watched.hopeless) == ("", {"n2"})
    assert capsys.readouterr().err.count("The other nodes go on") == 2
    shown._on_event(Event("exited", "n3", 8, EXIT_BAD_CONFIG))
    ends(cluster, supervisor, "n3")
    assert shown._failure.startswith("n3 cannot be started")
    with pytest.raises(CliError, match="n3 cannot be started"):
        watched.refuse_failures(supervisor)


def fail_with(cluster: ClusterDirectory, **messages: str) -> None:
    for second, (node, message) in enumerate(messages.items()):
        line = {"time": f"2026-05-28T20:26:4{second}.000Z", "level": "critical", "message": message}
        (cluster.node_dir(node) / "node.log").write_text(json.dumps(line) + "\n")


@pytest.fixture
def start_failing(cluster, supervisor, monkeypatch):
    """Runs ``start_detached`` while these nodes fail, and the others take work if they have a majority."""

    def start(*nodes: str) -> None:
        def start_supervisor(*_: object, **__: object) -> subprocess.Popen[bytes]:
            for node in nodes:
                ends(cluster, supervisor, node)
            return supervisor  # type: ignore[no-any-return]

        rows = [
            {"node": node, "role": "leader", "takes_work": True} for node in cluster.here if node not in nodes
        ]
        monkeypatch.setattr(starting, "start_supervisor", start_supervisor)
        monkeypatch.setattr(starting, "node_rows", lambda _: rows)
        starting.start_detached(cluster)

    return start


def test_a_start_that_fails_gives_its_reason_once_and_no_advice_for_one_node(cluster, start_failing, capsys):
    fail_with(cluster, n1="n1 lacks a key", n2="n2 lacks a key")
    shown = Foreground(cluster, restart=True, console=False, as_json=False)
    for node in cluster.here:
        shown._on_event(Event("exited", node, 7, EXIT_BAD_CONFIG))
    with pytest.raises(CliError) as error:
        start_failing("n2", "n1")
    said = "n1 and n2 cannot be started (exit code 2). n1 said:\n  2026-05-28T20:26:40.000Z n1 lacks a key"
    assert [str(error.value), shown._failure] == [f"{said}\n{starting.ALL_STOP}"] * 2
    assert capsys.readouterr().err.splitlines() == [f"{node} exited with 2 (7)" for node in cluster.here]


def test_a_start_that_fails_for_two_reasons_gives_both(cluster, start_failing):
    fail_with(cluster, n1="no key", n2="no disk")
    with pytest.raises(CliError, match=r"(?s)^n1 cannot be started.*no key\nn2 cannot be started.*no disk\n"):
        start_failing("n1", "n2")


def test_a_start_that_succeeds_without_one_node_says_how_to_start_it(cluster, start_failing, capsys):
    fail_with(cluster, n2="no key")
    start_failing("n2")
    assert capsys.readouterr().err.endswith(f"no key\n{starting.OTHERS_GO_ON} n2\n")


def test_a_start_in_the_foreground_says_once_why_nodes_fail_again_and_again(cluster, capsys):
    fail_with(cluster, n1="no fitting wheel", n2="no fitting wheel", n3="no fitting wheel")
    shown = Foreground(cluster, restart=True, console=False, as_json=False)
    for node in cluster.here * 5:
        shown._on_event(Event("exited", node, 7, 1))
    assert (capsys.readouterr().err.count("no fitting wheel"), shown._failure) == (1, "")


def test_a_failed_start_does_not_quote_the_errors_of_earlier_runs(cluster: ClusterDirectory) -> None:
    begins = ("info", "node n1, pid 7, of cluster abc")
    lines = [begins, ("critical", "long fixed"), begins, ("error", "first"), ("critical", "second"), begins]
    text = "".join(json.dumps({"level": level, "message": message}) + "\n" for level, message in lines)
    (cluster.node_dir("n1") / "node.log").write_text(text)
    assert starting.output_tail(cluster, "n1") == "  first\n  second"


def test_a_restarted_node_that_its_supervisor_leaves_down_is_started(
    cluster: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(cluster: ClusterDirectory, node: str) -> subprocess.Popen[bytes]:
        started.append(node)
        process = subprocess.Popen(["false"])
        process.wait()
        return process

    started: list[str] = []
    monkeypatch.setattr(starting, "start_node", start)
    watch = RestartWatch(cluster, ("n1", "n2"))
    with hold_lock(cluster.node_lock("n1"), "n1"):
        watch.check()
        assert started == []
        monkeypatch.setattr(starting, "DOWN_S", 0.0)
        watch.check()
        assert started == ["n2"]
        with pytest.raises(CliError, match="n2 ended with 1"):
            watch.check()


def test_a_machine_that_has_lost_its_only_node_is_told_how_to_get_another(tmp_path: Path) -> None:
    cluster = create(tmp_path / "data", hosts=("10.0.0.1", "10.0.0.2"), app="shop:app", app_dir=tmp_path)
    shutil.rmtree(cluster.node_dir("n1"))
    with pytest.raises(ClusterError, match=r"files of this machine's node are gone.*cluster invite"):
        check_restart(cluster)


def test_a_node_that_has_lost_its_files_does_not_keep_the_others_down(
    cluster: ClusterDirectory, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("oncekeeper.cli.preparing.check_application", lambda app, app_dir: [])
    shutil.rmtree(cluster.node_dir("n1"))
    prepared = prepare(cluster.dir, app=None, app_dir=None, log={})
    assert (prepared.staying, prepared.lost, prepared.has_other_machines) == (("n2", "n3"), ("n1",), False)
    assert "n1 cannot start. Then: oncekeeper node replace n1" in capsys.readouterr().err
    with pytest.raises(CliError, match="is gone, so n1 cannot start"):
        refuse_elsewhere(cluster, "n1")


def test_a_machine_whose_only_node_was_removed_starts_nothing(cluster: ClusterDirectory) -> None:
    take_vote(cluster, "n1", "n2", "n3")
    with pytest.raises(ClusterError, match="was removed from the cluster"):
        prepare(cluster.dir, app=None, app_dir=None, log={})


def test_settings_that_a_node_would_refuse_are_refused_before_a_cluster_is_made_or_started(
    cluster: ClusterDirectory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("oncekeeper.cli.preparing.check_application", lambda app, app_dir: [])
    file = cluster.config_path("n2")
    file.write_text(file.read_text().replace("format = 1", "format = 2"))
    with pytest.raises(ConfigError, match=r"n2.*: format=2 is newer than format=1"):
        prepare(cluster.dir, app=None, app_dir=None, log={})
    monkeypatch.setenv("ONCEKEEPER_FENCE_MARGIN_MS", "4000")
    with pytest.raises(ConfigError, match="fence_margin_ms=4000 must be below session_timeout_ms=4000"):
        prepare(tmp_path / "new", app="shop:app", app_dir=tmp_path, log={})
    assert not (tmp_path / "new").exists()
