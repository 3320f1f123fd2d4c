"""Lets a test run in both places where handlers run: on the nodes' own workers, and on remote workers."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

import pytest

from oncekeeper.chaos.harness.worker_processes import WorkerProcesses
from oncekeeper.node.cluster.directory import create, open_cluster
from tests.support.cli_shop import oncekeeper
from tests.support.recorder import write_module

PLACES = [pytest.param(False, id="nodes"), pytest.param(True, id="remote", marks=pytest.mark.nightly)]
"""The values of ``is_remote``."""
both_places = pytest.mark.parametrize("is_remote", PLACES)


def place_options(app: str, is_remote: bool) -> tuple[str, ...]:
    """Returns what `cluster up` needs to know of the application."""
    return ("--coordinate-only",) if is_remote else ("--app", app)


def place_settings(app: str, is_remote: bool, log: Mapping[str, object] | None = None) -> dict[str, object]:
    """The same, as arguments of ``create``."""
    if is_remote:
        return {"app": "", "log_settings": {**(log or {}), "coordinate_only": True}}
    return {"app": app, "log_settings": log}


@contextmanager
def remote_workers(
    folder: Path,
    app: str,
    count: int,
    *options: str,
    app_dir: Path | None = None,
    env: Mapping[str, str] = {},
) -> Iterator[WorkerProcesses]:
    """Runs so many workers for the cluster that `cluster up` has started in the folder. They log to workers/."""
    cluster = open_cluster(folder / "oncekeeper-data")
    with WorkerProcesses(cluster, app, app_dir or folder, folder / "workers", env) as workers:
        for number in range(count):
            workers.start(f"w{number + 1}", "--cpu-workers", "1", *options)
        workers.wait_connected()
        yield workers


@contextmanager
def cluster_up(
    folder: Path, app: str, *options: str, workers: int = 0, **settings: object
) -> Iterator[WorkerProcesses]:
    """Runs a new cluster by `cluster up`. If it has remote ``workers``, its nodes have no application.

    With ``settings`` it has one node."""
    is_remote = bool(workers) or not app
    if settings:
        place = place_settings(app, is_remote)
        create(folder / "oncekeeper-data", nodes=1, app_dir=folder, settings=ALONE | settings, **place)
    else:
        options += place_options(app, is_remote)
    with up_and_down(folder, *options), remote_workers(folder, app, workers) as started:
        yield started


@contextmanager
def up_and_down(folder: Path, *options: str) -> Iterator[None]:
    """Runs the cluster of this folder, from `cluster up` to `cluster down`."""
    oncekeeper(folder, "cluster", "up", *options, "--detach")
    try:
        yield
    finally:
        oncekeeper(folder, "cluster", "down", "--timeout", "5")


@contextmanager
def imported_app(folder: Path, name: str, source: str) -> Iterator[ModuleType]:
    """Writes an application into the folder, and imports it. It submits to the cluster of that folder."""
    write_module(folder, name, source)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        patch.setenv("ONCEKEEPER_CLUSTER", str(folder / "oncekeeper-data"))
        try:
            yield importlib.import_module(name)
        finally:
            sys.modules.pop(name, None)


ALONE = {"session_timeout_ms": 20_000}
"""The only node of a cluster has nobody who would take over, so a busy machine need not cost it its session."""
SHORT_GRACES = {"grace_ms": 2_000, "grace_ms_max": 2_000}
"""For tests that wait for the tasks of a node or remote worker that stays dead."""
