"""Backs up a cluster while it runs, and makes a new data directory from a backup.

The parts are copied one after the other. Their order makes a backup as consistent as the files after a power cut:

1. The task log first, so that the ledger in the backup knows the end of every task before the log's positions.
2. Then the store of one replica that had caught up after step 1. At a restore all nodes get this store. If each had
   a copy of its own, made at another moment, some could have forgotten votes, and one term could have two leaders.
3. Then the tasks that were appended to the log since step 1, because the ledger may know some of them.

If the log is in a database or on a broker, only step 2 is left. The log has its own backups, and may be older or
newer than the ledger in our backup.

A restored cluster begins a new generation, as node/recovery/recovery.py explains. It has only the nodes of the
machine on which the backup was made. If there were others, they join anew.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import sqlite3
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Final

import msgspec

from oncekeeper.log.embedded.copying import add_new_tasks, copy_database
from oncekeeper.log.embedded.file import log_path
from oncekeeper.message.envelope import time_text
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.bundles import DEPLOYED
from oncekeeper.node.cluster.containers import ContainerDirectory
from oncekeeper.node.cluster.directory import CERTS, ClusterDirectory, make_home, open_cluster
from oncekeeper.node.cluster.files import ClusterError, write_atomically
from oncekeeper.node.cluster.recovery_files import check_host, go_on_alone, refuse_if_running, refuse_if_used
from oncekeeper.node.cluster.restored import RestoreNote
from oncekeeper.raft.storage.copying import copy_store
from oncekeeper.raft.storage.recovery import JournalError
from oncekeeper.raft.storage.snapshot_store import SnapshotError
from oncekeeper.text.text_files import read_json

FORMAT: Final = 1
ABOUT_RUNS: Final = (
    "If your application has workflows, their further steps may be in doubt until you run "
    "`oncekeeper workflow trust`. `oncekeeper attention` says what to do before that"
)
MANIFEST: Final = "backup.json"
STORE: Final = "raft"
_HISTORY = "history.db"


class _Written(msgspec.Struct, frozen=True):
    """What every format of ``backup.json`` has."""

    format: int
    version: str


class Backup(msgspec.Struct, frozen=True):
    """The content of ``backup.json``. It is written last, so a directory with it is complete."""

    format: int
    cluster_id: str
    version: str
    """The version of Oncekeeper that made the backup."""
    made_ms: int
    last_entry: int
    """The index of the ledger's last entry in the backup."""
    files: dict[str, tuple[int, str]]
    """Size and SHA-256 of each file."""
    log: str = ""
    """Where the task log is, if it is not in the backup."""
    others: tuple[str, ...] = ()
    """The nodes on other machines."""

    @property
    def size(self) -> int:
        return sum(size for size, _ in self.files.values())


def create(cluster: ClusterDirectory, target: Path, caught_up: Callable[[], str], log: str = "") -> Backup:
    """Writes a backup to ``target``, a new or empty directory.

    ``log``: where the task log is, if it is not in the data directory. ``caught_up`` returns a node whose replica
    has everything that was decided before the call."""
    _refuse_content(target)
    if target.resolve().is_relative_to(cluster.dir.resolve()):
        raise ClusterError(f"{target}: is within the data directory; name one outside, best on another disk")
    try:
        target.mkdir(mode=0o700, parents=True, exist_ok=True)
        last_entry = _copy(cluster, target, caught_up, has_log=not log)
        paths = filter(Path.is_file, sorted(target.rglob("*")))
        files = {str(path.relative_to(target)): _digest(path) for path in paths}
        made_ms = wall_ms()
        others = tuple(node for node in cluster.peers if node not in cluster.here)
        made = Backup(
            FORMAT, cluster.cluster_id, version("oncekeeper"), made_ms, last_entry, files, log, others
        )
        os.sync()
        write_atomically(
            target / MANIFEST, json.dumps(msgspec.to_builtins(made), indent=1) + "\n", mode=0o600
        )
    except BaseException as error:
        shutil.rmtree(target, ignore_errors=True)
        if isinstance(error, OSError | sqlite3.Error | JournalError | SnapshotError):
            raise ClusterError(f"{target}: nothing was backed up: {error}") from error
        raise
    return made


