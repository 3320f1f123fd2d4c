"""Tells builds of Oncekeeper apart. The version number is not enough, because all commits between two releases
have the same one."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

import oncekeeper

NOT_OURS = frozenset({"__pycache__", "former", "node_modules"})
"""Folders that Python, setup.py and npm make. Without them a checkout and its wheel are the same build."""
FORWARDS = b"# Moved."
"""The first bytes of each module that setup.py adds under a former name."""


def installed_build(package: Path = Path(oncekeeper.__file__).parent) -> str:
    """Returns a digest of the package's Python files as they are on disk now.

    A process that wants to know its own build must call this at its start: pip may replace the files later."""
    digest = hashlib.sha256()
    # Paths are plain strings here: each node does this at its start, and pathlib is slow.
    start = len(os.path.join(package, ""))
    for folder, folders, files in os.walk(package, followlinks=True):
        folders[:] = sorted(set(folders) - NOT_OURS)
        for file in (os.path.join(folder, name) for name in sorted(files) if name.endswith(".py")):
            if not os.path.isfile(file):
                continue  # a broken link, which some editors use as a lock file
            with open(file, "rb", buffering=0) as opened:
                source = opened.read()
            if not source.startswith(FORWARDS):
                digest.update(b"%s %d\n%s" % (os.fsencode(file[start:]), len(source), source))
    return digest.hexdigest()[:12]
