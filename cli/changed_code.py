"""Tells people that the application's files have changed since the nodes loaded them.

The commands that start nodes import the application first, and write down which files that took.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from oncekeeper.cli.api import Api
from oncekeeper.cli.output import CliError, note
from oncekeeper.connection.discovery import DEV_LOCK
from oncekeeper.text.cutting import listed

LOADED = "loaded-files"
"""In the data directory: a path in each line. The file's own time is when they were loaded."""


def keep_loaded(directory: Path, files: Sequence[str]) -> None:
    with suppress(OSError):  # a full disk must not prevent a start
        (directory / LOADED).unlink(missing_ok=True)  # another user may own it
        (directory / LOADED).write_bytes(b"\n".join(map(os.fsencode, files)))


def changed_files(directory: Path) -> list[str]:
    changed = []
    with suppress(OSError):
        loaded_ns = (directory / LOADED).stat().st_mtime_ns
        for path in map(os.fsdecode, (directory / LOADED).read_bytes().splitlines()):
            with suppress(OSError):
                if os.stat(path).st_mtime_ns > loaded_ns:
                    changed.append(os.path.basename(path))
    return changed


def changed_code(api: Api) -> str:
    """Returns a warning if this machine's nodes were started with older code; "" if they were not."""
    if api.directory is None or not (names := changed_files(api.directory)):
        return ""
    from oncekeeper.node.cluster.locks import is_held  # not at the top: most commands do not get here

    with suppress(CliError):
        # `dev` loads the change by itself, and deployed code does not come from these files.
        if not is_held(api.directory / DEV_LOCK) and not api.get("/v1/node").get("code"):
            return (
                f"{listed(names, 3)} changed after the nodes started, so they may run the old code. To load the "
                "new code: oncekeeper cluster restart"
            )
    return ""


def note_changed_code(api: Api) -> None:
    if warning := changed_code(api):
        note(warning)
