"""Copies the store of a running replica.

Most changes during the copying leave a valid copy, like a store after a crash: segments grow only at their end, and
a new snapshot replaces the old one as a whole. Entries can be missing only if the replica deletes segments
meanwhile. Then the copy is made again.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from oncekeeper.raft.storage.recovery import SYNC_POINT_NAME
from oncekeeper.raft.storage.snapshot_store import NAME as SNAPSHOT_NAME
from oncekeeper.raft.storage.snapshot_store import SnapshotGap
from oncekeeper.raft.storage.store import INITIALISED, open_store

TRIES = 20


def copy_store(source: Path, target: Path, cluster_id: str) -> int:
    """Copies the store in ``source`` to ``target``, and checks every byte. Returns the index of the last entry.

    Raises like ``open_store``."""
    for left in reversed(range(TRIES)):
        shutil.rmtree(target, ignore_errors=True)
        try:
            _copy(source, target)
            # This also removes a batch that was being written.
            journal, _ = open_store(target, cluster_id, has_peers=False)
        except (FileNotFoundError, SnapshotGap):
            if not left:
                raise
            continue
        last = journal.last_index
        journal.close()
        return last
    raise AssertionError("the last try returns or raises")


def _copy(source: Path, target: Path) -> None:
    (target / "journal").mkdir(parents=True)
    (target / "snapshots").mkdir()
    try:
        # Open the snapshot first, and copy it last. While its file is open it stays as it is, and no entry after it
        # is deleted before a newer snapshot has replaced it.
        snapshot = (source / "snapshots" / SNAPSHOT_NAME).open("rb")
    except FileNotFoundError:
        snapshot = None
    try:
        # Copy the sync point first. It says how much of the segments is synced, so they must be at least as new.
        shutil.copyfile(source / "journal" / SYNC_POINT_NAME, target / "journal" / SYNC_POINT_NAME)
        for segment in sorted((source / "journal").glob("*.segment")):
            shutil.copyfile(segment, target / "journal" / segment.name)
        if snapshot is not None:
            with (target / "snapshots" / SNAPSHOT_NAME).open("wb") as file:
                shutil.copyfileobj(snapshot, file, 1 << 20)
    finally:
        if snapshot is not None:
            snapshot.close()
    (target / INITIALISED).touch()
