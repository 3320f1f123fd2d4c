"""`cluster up|down|restart|upgrade|start|recover|restored` and `config show`."""

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path
from typing import Annotated

from typer import Argument, Option, Typer

from oncekeeper.cli.access import environment
from oncekeeper.cli.api import directory_of, named_or_above
from oncekeeper.cli.console import link_or_address
from oncekeeper.cli.foreground import Foreground
from oncekeeper.cli.machines import files, init, invite, log_settings
from oncekeeper.cli.options import (
    AppDirOption,
    AppOption,
    ConsoleOption,
    CoordinateOnlyOption,
    DirOption,
    HistoryOption,
    JsonOption,
    KafkaPropertiesOption,
    KeysOption,
    LogOption,
    PartitionsOption,
    seconds,
)
from oncekeeper.cli.output import DONE, FAILED, BadUsage, CliError, note, print_json, print_table, tell
from oncekeeper.cli.preparing import app_named, prepare, refuse_app_of_coordinator
from oncekeeper.cli.starting import (
    POLL_S,
    bring_down,
    has_started,
    held_locks,
    output_tail,
    own_status,
    print_up,
    report_running,
    restart_groups,
    start_detached,
    stop_timeout_s,
)
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.config import SETTINGS, load_config, load_with_origins, parse_flags
from oncekeeper.node.cluster.config import show as shown
from oncekeeper.node.cluster.directory import ClusterDirectory, open_cluster, refuse_taken_ports
from oncekeeper.node.cluster.incarnation import Incarnations
from oncekeeper.node.cluster.locks import Locked, is_held, lock_holder
from oncekeeper.node.cluster.restored import RestoreNote, note_of
from oncekeeper.node.cluster.supervisor import FOR_WORKERS_LOCK, start_node

SILENT_S = 10.0
"""After so long, `cluster start` says what it waits for."""

cluster_app = Typer(no_args_is_help=True)
cluster_app.command("init")(init)
cluster_app.command("invite")(invite)
cluster_app.command("files")(files)
cluster_app.command("env")(environment)
config_app = Typer(no_args_is_help=True)
RanUntilOption = Annotated[
    str,
    Option(
        metavar="TIME",
        help="When the lost cluster ran last, such as 2027-01-31T09:00:00Z. Tasks that were submitted later are "
        "not in doubt. A log in PostgreSQL knows it by itself, unless the server was restarted since.",
    ),
]
ReadyOption = Annotated[float, Option(parser=seconds, help="How long a node may take to become ready.")]
HostOption = Annotated[
    str, Option(metavar="ADDRESS", help="This machine's address, if the node had another one.")
]


@cluster_app.command("up")
def up(
    target: Annotated[str | None, Argument(metavar="[MODULE:APP]", help="The same as --app.")] = None,
    nodes: Annotated[int | None, Option(help="How many nodes; by default 3 in a new directory.")] = None,
    app: AppOption = None,
    app_dir: AppDirOption = None,
    coordinate_only: CoordinateOnlyOption = False,
    log: LogOption = None,
    partitions: PartitionsOption = None,
    kafka_properties: KafkaPropertiesOption = None,
    kafka_replication: Annotated[
        int | None, Option(help="Copies of each partition; by default as many as brokers, three at most.")
    ] = None,
    kafka_acks: Annotated[str | None, Option(help="What a send waits for: all (default), or 1.")] = None,
    history: HistoryOption = None,
    keys: KeysOption = None,
    dir: DirOption = None,
    detach: Annotated[bool, Option("--detach", help="Run in the background, and return once ready.")] = False,
    restart: Annotated[bool, Option(help="Restart nodes that die.")] = True,
    tls: Annotated[bool, Option(help="For a new directory: TLS between nodes and for the API.")] = True,
    console: ConsoleOption = None,
    timeout: ReadyOption = 300.0,
    json: JsonOption = False,
) -> int:
    """Start this machine's nodes, and create the cluster if there is none."""
    if console is None:
        console = sys.stdout.isatty() and not json
    if target and app and target != app:
        raise BadUsage(f"{target} and --app {app} name two applications")
    refuse_app_of_coordinator(target or app, coordinate_only)
    if named := target or app:
        app, app_dir = app_named(named, app_dir)
    directory = directory_of(dir if app or coordinate_only else named_or_above(dir))
    # Check this before anything is changed, because a running cluster must not get another application.
    lock = directory / "supervisor.lock"
    if is_held(lock):
        cluster = open_cluster(directory)
        down = [node for node in cluster.staying if not is_held(cluster.node_lock(node))]
        starts = "".join(f"{node} is down: oncekeeper cluster start {node}. " for node in down)
        raise Locked(
            f"the cluster in {directory} is up already (its supervisor is process {lock_holder(lock)}). "
            f"{starts}To load new code: oncekeeper cluster restart"
        )
    copies = {"kafka_replication": kafka_replication, "kafka_acks": kafka_acks}
    given = log_settings(log, partitions, kafka_properties, **copies)
    cluster = prepare(
        directory,
        nodes=nodes,
        app=app,
        app_dir=app_dir,
        coordinate_only=coordinate_only,
        log=given,
        history=history,
        keys=keys,
        tls=tls,
    )
    for name in cluster.here:
        if not is_held(cluster.node_lock(name)):
            refuse_taken_ports(cluster, name)
    if not detach:
        return asyncio.run(Foreground(cluster, restart, console, json).run(timeout))
    if cluster.has_other_machines:
        start_detached(cluster, restart=restart, console=console, timeout_s=timeout, is_enough=has_started)
        report_running(cluster, json)
    else:
        rows = start_detached(cluster, restart=restart, console=console, timeout_s=timeout)
        print_up(cluster, rows, json)
    if console and not json:
        print(f"console  {link_or_address(cluster.dir, sys.stdout)}")
    return DONE


