"""`backup create|verify|restore`: copies of a cluster that runs."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

from typer import Argument, Typer

from oncekeeper.cli.api import connect_directory, directory_of
from oncekeeper.cli.clusters import HostOption, RanUntilOption
from oncekeeper.cli.options import DirOption, JsonOption
from oncekeeper.cli.output import UNREACHABLE, CliError, tell
from oncekeeper.log.plugins import plugin_of
from oncekeeper.message.envelope import parse_time, time_text
from oncekeeper.node.cluster import backup as backups
from oncekeeper.node.cluster.config import load_config
from oncekeeper.node.cluster.containers import open_here
from oncekeeper.node.cluster.directory import ClusterDirectory, refuse_nodeless

backup_app = Typer(no_args_is_help=True)
BackupArgument = Annotated[Path, Argument(metavar="BACKUP", help="The directory of the backup.")]


@backup_app.command("create")
def create(backup: BackupArgument, dir: DirOption = None, json: JsonOption = False) -> None:
    """Copy the cluster of this machine into a new directory, while it runs."""
    cluster = open_here(directory_of(dir))
    refuse_nodeless(cluster)
    log = load_config(cluster.config_path(cluster.here[0])).log
    elsewhere = "" if plugin_of(log).is_of_one_machine else log
    made = backups.create(cluster, backup.absolute(), lambda: _caught_up(cluster), elsewhere)
    _tell("created", made, backup, json)


@backup_app.command("verify")
def verify(backup: BackupArgument, json: JsonOption = False) -> None:
    """Check that a backup is complete and undamaged."""
    _tell("verified", backups.verify(backup), backup, json)


@backup_app.command("restore")
def restore(
    backup: BackupArgument,
    dir: DirOption = None,
    ran_until: RanUntilOption = "",
    json: JsonOption = False,
    host: HostOption = "",
) -> None:
    """Create a data directory from a backup. Then start it with `cluster up`."""
    directory = directory_of(dir)
    ran_until_ms = parse_time(ran_until, "ran_until") if ran_until else 0
    made = backups.restore(backup, directory, ran_until_ms, host)
    _tell("restored", made, directory, json)
    if not json:
        print(backups.ABOUT_RUNS)
    if made.others and not json:
        print(
            f"The cluster begins with the nodes of this machine alone. {', '.join(made.others)} must never run "
            "again. After `oncekeeper cluster up`, add other machines by `oncekeeper node add ADDRESS`"
        )


def _caught_up(cluster: ClusterDirectory) -> str:
    """Returns a node of this machine whose ledger is up to date. Raises CliError if there is none."""
    api = connect_directory(cluster.dir)
    for node in cluster.here:
        api.keep_only([cluster.peers[node].http])
        with suppress(CliError):
            if api.get("/v1/status")["fresh"]:
                return node
    raise CliError(
        "no node of this machine works with a majority, so nothing was backed up. If the cluster is stopped, copy "
        f"{cluster.dir} as a whole",
        UNREACHABLE,
    )


def _tell(done: str, made: backups.Backup, place: Path, as_json: bool) -> None:
    told = {"dir": str(place), "cluster_id": made.cluster_id, "made_ms": made.made_ms, "bytes": made.size}
    text = f"{done} {place}: {len(made.files)} files, {made.size:,} bytes, as of {time_text(made.made_ms)}"
    if made.log:
        told["log"] = made.log
        text += f". The tasks are not in it, but in {made.log}"
    tell(told, as_json, text)
