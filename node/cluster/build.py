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
    for folder, folders, files in os.walk(package, followlinks=True):
        folders[:] = sorted(set(folders) - NOT_OURS)
        for file in (Path(folder, name) for name in sorted(files) if name.endswith(".py")):
            # Skip broken links, which some editors use as lock files.
            if file.is_file() and not (source := file.read_bytes()).startswith(FORWARDS):
                digest.update(b"%s %d\n%s" % (bytes(file.relative_to(package)), len(source), source))
    return digest.hexdigest()[:12]
