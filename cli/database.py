"""``oncekeeper database``: commands for a cluster that has nothing but PostgreSQL."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from typer import Option

from oncekeeper.cli.database_apps import apps
from oncekeeper.cli.options import AppDirOption, AppOption, CoordinateOnlyOption, JsonOption
from oncekeeper.cli.output import DONE, BadUsage, CliError, tell
from oncekeeper.cli.run import database_url
from oncekeeper.connection.cluster_names import CLUSTER_VARIABLE, DIRECTORY_DEFAULT

if TYPE_CHECKING:
    from oncekeeper.log.postgresql.connection import Connection

database_app = typer.Typer(no_args_is_help=True)
database_app.command("apps")(apps)


@database_app.command("migrate")
def migrate(
    partitions: Annotated[
        int | None,
        Option(min=1, max=4096, help="Of a new cluster: so many containers read tasks; by default 12."),
    ] = None,
    json: JsonOption = False,
) -> int:
    """Create or update the tables in the database that ONCEKEEPER_CLUSTER names.

    It is optional, because each container does the same when it starts.
    """
    url = database_url()
    from oncekeeper.diskless.schema import open_cluster
    from oncekeeper.log.postgresql.address import parse_url
    from oncekeeper.node.diskless.config import check_partitions, given_settings, own_config

    settings = given_settings({"partitions": partitions} if partitions else {})
    config = own_config(settings, Path.cwd())
    identity = open_cluster(url, create=True, partitions=config.partitions)
    if "partitions" in settings:
        check_partitions(config.partitions, identity)
    tell(
        {"cluster_id": identity.cluster_id, "partitions": identity.partitions},
        json,
        f"the tables in {parse_url(identity.log.url)} are up to date, with {identity.partitions} partitions",
    )
    return DONE


@database_app.command("move")
def move(
    app: AppOption = None,
    app_dir: AppDirOption = None,
    coordinate_only: CoordinateOnlyOption = False,
    nodes: Annotated[
        int | None, Option(min=1, help="How many nodes this machine gets; by default 3.")
    ] = None,
    host: Annotated[
        str | None,
        Option(help="This machine's address. It gets one node, and `node add` adds other machines."),
    ] = None,
    dir: Annotated[Path, Option(help="The nodes' new data directory.")] = Path(DIRECTORY_DEFAULT),
    json: JsonOption = False,
) -> int:
    """Move from containers to Raft nodes, with all tasks, keys, schedules, pauses and doubts.

    Stop the containers first: they cannot use this database again. Tasks and history stay in it. If the command is
    interrupted, repeat it.
    """
    url = database_url()
    from oncekeeper.cli import preparing
    from oncekeeper.diskless.schema import open_cluster
    from oncekeeper.node.cluster.directory import ClusterDirectory, create
    from oncekeeper.node.cluster.free_ports import is_this_machine
    from oncekeeper.node.diskless.move import connections_for, move_to_nodes

    preparing.refuse_app_of_coordinator(app, coordinate_only)
    if not app and not coordinate_only:
        raise BadUsage("app is missing: say --app MODULE:APP, or --coordinate-only")
    if host and nodes:
        raise BadUsage("--host contradicts --nodes: a machine with an address gets one node")
    if host and not is_this_machine(host):
        raise BadUsage(f"host={host} must be an address of this machine")
    named, app_dir = preparing.app_named(app or "", app_dir)
    from_dir = preparing.as_named(app_dir)
    identity = open_cluster(url, create=False)
    own: dict[str, object] = {"coordinate_only": coordinate_only}
    if identity.log.encryption_keys:
        own["encryption_keys"] = preparing.check_keys(identity.log.encryption_keys)

    def create_files(draft: Path, shared: Mapping[str, object]) -> ClusterDirectory:
        preparing.check_application(named, from_dir)
        count, hosts = (0, [host]) if host else (nodes or 3, [])
        settings = {**shared, **own}
        return create(draft, nodes=count, hosts=hosts, app=named, app_dir=from_dir, log_settings=settings)

    cluster = move_to_nodes(identity, dir.absolute(), create_files)
    tell(
        {"dir": str(cluster.dir), "nodes": list(cluster.peers)},
        json,
        f"The cluster has moved to {', '.join(cluster.peers)}. Start it:\n\n"
        f"export {CLUSTER_VARIABLE}={shlex.quote(str(cluster.dir))}\noncekeeper cluster up\n\n"
        f"Allow {connections_for(len(cluster.peers))} connections for the nodes, besides those of your handlers "
        "and programs.\n"
        "Programs that have the database's URL can still submit. For states and results, they need what "
        "`oncekeeper cluster env --role submit` prints.",
    )
    return DONE


@database_app.command("recover")
def recover(json: JsonOption = False) -> int:
    """Say that the database went back to an earlier time. Waiting tasks may have run, so they are put in doubt.

    Containers notice most restores by themselves. If a snapshot of the disk was put back, run it before they
    start, and before programs submit.
    """
    _say("RECOVER")
    tell({"recovers": True}, json, "the next container that starts recovers the cluster; running ones stop")
    return DONE


@database_app.command("accept")
def accept(json: JsonOption = False) -> int:
    """Say that this copy of the database is complete: no container has run since it was made.

    Run it after a planned move or upgrade, before containers start. Otherwise they put waiting tasks in doubt.
    """
    if _say("ACCEPT"):
        raise CliError("it is too late: a recovery has begun, and a container will finish it")
    tell({"recovers": False}, json, "containers will go on with this database as it is")
    return DONE


@database_app.command("acknowledge")
def acknowledge(json: JsonOption = False) -> int:
    """Say that you have dealt with the commits that a restore has lost, so that `attention` no longer reports them.

    It changes no task.
    """
    from oncekeeper.node.diskless.lost_times import forget_lost_times
    from oncekeeper.raft.stored.postgresql import read_standing

    with _connected() as (_, connection):
        forgotten = forget_lost_times(connection, read_standing(connection))
    if forgotten is None:
        raise CliError("it is too early: a container must recover the cluster first")
    lines = [f"Acknowledged: {lost.title()}" for lost in forgotten]
    tell({"acknowledged": len(forgotten)}, json, "\n".join(lines) or "no lost commits are reported")
    return DONE


@database_app.command("make-staging")
def make_staging(
    force: Annotated[
        bool, Option("--force", help="Also if it may be production, or has been used since it was copied.")
    ] = False,
    json: JsonOption = False,
) -> int:
    """Turn a copy of production's database into a new cluster, which runs none of production's work.

    It deletes all tasks, workflow runs, rows of the outbox, keys and history, and pauses all schedules. Run it
    before containers or programs use the copy.
    """
    url = database_url()
    from oncekeeper.node.diskless.staging import make_staging

    made = make_staging(url, is_forced=force)
    lines = [
        f"{made.database} is now a new cluster without tasks. Paused schedules: {len(made.schedules)}.",
        f"Deleted rows of the outbox: {made.outbox_rows}. If your outbox is in another database, empty its copy.",
    ]
    if made.shares_database:
        lines[1] = "The original is in this database, too. So the outbox stays, and staging must not use it."
    tell(made._asdict(), json, "\n".join(lines))
    return DONE


def _say(act: str) -> bool:
    """Appends a person's word to the ledger's list. Returns whether the cluster waits for a recovery."""
    from oncekeeper.log.postgresql.origin import leave_origin
    from oncekeeper.raft.stored.postgresql import append_act, read_standing
    from oncekeeper.raft.stored.rows import Act

    with _connected() as (version, connection):
        if Act[act] is Act.RECOVER and version > 1:
            leave_origin(connection, read_standing(connection).origin)  # later tasks cannot have run
        append_act(connection, Act[act])
        return read_standing(connection).restored_ms > 0


@contextmanager
def _connected() -> Iterator[tuple[int, Connection]]:
    """Yields the version of the cluster's tables, and a connection to them."""
    url = database_url()
    import psycopg

    from oncekeeper.diskless.schema import open_cluster
    from oncekeeper.log.postgresql.address import parse_url
    from oncekeeper.log.postgresql.connection import Connection
    from oncekeeper.raft.stored.rows import ListUnusable

    identity = open_cluster(url, create=False)
    address = parse_url(identity.log.url)
    try:
        with closing(Connection(address)) as connection:
            yield identity.version, connection
    except (psycopg.Error, ListUnusable) as error:
        raise CliError(f"{address}: {error}") from error
