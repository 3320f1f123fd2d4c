"""The temporary folder of a remote worker or a container, for its work journals."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from oncekeeper.errors import OncekeeperError
from oncekeeper.host.systems import try_lock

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
    """Makes the folder, and holds its lock. Raises OncekeeperError."""
    try:
        root = temporary_root()
    except OSError as error:
        raise OncekeeperError(
            f"a worker needs a temporary folder for its work journals (TMPDIR): {error}"
        ) from None
    with tempfile.TemporaryDirectory(prefix=FOLDER_PREFIX, dir=root, ignore_cleanup_errors=True) as name:
        folder = Path(name)
        with (folder / "new").open("wb") as lock:
            try_lock(lock.fileno())
            (folder / "new").rename(folder / IN_USE)  # only now may other workers find it
            yield folder
