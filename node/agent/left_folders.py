"""Clears up after remote workers and containers that were killed, and have left their journal folders behind."""

from __future__ import annotations

import os
import shutil
import stat
from contextlib import suppress

from oncekeeper.host.systems import try_lock
from oncekeeper.node.agent.journal_folder import FOLDER_PREFIX, IN_USE, temporary_root
from oncekeeper.node.pools.evidence import end_former_workers


def clear_left_folders() -> None:
    """Ends the programs that their workers have left, and deletes the folders. Call it once logging is set up.

    A folder whose programs may still run stays for the next start, because only its journals lead to them."""
    for lock_file in temporary_root().glob(f"{FOLDER_PREFIX}*/{IN_USE}"):
        folder = lock_file.parent
        with suppress(OSError):  # another process has deleted it
            # Before anything is opened: any user can write to /tmp, and opening a named pipe would block.
            found = folder.lstat()
            if not (stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and lock_file.is_file()):
                continue
            with lock_file.open("rb") as lock:
                if try_lock(lock.fileno()) and end_former_workers(folder / "work"):
                    shutil.rmtree(folder, ignore_errors=True)