@cluster_app.command("down")
def down(
    dir: DirOption = None,
    timeout: Annotated[
        float | None,
        Option(
            parser=seconds,
            help="Kill nodes that still run after this time; by default drain_ms_max + 30 s.",
        ),
    ] = None,
    json: JsonOption = False,
) -> int:
    """Let running tasks finish, and stop the nodes. Waiting tasks stay in the log."""
    cluster = open_cluster(directory_of(named_or_above(dir)))
    if timeout is None:
        timeout = stop_timeout_s(cluster)
    if not held_locks(cluster):
        told = {"dir": str(cluster.dir), "stopped": [], "killed": []}
        tell(told, json, f"nothing is running in {cluster.dir}")
        return DONE
    if not json:
        note(f"draining {', '.join(sorted(held_locks(cluster).keys() - {'supervisor'}))} …")
    if is_held(cluster.dir / FOR_WORKERS_LOCK):
        note("Celery's workers run this cluster, and start it again. It stops with the last of them")
    stopped, killed = bring_down(cluster, timeout)
    told = {"dir": str(cluster.dir), "stopped": stopped, "killed": killed}
    tell(told, json, f"stopped {', '.join(stopped) or 'the supervisor'}")
    if killed:
        note(f"did not drain within {timeout:g} s and were killed: {', '.join(killed)}")
    return FAILED if killed else DONE


@cluster_app.command("restart")
def restart(
    rolling: Annotated[
        bool, Option("--rolling/--at-once", help="One node after the other, so that tasks run meanwhile.")
    ] = True,
    dir: DirOption = None,
    timeout: ReadyOption = 120.0,
    json: JsonOption = False,
) -> None:
    """Restart this machine's nodes, for new code or settings."""
    from oncekeeper.cli.upgrading import replace_former_supervisor  # slow to import

    cluster = open_cluster(directory_of(named_or_above(dir)))
    replace_former_supervisor(cluster, timeout, ignore if json else say)
    groups = [(node,) for node in cluster.here] if rolling else [cluster.here]
    restart_groups(cluster, groups, timeout, ignore if json else say)
    if json:
        print_json({"dir": str(cluster.dir), "restarted": list(cluster.here)})
    elif any(load_config(cluster.config_path(node)).coordinate_only for node in cluster.here):
        note("these nodes run no application: for new code, start new remote workers, and stop the old ones")


@cluster_app.command("upgrade")
def upgrade(
    finish: Annotated[
        bool, Option("--finish", help="Confirm the upgrade. After that, you cannot roll back.")
    ] = False,
    dir: DirOption = None,
    timeout: ReadyOption = 120.0,
    json: JsonOption = False,
) -> None:
    """Restart this machine's nodes with the installed release, one after the other, while tasks run."""
    from oncekeeper.cli.upgrading import upgrade_nodes  # slow to import

    done = upgrade_nodes(
        open_cluster(directory_of(named_or_above(dir))), timeout, finish=finish, say=ignore if json else say
    )
    if json:
        print_json(done)


def say(text: str) -> None:
    print(text, flush=True)


def ignore(text: str) -> None: ...


@cluster_app.command("recover")
def recover(
    backup: Annotated[
        Path | None,
        Option(
            "--from", metavar="BACKUP", help="Recover from this backup, and not from this machine's node."
        ),
    ] = None,
    host: HostOption = "",
    ran_until: RanUntilOption = "",
    dir: DirOption = None,
    timeout: ReadyOption = 3600.0,
    json: JsonOption = False,
) -> None:
    """Restart the cluster with only this machine's nodes, after most nodes or their disks were lost."""
    from oncekeeper.cli.recovering import recover_cluster  # slow to import

    recover_cluster(directory_of(dir), backup, host, ran_until, timeout, json)