def _copy(cluster: ClusterDirectory, target: Path, caught_up: Callable[[], str], *, has_log: bool) -> int:
    """Returns the index of the last entry of the ledger that was copied."""
    for name in ("cluster.json", "secret"):
        shutil.copy2(cluster.dir / name, target / name)
        (target / name).chmod(0o600)
    properties = read_json(target / "cluster.json").get("kafka_properties", "")
    if properties and properties == Path(properties).name:  # it is in the data directory
        shutil.copy2(cluster.dir / properties, target / properties)
    log = log_path(cluster.dir)
    if has_log:
        (target / "log").mkdir()
        copy_database(log, log_path(target))
    last_entry = copy_store(cluster.node_dir(caught_up()) / "raft", target / STORE, cluster.cluster_id)
    if has_log:
        add_new_tasks(log, log_path(target))
    _refuse_change(cluster, target)
    if (cluster.dir / CERTS).is_dir():
        shutil.copytree(cluster.dir / CERTS, target / CERTS)
    elif isinstance(cluster, ContainerDirectory):
        for file in (*cluster.dir.glob("*.pem"), *cluster.dir.glob("*.key")):
            write_atomically(target / file.name, file.read_bytes(), mode=0o600)
    for node in cluster.here:
        if not (cluster.node_dir(node) / "incarnation").exists():
            raise ClusterError(
                f"{target}: nothing was backed up, because {node} starts for the first time: repeat it soon"
            )
        home = target / "nodes" / node
        home.mkdir(parents=True)
        shutil.copy2(cluster.node_dir(node) / "incarnation", home)
        if isinstance(cluster, ContainerDirectory):  # its node.toml names the container's volume
            make_home(target, node, {}, is_new=False)
        else:
            shutil.copy2(cluster.config_path(node), home)
        copy_database(cluster.node_dir(node) / _HISTORY, home / _HISTORY)
        if (deployed := cluster.node_dir(node) / DEPLOYED).is_dir():
            shutil.copytree(deployed, home / DEPLOYED, ignore=lambda *_: ["code"])  # nodes unpack it again
    return last_entry


def _refuse_change(cluster: ClusterDirectory, target: Path) -> None:
    """Raises ClusterError if nodes came or went while we copied.

    The ledger in the backup would then name other nodes than its ``cluster.json``. After a restore, nodes that vote
    could be missing."""
    if (cluster.dir / "cluster.json").read_bytes() != (target / "cluster.json").read_bytes():
        raise ClusterError(
            f"{target}: nothing was backed up, because nodes were added or removed meanwhile: repeat it"
        )


def verify(source: Path) -> Backup:
    """Reads every byte of a backup. Raises ClusterError if anything is missing or was changed."""
    try:
        text = (source / MANIFEST).read_bytes()
    except OSError as error:
        raise ClusterError(
            f"{source}: is no complete backup: {MANIFEST} cannot be read: {error.strerror}"
        ) from error
    try:
        # Look at the format first, because a newer format may have other fields.
        written = msgspec.json.decode(text, type=_Written)
        if written.format != FORMAT:
            raise ClusterError(
                f"{source}: has format {written.format}, and this program reads {FORMAT}: use Oncekeeper "
                f"{written.version}"
            )
        made = msgspec.json.decode(text, type=Backup)
    except msgspec.DecodeError as error:
        raise ClusterError(f"{source / MANIFEST}: is damaged: {error}") from error
    for name, wanted in made.files.items():
        path = source / name
        if not path.is_file():
            raise ClusterError(f"{path}: is missing, so this backup cannot be restored")
        if _digest(path) != wanted:
            raise ClusterError(f"{path}: has changed since the backup was made, so it cannot be restored")
    return made


def check_restore(source: Path, ran_until_ms: int = 0, host: str = "") -> Backup:
    """Raises ClusterError if the backup must not be restored now."""
    made = verify(source)
    if ran_until_ms and not made.made_ms <= ran_until_ms <= wall_ms():
        raise ClusterError(
            f"ran_until={time_text(ran_until_ms)} must be after the backup ({time_text(made.made_ms)}), and not in "
            "the future"
        )
    if made.log or made.others or host:
        cluster = open_cluster(source)
        check_host(cluster, host)
        refuse_if_running(cluster, made.others)
        if made.log:
            refuse_if_used(cluster)
    return made


def restore(source: Path, directory: Path, ran_until_ms: int = 0, host: str = "") -> Backup:
    """Makes a data directory from a backup. The nodes then begin a new generation of the cluster.

    ``ran_until_ms``: when the nodes of the lost cluster ran last; 0: the log may know. ``host``: the address of
    this machine, if it is not that of the backup."""
    _refuse_content(directory)
    made = check_restore(source, ran_until_ms, host)
    unpack(source, made, directory, ran_until_ms, host)
    return made


def unpack(source: Path, made: Backup, directory: Path, ran_until_ms: int, host: str) -> None:
    """Writes the data directory for ``restore``. Call ``check_restore`` first."""
    fresh = directory.with_name(f"{directory.name}.restoring")
    shutil.rmtree(fresh, ignore_errors=True)
    fresh.mkdir(parents=True, mode=0o700)
    for name in made.files:
        if Path(name).parts[0] != STORE:
            (fresh / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(source / name, fresh / name)
    store = fresh / STORE
    shutil.copytree(source / STORE, store)
    if made.others or host:
        go_on_alone(open_cluster(fresh), store, host)()
    for home in (fresh / "nodes").iterdir():
        shutil.copytree(store, home / "raft")
    shutil.rmtree(store)
    RestoreNote(fresh).write(ran_until_ms or wall_ms(), is_exact=bool(ran_until_ms))
    os.sync()
    # Rename the directory in one step, because programs that submit must not open a half-copied log.
    fresh.replace(directory)


def _refuse_content(directory: Path) -> None:
    if directory.exists() and not (directory.is_dir() and not any(directory.iterdir())):
        raise ClusterError(f"{directory}: is not empty; name a new or empty directory")


def _digest(path: Path) -> tuple[int, str]:
    with path.open("rb") as file:
        return path.stat().st_size, hashlib.file_digest(file, "sha256").hexdigest()
