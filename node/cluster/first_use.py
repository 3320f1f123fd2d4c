"""``python -m oncekeeper.node.cluster.first_use DIRECTORY`` makes a cluster of one node for Celery's workers,
unless the directory has a cluster. Any number of programs may run it at once, and it may be killed at any moment.

The directory may be a mounted volume, so it cannot be replaced as a whole. The cluster is made in a folder inside
of it, and moved up when it is complete.
"""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import msgspec

from oncekeeper.errors import LogUnusable
from oncekeeper.host.systems import wait_for_lock
from oncekeeper.log.plugins import open_place
from oncekeeper.node.cluster.config import ConfigError, load_config
from oncekeeper.node.cluster.directory import ClusterDirectory, create, exists
from oncekeeper.node.cluster.files import ClusterError
from oncekeeper.raft.storage.files import OS_FILES

DRAFT = ".draft"
WHOLE = ".whole"
SETTINGS = {"coordinate_only": True, "partitions": 1}
"""With one partition, the calls of a task start in the order in which they were sent."""


def open_log(cluster: ClusterDirectory) -> None:
    """Makes the task log, or checks the one that is there,
    so that the user sees errors at once and not in a node's log."""
    place = load_config(cluster.config_path(cluster.here[0])).log_place
    open_place(msgspec.structs.replace(place, index_dir=None), create=True).close()


def make(directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    wait_for_lock(os.open(directory, os.O_RDONLY))
    if exists(directory):
        return
    draft = directory / DRAFT
    whole = directory / WHOLE
    if not exists(whole):
        shutil.rmtree(draft, ignore_errors=True)
        if {each.name for each in directory.iterdir()} - {"lost+found"}:
            raise ClusterError("it is not empty and holds no cluster.json; name a new or empty directory")
        directory.chmod(0o700)
        open_log(create(draft, nodes=1, app="", app_dir=directory, log_settings=SETTINGS))
        draft.rename(whole)
    move_up(directory)


def move_up(directory: Path) -> None:
    """Moves the files of a complete cluster out of the folder WHOLE. May be repeated after a crash."""
    whole = directory / WHOLE
    for each in sorted(whole.iterdir(), key=lambda each: each.name == "cluster.json"):
        each.rename(directory / each.name)
        OS_FILES.sync_directory(str(directory))
    whole.rmdir()


if __name__ == "__main__":
    try:
        make(Path(sys.argv[1]))
    except (ClusterError, ConfigError, LogUnusable, OSError) as error:
        sys.exit(str(error))
