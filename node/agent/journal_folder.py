"""The temporary folder of a remote worker or a container, for its work journals."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from oncekeeper.errors import OncekeeperError
from oncekeeper.host.systems import try_lock
from oncekeeper.node.pools.evidence import end_former_workers

FOLDER_PREFIX = "oncekeeper-worker-"
IN_USE = "in-use"
SHARED_MEMORY = Path("/dev/shm")
"""A container can write there, even if its root is read-only."""


def temporary_root() -> Path:
    """Raises OSError."""
    try:
        return Path(tempfile.gettempdir())
    except OSError:
        if os.access(SHARED_MEMORY, os.W_OK):
            return SHARED_MEMORY
        raise


@contextmanager
def journal_folder() -> Iterator[Path]:
    """Makes the folder. Deletes those of workers that were killed, and ends the programs that they have left.

    Raises OncekeeperError."""
    try:
        root = temporary_root()
    except OSError as error:
        raise OncekeeperError(
            f"a worker needs a temporary folder for its work journals (TMPDIR): {error}"
        ) from None
    for lock_file in root.glob(f"{FOLDER_PREFIX}*/{IN_USE}"):
        with suppress(OSError), lock_file.open("rb") as other:
            if lock_file.parent.lstat().st_uid == os.geteuid() and try_lock(other.fileno()):
                end_former_workers(lock_file.parent / "work")
                shutil.rmtree(lock_file.parent, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix=FOLDER_PREFIX, dir=root, ignore_cleanup_errors=True) as name:
        folder = Path(name)
        with (folder / "new").open("wb") as lock:
            try_lock(lock.fileno())
            (folder / "new").rename(folder / IN_USE)  # only now may other workers find it
            yield folder
