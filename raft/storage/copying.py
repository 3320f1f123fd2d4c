"""Copies the store of a running replica.

The *store* is the snapshot and the Raft log, whose files are *segments*. The *sync point* is a small file that says
how far these are synced. Most changes during the copying leave a valid copy, like a store after a crash: segments
grow only at their end, and a new snapshot replaces the old one as a whole. Entries can be missing only if the
replica deletes segments meanwhile. Then the copy is made again.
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
            # Opening also removes an unfinished write from the end of the copy.
            journal, _ = open_store(target, cluster_id, has_peers=False)
        except FileNotFoundError, SnapshotGap:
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
        # Open the snapshot first, and copy it last. The open file keeps its content even if a newer snapshot
        # replaces it. And the entries after it are deleted only after such a replacement, so the segments that we
        # copy next usually have them.
        snapshot = (source / "snapshots" / SNAPSHOT_NAME).open("rb")
    except FileNotFoundError:
        snapshot = None
    try:
        # Copy the sync point before the segments. If it were newer than they are, the copy would look damaged.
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
