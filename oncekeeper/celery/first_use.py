"""Makes the data directory that a broker URL names, for the first program that needs it."""

from __future__ import annotations

import logging
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from celery import current_app

from oncekeeper import Client, ClusterUnreachable, NoCluster

_START_S = 60

_log = logging.getLogger("oncekeeper.celery")


def connect(url: str, *, is_worker: bool = False) -> Client:
    """Raises NoCluster.

    A URL without a path means the current folder. A sender that runs in another folder than the application's must
    not make a cluster there, because no worker would ever read it."""
    try:
        return Client(url)
    except NoCluster as error:
        if (directory := error.missing) is None:
            raise
        is_named = directory.parent != Path.cwd() or str(directory) in url
        if not (is_worker or is_named or _has_application(Path.cwd())):
            raise
    _make_cluster(directory)
    return Client(url)


@contextmanager
def nodes_running(client: Client) -> Iterator[None]:
    """On one machine the nodes stop with the last worker. This runs them for a while without one, if it can."""
    if client.cluster.directory is None or _is_ready(client):
        yield
        return
    command = [_python(), "-P", "-m", "oncekeeper.node.companion.local_nodes", str(client.cluster.directory)]
    keeper, until_s = subprocess.Popen(command, stdin=subprocess.PIPE), time.monotonic() + _START_S
    try:
        while keeper.poll() is None and time.monotonic() < until_s and not _is_ready(client):
            time.sleep(0.1)
        yield
    finally:
        keeper.communicate(b".")


def _is_ready(client: Client) -> bool:
    try:
        return bool(client.request("GET", "/v1/health?ready=1")["ok"])
    except ClusterUnreachable:
        return False


def _make_cluster(directory: Path) -> None:
    # In a process of its own, because it imports much that a web server should not keep.
    command = [_python(), "-P", "-m", "oncekeeper.node.cluster.first_use", str(directory)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if not (directory / "cluster.json").exists():
        raise NoCluster(f"no cluster can be made in {directory}: {done.stderr.strip()}")
    _log.warning(
        "made a new cluster in %s. It holds the waiting tasks: keep it, as you keep a database", directory
    )


def _has_application(folder: Path) -> bool:
    modules = {type(task).__module__.partition(".")[0] for task in current_app.tasks.values()} - {"celery"}
    files = (getattr(sys.modules.get(name), "__file__", None) for name in modules)
    paths = (Path(file).resolve() for file in files if file)
    return (folder / "manage.py").exists() or any(
        path.parents[path.stem == "__init__"] == folder for path in paths
    )


def _python() -> str:
    """In uWSGI, ``sys.executable`` is the server."""
    return (
        sys.executable if "python" in Path(sys.executable).name else str(Path(sys.prefix, "bin", "python3"))
    )