@cluster_app.command("restored")
def restored(
    nothing_ran: Annotated[
        bool, Option("--nothing-ran", help="The cluster has not run since the copy was made.")
    ] = False,
    dir: DirOption = None,
    json: JsonOption = False,
) -> None:
    """Tell the nodes that their directory was restored from a snapshot, or was only moved."""
    from oncekeeper.node.cluster.containers import ContainerDirectory, open_here
    from oncekeeper.node.pools.evidence import end_former_workers, forget, incarnations

    cluster = open_here(directory_of(dir))
    if running := sorted(held_locks(cluster)):
        raise CliError(f"{', '.join(running)} must not run meanwhile: oncekeeper cluster down")
    homes = (cluster.dir, *map(cluster.node_dir, cluster.here))
    restore_note = (
        note_of(cluster.config) if isinstance(cluster, ContainerDirectory) else RestoreNote(cluster.dir)
    )
    if nothing_ran:
        for home in homes:
            if (home / "incarnation").exists():
                Incarnations(home).accept()
        restore_note.remove()
        said = "nodes take this directory for the original"
    else:
        for home in homes:
            end_former_workers(home / "work")
            # Delete the work journals. They may be older than the last run of the nodes. They would then say
            # "never started" about tasks that did start.
            for incarnation in incarnations(home / "work"):
                forget(home / "work", incarnation)
        restore_note.write(wall_ms())
        said = "at the next start ids jump ahead, and tasks that wait here are in doubt: they may have run"
    tell({"dir": str(cluster.dir), "nothing_ran": nothing_ran}, json, said)


@cluster_app.command("start")
def start(
    node: Annotated[str, Argument(help="The node, as in `oncekeeper nodes`.")],
    dir: DirOption = None,
    timeout: ReadyOption = 300.0,
    json: JsonOption = False,
) -> None:
    """Start one node that is down."""
    cluster = open_cluster(directory_of(named_or_above(dir)))
    refuse_elsewhere(cluster, node)
    process = start_node(cluster, node)
    deadline = time.monotonic() + timeout
    said = "it does not answer"
    tell_at = time.monotonic() + SILENT_S
    while time.monotonic() < deadline:
        if process.poll() is not None:
            raise CliError(f"{node} ended with {process.returncode}. It said:\n{output_tail(cluster, node)}")
        if answer := own_status(cluster, node):
            if answer.get("takes_work"):
                tell(answer, json, f"{node} takes work (process {answer.get('pid')})")
                return
            said = "it does not take work yet (is there a quorum?)"
        if not json and time.monotonic() > tell_at:
            tell_at = deadline
            note(f"{node} was started, but {said}; waiting. See {cluster.node_dir(node) / 'node.log'}")
        time.sleep(POLL_S)
    raise CliError(f"{node} (process {process.pid}) was started, but after {timeout:g} s {said}")


def refuse_elsewhere(cluster: ClusterDirectory, node: str) -> None:
    if node not in cluster.peers:
        raise BadUsage(f"node={node} is not one of {', '.join(cluster.peers)}")
    if node in cluster.lost:
        raise CliError(
            f"{cluster.node_dir(node)} is gone, so {node} cannot start: oncekeeper node replace {node}"
        )
    if node not in cluster.here:
        host = cluster.peers[node].http.host
        raise BadUsage(f"node={node} runs on another machine ({host}): run this command there")


@config_app.command("show")
def show(
    config: Annotated[Path | None, Option(help="A node's TOML file.")] = None,
    node: Annotated[str, Option(help="A node of the data directory; by default this machine's first.")] = "",
    dir: DirOption = None,
    set: Annotated[list[str] | None, Option(metavar="KEY=VALUE", help="Overrides the file.")] = None,
    json: JsonOption = False,
) -> None:
    """Check a node's settings, and show each value and where it came from."""
    if config is None:
        cluster = open_cluster(directory_of(named_or_above(dir)))
        node = node or next(iter(cluster.here or cluster.peers))
        refuse_elsewhere(cluster, node)
        config = cluster.config_path(node)
    loaded = load_with_origins(config, parse_flags(set or []))
    values = shown(loaded.config)
    if json:
        print_json({"config": values, "origins": dict(loaded.origins)})
        return
    # Show numbers without thousands separators, so that they can be copied into the file.
    rows = [(key, _plain(value), loaded.origins[key], SETTINGS[key].doc) for key, value in values.items()]
    print_table(("setting", "value", "from", "meaning"), rows)


def _plain(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return ", ".join(value) if isinstance(value, dict) else str(value)
