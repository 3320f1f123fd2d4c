"""The command ``oncekeeper worker``."""

from __future__ import annotations

import os
import sys
from typing import Annotated

from typer import Argument, Option

from oncekeeper.cli.options import AppDirOption, seconds, size
from oncekeeper.cli.output import BadUsage
from oncekeeper.connection.cluster_names import cluster_in_environment
from oncekeeper.errors import NoCluster
from oncekeeper.log.postgresql.provider_urls import is_database
from oncekeeper.text.lists import items_in


def worker(
    target: Annotated[str, Argument(metavar="MODULE:APP", help="The application whose handlers it runs.")],
    queues: Annotated[
        str,
        Option(help="The queues to serve, separated by commas; by default all that its token allows."),
    ] = "",
    threads: Annotated[int, Option(min=1, max=512, help="How many I/O tasks run at once, at most.")] = 16,
    cpu_workers: Annotated[
        int | None, Option(min=0, max=512, help="Processes for CPU handlers; by default one for each core.")
    ] = None,
    isolated_workers: Annotated[
        int, Option(min=1, max=512, help="Processes for handlers with isolate=True, at most.")
    ] = 8,
    async_tasks: Annotated[
        int, Option(min=1, max=4096, help="How many coroutines run at once, at most.")
    ] = 64,
    memory_bytes: Annotated[
        int, Option(parser=size, metavar="SIZE", help="The memory of one process, such as 2GB; 0: unlimited.")
    ] = 1 << 30,
    drain: Annotated[
        float, Option(parser=seconds, help="How long running tasks may finish after SIGTERM.")
    ] = 3600.0,
    replace_app: Annotated[
        bool, Option("--replace-app", help="Accept that the cluster has run an application of another name.")
    ] = False,
    program: Annotated[
        str, Option(help="Runs the tasks instead of Python's workers, as with a node's setting worker.")
    ] = "",
    app_dir: AppDirOption = None,
    json: Annotated[bool, Option("--json", help="Log lines of JSON, as a node does.")] = False,
) -> int:
    """Run tasks for a cluster, without being one of its nodes.

    It finds the nodes by ONCEKEEPER_CLUSTER, ONCEKEEPER_TOKEN and ONCEKEEPER_CA, which `oncekeeper cluster env
    --role worker` prints. SIGTERM lets running tasks finish; a second Ctrl-C kills them. If ONCEKEEPER_CLUSTER
    is the URL of a database, it does `oncekeeper run` with these options.
    """
    if is_database(cluster_in_environment()):
        from oncekeeper.cli.run import run

        sizes = threads, cpu_workers, isolated_workers, async_tasks, memory_bytes
        run(target, queues, *sizes, drain, program=program, app_dir=app_dir, json=json)

    from importlib.metadata import version

    import msgspec

    from oncekeeper.cli.preparing import app_named, as_named
    from oncekeeper.node.agent.options import WorkerOptions
    from oncekeeper.node.cluster.config import check_app, check_worker_bytes
    from oncekeeper.node.cluster.cores import usable_cores

    app, app_dir = app_named(target, app_dir)
    check_app(app)
    check_worker_bytes("memory-bytes", memory_bytes)
    names = tuple(sorted(set(items_in(queues))))
    if queues.strip() and not names:
        raise BadUsage(f"queues={queues} names no queue")
    options = WorkerOptions(
        app=app,
        app_dir=str(as_named(app_dir)),
        release=version("oncekeeper"),
        queues=names,
        threads=threads,
        cpu_workers=min(512, usable_cores()) if cpu_workers is None else cpu_workers,
        isolated_workers=isolated_workers,
        async_tasks=async_tasks,
        memory_bytes=memory_bytes,
        program=program,
        drain_s=drain,
        replaces_app=replace_app,
        logs_json=json,
    )
    command = [sys.executable, "-P", "-m", "oncekeeper.node.agent", msgspec.json.encode(options).decode()]
    os.execve(sys.executable, command, os.environ | _by_addresses())


def _by_addresses() -> dict[str, str]:
    """Returns the variables by which the worker and its handlers reach the nodes. On the cluster's own machine they
    are made from the data directory, so that the worker is the same there as anywhere."""
    from oncekeeper.connection import discovery as d

    if not (cluster_in_environment() or os.path.lexists(d.DIRECTORY_DEFAULT) or d.directory_above()):
        raise NoCluster(
            f"{d.CLUSTER_VARIABLE} is not set. A worker needs it, {d.TOKEN_VARIABLE} and {d.CA_VARIABLE}; "
            "`oncekeeper cluster env --role worker` prints them on a node's machine"
        )
    cluster = d.find_cluster()
    token = cluster.token if cluster.directory is None else d.role_token(cluster.token, d.WORKER)
    # Handlers run in the application's directory, where a relative path would mean another file.
    ca = cluster.ca if cluster.ca.startswith(d.CA_INLINE) or not cluster.ca else os.path.abspath(cluster.ca)
    return {d.CLUSTER_VARIABLE: ",".join(cluster.urls), d.TOKEN_VARIABLE: token, d.CA_VARIABLE: ca}
