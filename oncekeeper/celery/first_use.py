"""Makes the data directory that a broker URL names, for the first program that needs it."""

from __future__ import annotations

import logging
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from celery import current_app

from oncekeeper import Client, ClusterUnreachable, NoCluster

SCHEME = "oncekeeper://"
_USUAL_FOLDER = "oncekeeper-data"
_START_S = 60
_READY_S = 2.0
_PATH = re.compile(r"(?!/+\d+/?$|.*\.sock$)(\.\.?|~)?/[^?]*")  # but not Redis's database, socket or options
_FORMS = (
    f"Celery's broker_url is {SCHEME}/FULL/PATH or {SCHEME}./PATH for a folder, {SCHEME}HOST:PORT for running "
    f"nodes, or {SCHEME} alone for ONCEKEEPER_CLUSTER or else ./{_USUAL_FOLDER}"
)

_log = logging.getLogger("oncekeeper.celery")


def connect(url: str, *, is_worker: bool = False) -> Client:
    """Raises NoCluster."""
    try:
        return Client(url)
    except NoCluster as error:
        directory = error.missing
        if (
            reason := str(error)
            if directory is None
            else _why_not_to_make(directory, error.written, is_worker)
        ):
            raise NoCluster(f"{reason}. {_FORMS}") from None
    assert directory is not None
    _make_cluster(directory)
    return Client(url)


def _why_not_to_make(directory: Path, name: str, is_worker: bool) -> str:
    """A cluster that is made by mistake accepts tasks which no worker ever reads. Returns "" if it is no
    mistake."""
    if name != _USUAL_FOLDER and not _PATH.fullmatch(name):
        shown = re.split(r"[?#;:@]", name)[0]  # a password may follow
        return f"{shown!r} is no folder with a cluster, and none is made for a name that may mean a server"
    if not (is_worker or name.startswith(("/", "~")) or _has_application(Path.cwd())):
        return f"there is no cluster in {directory}, and none is made, because the application is in another folder"
    return ""


@contextmanager
def nodes_running(client: Client, url: str) -> Iterator[None]:
    """On one machine, and with only PostgreSQL, the nodes stop with the last worker. This runs one for a while
    without a worker, if it can."""
    cluster = client.cluster
    if not (cluster.directory or cluster.database) or _is_ready(client):
        yield
        return
    if cluster.database:
        program = ["oncekeeper.node.companion.private_node", url]
    else:
        program = ["oncekeeper.node.companion.local_nodes", str(cluster.directory)]
    keeper = subprocess.Popen([_python(), "-P", "-m", *program], stdin=subprocess.PIPE)
    until_s = time.monotonic() + _START_S
    try:
        while keeper.poll() is None and time.monotonic() < until_s and not _is_ready(client):
            time.sleep(0.1)
        yield
    finally:
        keeper.communicate(b".")


def _is_ready(client: Client) -> bool:
    try:
        return bool(client.request("GET", "/v1/health?ready=1", timeout_s=_READY_S)["ok"])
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
