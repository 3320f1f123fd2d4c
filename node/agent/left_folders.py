"""Clears up after remote workers and containers that were killed, and have left their journal folders behind."""

from __future__ import annotations

import logging
import os
import shutil
import stat
import time
from contextlib import suppress

from oncekeeper.host.background import lasting_thread
from oncekeeper.host.systems import try_lock
from oncekeeper.node.agent.journal_folder import FOLDER_PREFIX, IN_USE, temporary_root
from oncekeeper.node.pools.evidence import end_former_workers

LOOK_S = 1.0
"""Well below a lease, so that a killed process's daemons are gone before anybody checks or repeats their tasks."""
CPU_SHARE_MAX = 0.03
"""Each look lists all of TMPDIR. If that has very many files, the looks are further apart."""

_log = logging.getLogger("oncekeeper.worker")


def keep_clearing_left_folders() -> None:
    """Clears up now, and goes on in a thread, because others on this host may be killed while this process lives.
    Call it once logging is set up."""

    def look_again() -> None:
        used_s = 0.0
        while True:
            time.sleep(max(LOOK_S, used_s / CPU_SHARE_MAX))
            began_s = time.thread_time()
            clear_left_folders()
            used_s = time.thread_time() - began_s

    clear_left_folders()
    lasting_thread("left folders", look_again).start()


def clear_left_folders() -> None:
    """Ends the programs that their workers have left, and deletes the folders.

    A folder whose programs may still run stays for the next call, because only its journals lead to them."""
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
                    if not lock_file.exists():  # or each look would log it again
                        _log.info("another process has left %r: killed its daemons, if any", folder.name)
