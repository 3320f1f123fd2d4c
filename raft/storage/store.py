"""Opens a replica's store (journal and snapshot), and deals with a damaged or lost one.

The *journal* is the Raft log on disk, with term and vote. A damaged store is never repaired in place. It is moved
away as a whole, and the replica starts with an empty store: it learns everything from its peers, and gives no vote
until it has caught up, and they have committed a new entry that it has proposed (``RaftJournal.rejoining``; with
two voters it may vote for the other one before that). So a flipped bit on one disk costs a resynchronisation. If
the disks of a majority are damaged at the same time, no leader can be elected and the cluster stands still, because
going on could lose entries that were acknowledged. A cluster of one node has no peers to learn from, so there the
error is raised.

A replica whose store was deleted has forgotten its votes too, and must not be taken for a new one. So two files
record whether a replica has been in use:

- ``initialised`` lies in the store's directory, beside journal and snapshot, and is written when the replica has
  first caught up with a leader. It must not exist before the store holds something durable. After a power loss in
  the first moments of a cluster, all stores may be empty. They must then count as new, or no node would ever vote.
- ``unborn`` lies outside of the store's directory, because ``initialised`` is lost with that directory. It is
  removed when ``initialised`` is written. If the store is empty and ``unborn`` is missing too, the store has lost
  its content.

The commands that create a cluster or recover it from a backup make ``unborn``. If a node finds its whole directory
empty, it makes the file itself, with the text FOUND_EMPTY: the node is new, or its disk was replaced. Only the
other nodes can tell which. So such a replica is ``newborn``: it takes part only in a cluster's first election, when
the stores of all voters are empty (raft/consensus/election.py).
"""

from __future__ import annotations

import logging
import os
from pathlib import Path

from oncekeeper.raft.storage.files import OS_FILES, Files
from oncekeeper.raft.storage.journal import JournalDamaged, RaftJournal
from oncekeeper.raft.storage.recovery import quarantine
from oncekeeper.raft.storage.snapshot_store import (
    SnapshotDamaged,
    SnapshotGap,
    SnapshotStore,
    check_alignment,
)

_log = logging.getLogger("oncekeeper.raft")

INITIALISED = "initialised"
FOUND_EMPTY = "This node found its directory empty.\n"
"""The content of ``unborn`` if the node itself made that file."""


class StoreLost(Exception):
    """This replica had a store, and its content is gone."""


def open_store(
    directory: Path, cluster_id: str, *, has_peers: bool, unborn: Path | None = None, files: Files = OS_FILES
) -> tuple[RaftJournal, SnapshotStore]:
    """Opens the journal and the snapshot below ``directory``, and checks that they are sound and fit together.

    If they do not, the store is moved away, and an empty one is opened. Without peers to learn from, the error is
    raised instead.
    """
    try:
        journal, snapshots = _open(directory, cluster_id, unborn, files)
    except (JournalDamaged, SnapshotDamaged, SnapshotGap, StoreLost) as damage:
        if not has_peers:
            raise
        moved = _move_aside(directory, files)
        _log.critical(
            "the store in %s cannot be believed (%s); it was moved to %s, and the replica learns anew from its "
            "peers, without a vote until it has caught up",
            directory,
            damage,
            moved,
        )
        journal, snapshots = _open(directory, cluster_id, unborn, files)
    return journal, snapshots


def _open(
    directory: Path, cluster_id: str, unborn: Path | None, files: Files
) -> tuple[RaftJournal, SnapshotStore]:
    snapshots = SnapshotStore(directory / "snapshots", files=files, cluster_id=cluster_id)
    journal = RaftJournal.open(directory / "journal", files=files, cluster_id=cluster_id)
    try:
        header = snapshots.header()
        check_alignment(journal, header)
        if header is not None:
            # Check the body here too. When the engine loads it, it is too late to move the store away.
            snapshots.load()
        empty = not len(journal) and not journal.getCurrentTerm() and header is None
        if empty and not journal.rejoining and _was_used(directory, unborn, files):
            raise StoreLost(f"{directory / 'journal'} is empty, and this replica was in use before")
        has_no_term = not journal.getCurrentTerm() and header is None
        journal.newborn = has_no_term and not journal.rejoining and _found_empty(unborn, files)
    except BaseException:
        journal.close()
        raise
    return journal, snapshots


def _was_used(directory: Path, unborn: Path | None, files: Files) -> bool:
    if files.exists(f"{directory}/{INITIALISED}"):
        return True
    return unborn is not None and not files.exists(os.fspath(unborn))


def _found_empty(unborn: Path | None, files: Files) -> bool:
    if unborn is None or not files.exists(os.fspath(unborn)):
        return False
    return files.read(os.fspath(unborn)) == FOUND_EMPTY.encode()


def distrust_store(directory: Path, files: Files = OS_FILES) -> str:
    """Moves a sound store away because it is an older copy, which does not contain the latest votes and entries.

    Returns the store's new folder. The replica will start as it does after a damaged store.
    """
    files.make_directory(f"{directory}/journal")
    return _move_aside(directory, files)


def _move_aside(directory: Path, files: Files) -> str:
    # Move the journal first, because that also writes the marker that forbids voting. If we crash after it, the
    # replica will not vote.
    moved = quarantine(directory / "journal", files)
    folder = f"{directory}/snapshots"
    for name in files.list(folder):
        files.rename(f"{folder}/{name}", f"{moved}/snapshot-{name}")
    return moved


def mark_initialised(
    directory: str | os.PathLike[str],
    files: Files = OS_FILES,
    unborn: str | os.PathLike[str] | None = None,
) -> None:
    """Records that this replica has stored something: writes ``initialised``, and removes ``unborn``.

    Call it when the replica has caught up, because then its disk holds a term and entries."""
    directory = os.fspath(directory)
    marker = f"{directory}/{INITIALISED}"
    if not files.exists(marker):
        file = files.open(marker, create=True)
        try:
            file.fsync()
        finally:
            file.close()
        files.sync_directory(directory)
    if unborn is not None and files.exists(os.fspath(unborn)):
        files.unlink(os.fspath(unborn))
        files.sync_directory(os.path.dirname(os.fspath(unborn)))
