"""Where companions keep their work journals: in the cluster's data directory if they use it, and else in TMPDIR.

in-use       the companion and its reaper hold its lock
1/           the journal and its manifest (node/pools/evidence.py). Celery's processes hold the journal's lock
NAME.lease   a lease whose end the ledger has not been told
"""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from oncekeeper.connection.discovery import Cluster
from oncekeeper.host.systems import wait_for_lock
from oncekeeper.node.agent.journal_folder import temporary_root

IN_USE = "in-use"
INCARNATION = 1
LEASE = ".lease"


def journal_in(folder: Path) -> Path:
    return folder / str(INCARNATION) / "work.journal"


def new_folder(cluster: Cluster) -> tuple[Path, int]:
    """Returns a new folder, and the descriptor that holds its lock."""
    parent, prefix = _place(cluster)
    parent.mkdir(exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
    lock = os.open(folder / "new", os.O_RDWR | os.O_CREAT, 0o600)
    wait_for_lock(lock)
    (folder / "new").rename(folder / IN_USE)  # only now may other workers find it
    return folder, lock


def all_folders(cluster: Cluster) -> Iterator[Path]:
    parent, prefix = _place(cluster)
    return parent.glob(f"{prefix}*")


def remove_if_told(folder: Path) -> bool:
    if any(folder.glob(f"*{LEASE}")):
        return False
    shutil.rmtree(folder, ignore_errors=True)
    return True


def _place(cluster: Cluster) -> tuple[Path, str]:
    if cluster.directory is not None:
        return cluster.directory / "workers", "celery-"
    name = cluster.database or cluster.token
    digest = hashlib.blake2b(name.encode(), digest_size=6, person=b"journal-folder").hexdigest()
    return temporary_root(), f"oncekeeper-celery-{digest}-"
