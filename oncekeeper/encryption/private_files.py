"""Checks that a file with a secret is private."""

from __future__ import annotations

import os
import stat

from oncekeeper.host.systems import IS_POSIX


def exposure(file: os.stat_result) -> str:
    """Returns what is wrong with the file's mode, or "" if only its owner may read it.

    A file of root may also be readable for its group, unless that is root's own. Kubernetes mounts secrets in
    this way, because a process that is not root could not read them otherwise. PostgreSQL has the same rule for
    its keys. On Windows the mode does not tell who may read a file, so nothing is checked.
    """
    if not IS_POSIX:
        return ""
    mode = stat.S_IMODE(file.st_mode)
    of_root = file.st_uid == 0 and (os.geteuid() != 0 or file.st_gid != 0)
    return f"mode {mode:04o} lets others read it" if mode & (0o037 if of_root else 0o077) else ""
