"""What a newer release has stored is refused by its number, and is left as it is."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
import sqlalchemy as sa

from oncekeeper import App, OncekeeperError, current_task
from oncekeeper.chaos.local_kafka import layout
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.console.store import Store
from oncekeeper.encryption.aes_gcm import AesGcmRing
from oncekeeper.encryption.key_source import Source, parse_keys
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.postgresql.lives import Lives, read_lives
from oncekeeper.node.cluster import renewal
from oncekeeper.node.cluster.bundles import BundleStore
from oncekeeper.node.cluster.config import ConfigError
from oncekeeper.node.cluster.directory import create
from oncekeeper.node.cluster.files import ClusterError
from oncekeeper.node.cluster.incarnation import Incarnations
from oncekeeper.node.cluster.restored import RestoreNote
from oncekeeper.node.pools.evidence import MANIFEST, read_testimony
from oncekeeper.sql.engine_outbox import EngineOutbox
from oncekeeper.submits import owned_records

NEWER = "format=2 is newer than format=1, .* use the newer Oncekeeper"


def test_a_newer_incarnation_file_is_refused(tmp_path: Path) -> None:
    Incarnations(tmp_path).next()
    file = tmp_path / "incarnation"
    *numbers, written = file.read_text().split()
    assert (len(numbers), written) == (3, "1")
    file.write_text("a b c 2 whatever")
    with pytest.raises(ConfigError, match=f"incarnation: {NEWER}"):
        Incarnations(tmp_path)


def test_newer_deployments_are_refused_and_not_called_damaged(tmp_path: Path) -> None:
    BundleStore(tmp_path, [], "c" * 32)
    assert (tmp_path / "format").read_text() == "1\n"
    (tmp_path / "format").write_text("2\n")
    (tmp_path / "deployments.json").write_text("{}")
    with pytest.raises(ConfigError, match=f"format: {NEWER}"):
        BundleStore(tmp_path, [], "c" * 32)


def test_a_newer_table_in_the_users_database_is_refused(tmp_path: Path) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path / 'shop.db'}")
    outbox = EngineOutbox("shop", engine)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE oncekeeper_formats AS SELECT 'other' AS name, 2 AS format")
    outbox.create()
    with engine.begin() as connection:
        connection.exec_driver_sql("INSERT INTO oncekeeper_formats VALUES ('oncekeeper_outbox', 2)")
    with pytest.raises(OncekeeperError, match=f"table oncekeeper_outbox: {NEWER}"):
        outbox.create()
    engine.dispose()


def test_a_newer_file_of_the_console_is_refused_and_not_moved_away(tmp_path: Path) -> None:
    file = tmp_path / "console.db"
    Store(file).close()
    with closing(sqlite3.connect(file)) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (1,)
        database.execute("PRAGMA user_version=2")
    before = file.read_bytes()
    with pytest.raises(ConfigError, match=f"console.db: {NEWER}"):
        Store(file)
    assert file.read_bytes() == before


def test_a_newer_key_file_is_refused() -> None:
    key = "ab" * 32
    assert parse_keys(f"format 1\n{key}") == parse_keys(key)
    with pytest.raises(ValueError, match=NEWER):
        parse_keys(f"format 2\n{key}")


def test_a_newer_note_of_a_restore_is_refused(tmp_path: Path) -> None:
    note = RestoreNote(tmp_path)
    note.write(1234)
    # Release 0.1.0 reads it with int().
    assert int((tmp_path / "restored").read_text()) == note.at_ms() == 1234
    (tmp_path / "restored").write_text("format 2\nwhatever\n")
    with pytest.raises(ConfigError, match=f"restored: {NEWER}"):
        note.at_ms()


def test_a_newer_memory_of_postgresql_is_refused_and_a_damaged_one_is_forgotten(tmp_path: Path) -> None:
    file = tmp_path / "log.seen"
    Lives("first", []).write(file, {0: 7})
    assert read_lives(file)[1] == {0: 7}
    file.write_bytes(b"\xff\0\0")
    assert read_lives(file)[1] == {}
    file.write_text("format 2\n{}")
    with pytest.raises(LogUnusable, match=f"log.seen: {NEWER}"):
        read_lives(file)


def test_a_task_that_was_encrypted_in_a_newer_way_waits(tmp_path: Path) -> None:
    (tmp_path / "keys").touch(0o600)
    (tmp_path / "keys").write_text("ab" * 32)
    ring = AesGcmRing(Source("file", str(tmp_path / "keys")))
    (sealed,) = ring.seal([(b"head", b"body")])
    assert ring.open(sealed) == b"headbody"
    with pytest.raises(KeyMissing, match=NEWER):
        ring.open(sealed[:3] + b"2" + sealed[4:])


def test_newer_files_for_a_machine_are_refused(tmp_path: Path) -> None:
    (tmp_path / "n1.json").write_text('{"format": 2}')
    with pytest.raises(ClusterError, match=f"n1.json: {NEWER}"):
        renewal.install(create(tmp_path / "d", nodes=1, app="a:b", app_dir=tmp_path), tmp_path / "n1.json")


def test_a_newer_record_of_an_earlier_attempts_submits_lets_the_task_fail_and_doubles_nothing(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = App("newer")
    packed = []

    @app.task(name="pack")
    def pack() -> None:
        packed.append(1)

    @app.task(name="order", retries=1, retry_delay=0)
    def order() -> None:
        monkeypatch.setattr(owned_records, "EARLY_FORMAT", 2 if current_task().attempt == 1 else 1)
        pack.submit().status()  # the question stores it
        raise ConnectionError

    handle = order.submit()
    oncekeeper_cluster.run_until_idle()
    assert re.search(NEWER, oncekeeper_cluster.dead_letters()[handle.id])
    assert packed == [1]


def test_newer_work_journals_prove_nothing(tmp_path: Path) -> None:
    (tmp_path / "7").mkdir()
    (tmp_path / "7" / MANIFEST).write_text('{"format": 2, "incarnation": 7, "boot_id": "", "files": []}')
    evidence = read_testimony(tmp_path, 7)
    assert (evidence.complete, evidence.facts) == (False, ())
    assert "is not format 1" in evidence.why


def test_a_newer_plan_of_local_brokers_is_refused(tmp_path: Path) -> None:
    (tmp_path / layout.FILE).write_bytes(msgspec.json.encode(layout.KafkaPlan(2, "id", {}, {}, {}, "9.0.0")))
    with pytest.raises(layout.KafkaError, match="format=2, and this version of Oncekeeper reads 1"):
        layout.read_plan(tmp_path)
