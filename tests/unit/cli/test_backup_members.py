"""A backup names the same nodes in its ledger and in its ``cluster.json``."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from oncekeeper.cli.program import run
from oncekeeper.errors import LogUnusable
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import LogMissing, UnknownAppend
from oncekeeper.log.postgresql.plugin import PostgresPlugin
from oncekeeper.node.cluster import backup
from oncekeeper.node.cluster.directory import ClusterDirectory, create, keep_members
from oncekeeper.node.cluster.files import ClusterError


def test_no_backup_is_made_if_nodes_come_or_go_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = create(tmp_path / "data", nodes=3, app="shop:app", app_dir=tmp_path)
    for name in ("copy_database", "add_new_tasks"):
        monkeypatch.setattr(backup, name, lambda source, target: None)
    monkeypatch.setattr(backup, "copy_store", lambda source, target, cluster_id: 7)
    with pytest.raises(ClusterError, match="n1 starts for the first time"):
        backup.create(cluster, tmp_path / "backup", lambda: "n1")
    for node in cluster.here:
        (cluster.node_dir(node) / "incarnation").touch()

    def loses_a_node() -> str:
        keep_members(cluster.dir, 8, {name: peer for name, peer in cluster.peers.items() if name != "n3"})
        return "n1"

    with pytest.raises(ClusterError, match="nodes were added or removed meanwhile"):
        backup.create(cluster, tmp_path / "backup", loses_a_node)
    assert not (tmp_path / "backup").exists()
    again = backup.create(cluster, tmp_path / "backup", lambda: "n1")
    assert again.last_entry == 7


def test_a_backup_of_a_newer_format_is_refused_with_the_release_that_reads_it(tmp_path: Path) -> None:
    (tmp_path / backup.MANIFEST).write_text('{"format": 2, "version": "0.9.0", "files": ["otherwise"]}')
    with pytest.raises(ClusterError, match=r"has format 2, .* use Oncekeeper 0\.9\.0"):
        backup.restore(tmp_path, tmp_path / "data")
    assert not (tmp_path / "data").exists()


def test_a_time_that_cannot_be_the_clusters_last_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = backup.Backup(backup.FORMAT, "ab" * 16, "0.1.0", made_ms=2000, last_entry=1, files={})
    monkeypatch.setattr(backup, "verify", lambda source: made)
    for wrong_ms in (1999, 9_000_000_000_000):
        with pytest.raises(ClusterError, match=r"ran_until=.* must be after the backup"):
            backup.restore(tmp_path, tmp_path / "data", wrong_ms)
    assert not (tmp_path / "data").exists()


def backup_with_postgres(folder: Path, monkeypatch: pytest.MonkeyPatch) -> ClusterDirectory:
    log = "postgresql://shop@127.0.0.1/shop"
    source = create(folder / "backup", nodes=1, app="shop:app", app_dir=folder, log_settings={"log": log})
    made = backup.Backup(backup.FORMAT, source.cluster_id, "0.1.0", 2000, 1, files={}, log=log)
    monkeypatch.setattr(backup, "verify", lambda _: made)
    return source


def test_a_backup_is_not_restored_while_nodes_take_tasks_from_its_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody wants to try the backup out on another machine."""
    source = backup_with_postgres(tmp_path, monkeypatch)
    monkeypatch.setattr(PostgresPlugin, "open", lambda *_, create: MemoryLog(1))
    monkeypatch.setattr(PostgresPlugin, "nodes_at", lambda _, place: ["10.0.0.2"])
    with pytest.raises(ClusterError, match=r"nodes of this cluster still run.* at 10\.0\.0\.2\."):
        backup.restore(source.dir, tmp_path / "data")
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("error", [LogUnusable("connection refused"), UnknownAppend("no answer")])
def test_a_log_that_cannot_be_asked_does_not_count_as_unused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    source = backup_with_postgres(tmp_path, monkeypatch)
    monkeypatch.setattr(PostgresPlugin, "open", Mock(side_effect=error))
    monkeypatch.setattr(PostgresPlugin, "nodes_at", lambda _, place: [])
    with pytest.raises(ClusterError, match=f"cannot tell whether nodes still work with it.*{error}"):
        backup.restore(source.dir, tmp_path / "data")
    assert not (tmp_path / "data").exists()


def test_a_server_without_the_log_has_no_nodes_that_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = backup_with_postgres(tmp_path, monkeypatch)
    for name in ("open", "nodes_at"):
        monkeypatch.setattr(PostgresPlugin, name, Mock(side_effect=LogMissing("there is no task log here")))
    assert backup.check_restore(source.dir).cluster_id == source.cluster_id


@pytest.mark.parametrize("command", [("backup", "restore"), ("cluster", "recover", "--from")])
@pytest.mark.parametrize(
    "typed", ["2026-05-28 20:26:40.012 UTC", "2026-05-28T20:26:40.012Z", "2026-05-28 22:26:40.012+02:00"]
)
def test_the_last_time_of_the_lost_cluster_may_be_copied_from_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...], typed: str
) -> None:
    source = backup_with_postgres(tmp_path, monkeypatch)
    monkeypatch.setattr(backup, "restore", restore := Mock(side_effect=ClusterError("enough")))
    assert run([*command, str(source.dir), "--dir", str(tmp_path / "data"), "--ran-until", typed]) == 1
    restore.assert_called_once_with(source.dir, tmp_path / "data", 1_780_000_000_012, "")


def test_a_restore_names_the_command_that_runs_of_workflows_wait_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    source = backup_with_postgres(tmp_path, monkeypatch)
    monkeypatch.setattr(backup, "restore", lambda *_: backup.verify(source.dir))
    assert run(["backup", "restore", str(source.dir), "--dir", str(tmp_path / "data")]) == 0
    assert "oncekeeper workflow trust" in capsys.readouterr().out
