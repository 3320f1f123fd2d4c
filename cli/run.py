"""The command ``oncekeeper run``."""

from __future__ import annotations

import os
import signal
import sys
from importlib.util import find_spec
from typing import Annotated, NoReturn

from typer import Argument, Option

from oncekeeper.cli.options import AppDirOption, seconds, size
from oncekeeper.cli.output import BadUsage, CliError
from oncekeeper.connection.cluster_names import CLUSTER_VARIABLE, cluster_in_environment
from oncekeeper.host.libraries import require
from oncekeeper.log.postgresql.provider_urls import is_database
from oncekeeper.text.lists import items_in

DRAIN_S_MAX = 3600


def run(
    target: Annotated[str, Argument(metavar="MODULE[:APP]", help="The application whose handlers it runs.")],
    queues: Annotated[str, Option(help="The queues to serve, separated by commas; by default all.")] = "",
    threads: Annotated[
        int | None, Option(min=1, max=512, help="How many I/O tasks run at once, at most; by default 128.")
    ] = None,
    cpu_workers: Annotated[
        int | None, Option(min=0, max=512, help="Processes for CPU handlers; by default 1.")
    ] = None,
    isolated_workers: Annotated[
        int | None,
        Option(min=1, max=512, help="Processes for handlers with isolate=True; by default up to 8."),
    ] = None,
    async_tasks: Annotated[
        int | None, Option(min=1, max=4096, help="How many coroutines run at once, at most; by default 1024.")
    ] = None,
    memory_bytes: Annotated[
        int | None,
        Option(parser=size, metavar="SIZE", help="The memory of one process; by default 1GiB, 0: unlimited."),
    ] = None,
    drain: Annotated[
        float | None,
        Option(parser=seconds, help="How long running tasks may finish after SIGTERM; by default 9.5s."),
    ] = None,
    health: Annotated[
        str | None, Option(metavar="[HOST:]PORT", help="Answer probes at GET /v1/health on this port.")
    ] = None,
    program: Annotated[
        str, Option(help="Runs the tasks instead of Python's workers, as with a node's setting worker.")
    ] = "",
    app_dir: AppDirOption = None,
    json: Annotated[bool, Option("--json", help="Log lines of JSON, as a node does.")] = False,
) -> NoReturn:
    """Run tasks with nothing but PostgreSQL, in any number of containers.

    ONCEKEEPER_CLUSTER is the URL of the database. A container needs no disk, no name and no link to the others.
    SIGTERM lets running tasks finish.
    """
    from oncekeeper.cli.preparing import app_named, as_named

    database_url()
    app, app_dir = app_named(target, app_dir)
    if not app:
        raise BadUsage("the application is empty: give MODULE:APP, as in shop.tasks:app")
    if queues.strip() and not items_in(queues):
        raise BadUsage(f"queues={queues} names no queue")
    if drain is not None and not 0 <= drain <= DRAIN_S_MAX:
        raise BadUsage(f"drain={drain:g}s must be from 0 to 1h")
    if health == "":
        raise BadUsage("health is empty: give a port, as in --health 8080")
    settings = {
        "app": app,
        "app_dir": as_named(app_dir) if app_dir else None,
        "queues": queues or None,
        "io_threads": threads,
        "cpu_workers": cpu_workers,
        "isolated_workers": isolated_workers,
        "async_tasks_max": async_tasks,
        "memory_bytes_max": memory_bytes,
        "drain_ms_max": None if drain is None else round(drain * 1000),
        "worker": program or None,
    }
    command = [sys.executable, "-P", "-m", "oncekeeper.node.diskless", *["--json"] * json]
    if health is not None:
        command.append(f"--health={health if ':' in health else f'0.0.0.0:{health}'}")
    command += [f"{name}={value}" for name, value in settings.items() if value is not None]
    # The kernel drops a signal to process 1 if it has no handler, as after an exec. A blocked signal waits.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGINT})
    os.execv(sys.executable, command)


def database_url() -> str:
    """Returns ONCEKEEPER_CLUSTER. Raises CliError unless it names a database, and the driver is installed."""
    if not is_database(url := cluster_in_environment()):
        raise BadUsage(
            f"{CLUSTER_VARIABLE} must be the URL of a PostgreSQL database, as in "
            f"postgresql://USER:PASSWORD@HOST/DATABASE, but it is {'something else' if url else 'not set'}. "
            "For a cluster of nodes with disks, use `oncekeeper cluster up` or `oncekeeper worker`"
        )
    if find_spec("psycopg") is None:
        raise CliError("a cluster in PostgreSQL needs Oncekeeper with its extra 'postgres'")
    require("psycopg", by="a cluster in PostgreSQL")
    return url
