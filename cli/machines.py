"""`cluster init|invite|files` and `node`: clusters over several machines, and nodes that come and go."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final

from typer import Argument, Context, Option, Typer

from oncekeeper.cli.api import connect, connect_nodes, directory_of
from oncekeeper.cli.options import (
    AppDirOption,
    AppOption,
    ClusterOption,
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
from oncekeeper.cli.output import DONE, BadUsage, CliError, note, print_json, tell
from oncekeeper.cli.preparing import (
    app_named,
    as_named,
    check_application,
    check_keys,
    prepare,
    refuse_app_of_coordinator,
)
from oncekeeper.cli.starting import has_started, print_up, report_running, start_detached
from oncekeeper.node.__main__ import run
from oncekeeper.node.cluster.addresses import Address
from oncekeeper.node.cluster.config import load_config, read_shared
from oncekeeper.node.cluster.directory import ClusterDirectory, exists, open_cluster
from oncekeeper.node.cluster.files import CertFiles
from oncekeeper.node.cluster.free_ports import is_answered, is_this_machine
from oncekeeper.node.cluster.locks import is_held
from oncekeeper.node.cluster.supervisor import refuse_other_user, start_node
from oncekeeper.text.words import counted

node_app = Typer()

VOTE_S_MAX: Final = 60.0

PortOption = Annotated[int, Option("--port", min=1, max=65535, help="The port at which other machines join.")]
WaitOption = Annotated[
    float,
    Option("--wait", parser=seconds, help="How long machines may take to join. Then their tokens expire."),
]
HostArgument = Annotated[
    str | None,
    Argument(help="Its address, as the other machines reach it. By default it runs on this machine."),
]
StartOption = Annotated[bool, Option(help="Start this machine's node in the background.")]


def init(
    hosts: Annotated[
        list[str], Argument(help="The address of each machine, as the others reach it. This one comes first.")
    ],
    app: AppOption = None,
    app_dir: AppDirOption = None,
    coordinate_only: CoordinateOnlyOption = False,
    log: LogOption = None,
    partitions: PartitionsOption = None,
    kafka_properties: KafkaPropertiesOption = None,
    history: HistoryOption = None,
    keys: KeysOption = None,
    dir: DirOption = None,
    port: PortOption = 8443,
    wait: WaitOption = 3600.0,
    start: StartOption = True,
    json: JsonOption = False,
) -> None:
    """Create a cluster over several machines, and wait until they have joined."""
    from oncekeeper.node.cluster.joining import never_joined

    refuse_app_of_coordinator(app, coordinate_only)
    directory = directory_of(dir)
    if exists(directory):
        raise BadUsage(
            f"{directory}: holds a cluster already. More machines join it after: oncekeeper cluster invite"
        )
    _refuse_hosts(hosts, log or "embedded")
    if not is_this_machine(hosts[0]):
        raise BadUsage(f"hosts: {hosts[0]} must be an address of this machine, because it comes first")
    given = log_settings(log, partitions, kafka_properties)
    cluster = prepare(
        directory,
        hosts=hosts,
        app=app,
        app_dir=app_dir,
        coordinate_only=coordinate_only,
        log=given,
        history=history,
        keys=keys,
    )
    if start:
        start_detached(cluster, is_enough=has_started)
    if others := never_joined(cluster):
        _invite(cluster, others, port, wait, json)
    if start and not (json and others):  # with --json, the tokens are the one document
        report_running(cluster, json)


def invite(
    nodes: Annotated[
        list[str] | None, Argument(help="By default those that have not joined yet.", show_default=False)
    ] = None,
    dir: DirOption = None,
    port: PortOption = 8443,
    wait: WaitOption = 3600.0,
    json: JsonOption = False,
) -> None:
    """Create new tokens, for machines that join late or replace one that lost its disk."""
    from oncekeeper.node.cluster.joining import never_joined

    cluster = open_cluster(directory_of(dir))
    _refuse_left(cluster)
    _refuse_keyless(cluster)
    # Only the inviting machine records which nodes have joined. So also leave out the nodes that answer.
    chosen = nodes or [node for node in never_joined(cluster) if not is_answered(cluster.peers[node].http)]
    for node in chosen:
        if node not in cluster.peers:
            raise BadUsage(f"node={node} is not one of {', '.join(cluster.peers)}")
        if node in cluster.here:
            raise BadUsage(f"node={node} has its files on this machine")
        if is_answered(address := cluster.peers[node].http):
            raise CliError(
                f"node={node} runs at {address}. If another machine shall take its place, first stop it there "
                f"(oncekeeper cluster down), or run `oncekeeper node replace {node} ADDRESS` here"
            )
    if not chosen:
        raise BadUsage("every node has joined; to give one a new machine, name it")
    _invite(cluster, chosen, port, wait, json)


def files(
    hosts: Annotated[
        list[str],
        Argument(help="The address of each container. The part before the first dot is the node's name."),
    ],
    app: AppOption = None,
    coordinate_only: CoordinateOnlyOption = False,
    log: LogOption = None,
    partitions: PartitionsOption = None,
    kafka_properties: KafkaPropertiesOption = None,
    keys: KeysOption = None,
    service: Annotated[
        list[str] | None,
        Option(
            help="A name that leads to any node, for remote workers. May be repeated. "
            "Also writes worker.env and metrics.env.",
            metavar="HOST",
            show_default=False,
        ),
    ] = None,
    dir: DirOption = None,
    json: JsonOption = False,
) -> None:
    """Write the files of a cluster whose nodes run in containers; start nothing."""
    from oncekeeper.node.cluster.containers import write_files

    refuse_app_of_coordinator(app, coordinate_only)
    if not app and not coordinate_only:
        raise BadUsage("app is missing: say --app MODULE:APP, or --coordinate-only")
    _refuse_hosts(hosts, log or "embedded")
    given = log_settings(log, partitions, kafka_properties, encryption_keys=keys and check_keys(keys))
    if coordinate_only:
        given = {**given, "coordinate_only": True}
    cluster = write_files(directory_of(dir), hosts, app_named(app or "", None)[0], given, service or ())
    text = f"{cluster.dir} has the files of {', '.join(cluster.peers)}. Keep ca.key out of the containers."
    tell({"dir": str(cluster.dir), "nodes": list(cluster.peers)}, json, text)


def _refuse_hosts(hosts: list[str], log: str) -> None:
    """Raises CliError if the machines cannot form a cluster."""
    if len(set(hosts)) < len(hosts):
        raise BadUsage("hosts: each machine must be named once")
    if len(hosts) > 1:
        _refuse_embedded(log)


def _refuse_left(cluster: ClusterDirectory) -> None:
    """Raises CliError if this machine has no node any more. An invitation needs the certificate of such a node."""
    if not cluster.staying:
        raise CliError(
            f"{cluster.dir}: no node of this machine is left in the cluster. Copy certs/ca.key to a machine "
            "that has a node, and run this command there"
        )


def _refuse_keyless(cluster: ClusterDirectory) -> None:
    """Raises CliError if this machine cannot sign the certificate of another node."""
    if (cluster.tls or cluster.http_tls) and not CertFiles(cluster.certs_dir).authority_key.exists():
        raise CliError(
            f"{cluster.certs_dir}: has no ca.key, which signs the new node's certificate: run this command on the "
            "machine where the cluster was made, or put your copy of that file there"
        )


def log_settings(
    log: str | None, partitions: int | None, kafka_properties: Path | None, **more: object
) -> dict[str, object]:
    """Returns the settings of the task log that were given."""
    file = None if kafka_properties is None else str(kafka_properties.absolute())
    settings = {"log": log, "partitions": partitions, "kafka_properties": file, **more}
    return {name: value for name, value in settings.items() if value is not None}


def _refuse_embedded(log: str) -> None:
    if log == "embedded":
        raise BadUsage(
            "log=embedded is a file on one machine; several need a log that all of them reach: --log "
            "postgresql://USER@HOST/DATABASE or kafka://HOST:PORT/PREFIX"
        )


def _invite(cluster: ClusterDirectory, nodes: Sequence[str], port: int, wait_s: float, as_json: bool) -> None:
    """Prints the tokens of the nodes, and returns when all of them have joined. Raises CliError if one does not."""
    from oncekeeper.node.cluster.joining import Invitations

    address = Address(cluster.peers[cluster.here[0]].http.host, port)

    async def serve() -> list[str]:
        invitations = Invitations(cluster, nodes, lambda node, host: note(f"{node} has joined from {host}"))
        if as_json:
            tokens = {node: str(token) for node, token in invitations.tokens.items()}
            print_json({"url": f"https://{address}", "tokens": tokens, "dir": str(cluster.dir)})
        else:
            print("Run this on the other machines, in the directory of the application:\n")
            for node, token in invitations.tokens.items():
                host = cluster.peers[node].http.host
                print(
                    f"# {node}, {host}\noncekeeper node join https://{address} --token {token}\n", flush=True
                )
        note(f"waiting for {', '.join(nodes)} …")
        await invitations.serve(address, wait_s)
        return invitations.missing

    if missing := asyncio.run(serve()):
        raise CliError(
            f"{', '.join(missing)} did not join within {wait_s:g} s; new tokens: oncekeeper cluster invite"
        )


@node_app.callback(invoke_without_command=True)
def node(
    context: Context,
    config: Annotated[Path | None, Option(help="Run the node of this TOML file, in the foreground.")] = None,
    set: Annotated[list[str] | None, Option(metavar="KEY=VALUE", help="Overrides the file.")] = None,
    json: JsonOption = False,
) -> int:
    """Join a cluster with this machine, or run one node in the foreground, as a service manager does it."""
    if context.invoked_subcommand is not None:
        return DONE
    if config is None:
        raise BadUsage("config is missing: name the node's TOML file by --config")
    return run(config, set or [])


@node_app.command("add")
def add(
    host: HostArgument = None,
    observer: Annotated[bool, Option("--observer", help="It does the same work, but never votes.")] = False,
    dir: DirOption = None,
    port: PortOption = 8443,
    wait: WaitOption = 3600.0,
    json: JsonOption = False,
) -> None:
    """Add a node to a running cluster. It votes when it has copied the ledger."""
    _add(directory_of(dir), host, "", port, wait, json, votes=not observer)


@node_app.command("replace")
def replace(
    node: Annotated[str, Argument(help="The node to replace, as in `oncekeeper nodes`. It may be dead.")],
    host: HostArgument = None,
    dir: DirOption = None,
    port: PortOption = 8443,
    wait: WaitOption = 3600.0,
    json: JsonOption = False,
) -> None:
    """Add a node, and remove another one as soon as the new one has copied the ledger."""
    _add(directory_of(dir), host, node, port, wait, json)


@node_app.command("vote")
def vote(
    node: Annotated[str, Argument(help="The node, as in `oncekeeper nodes`.")],
    observe: Annotated[bool, Option("--no", help="Make it an observer instead.")] = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Turn an observer into a voter, or back. The node keeps working."""
    from oncekeeper.cli.members import CHANGE_S_MAX, wait_for

    api = connect_nodes(cluster)
    api.post("/v1/members/vote", {"node": node, "votes": not observe}, more_s=CHANGE_S_MAX)
    does = "observes" if observe else "votes"
    members = wait_for(
        api, VOTE_S_MAX, f"{node} has not changed", lambda rows: node in rows and rows[node][does]
    )
    tell(members, json, f"{node} {does}")


@node_app.command("remove")
def remove(
    node: Annotated[str, Argument(help="The node, as in `oncekeeper nodes`. It may be dead.")],
    cluster: ClusterOption = None,
    timeout: Annotated[float, Option(parser=seconds, help="How long to wait for its running tasks.")] = 120.0,
    json: JsonOption = False,
) -> None:
    """Remove a node for good. It first finishes its running tasks."""
    from oncekeeper.cli.members import CHANGE_S_MAX, wait_for

    api = connect_nodes(cluster)
    api.post("/v1/members/remove", {"node": node}, more_s=CHANGE_S_MAX)
    members = wait_for(api, timeout, f"{node} has not left", lambda rows: node not in rows)
    text = f"{node} was removed; its name is never used again, and its directory may be deleted"
    tell(members, json, text)


@node_app.command("lost")
def lost(
    name: Annotated[str, Argument(help="The node or remote worker, as `oncekeeper attention` names it.")],
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Declare an unreachable node or remote worker dead.

    Its tasks are in doubt at once, instead of after their grace. If it still runs them, they may take effect twice.
    """
    answer = connect(cluster).post("/v1/nodes/lost", {"name": name})
    tell(
        answer,
        json,
        f"{counted(answer['tasks'], 'task is', 'tasks are')} in doubt now: oncekeeper in-doubt list",
    )


def _add(
    directory: Path,
    host: str | None,
    replaces: str,
    port: int,
    wait_s: float,
    as_json: bool,
    *,
    votes: bool = True,
) -> None:
    from oncekeeper.cli.members import add_to_list, follow_list, has_caught_up, wait_for
    from oncekeeper.node.cluster.joining import never_joined

    refuse_other_user(open_cluster(directory))
    api = connect(directory)
    cluster = follow_list(api, open_cluster(directory))
    _refuse_left(cluster)
    if host is None and cluster.has_other_machines:
        raise BadUsage("host is missing: name the address of the new machine, as the others reach it")
    settings = load_config(cluster.config_path(cluster.here[0]))
    if host is not None:
        _refuse_embedded(settings.log)
    _refuse_keyless(cluster)
    cluster, name = add_to_list(api, cluster, host, replaces, votes)
    if host is None:
        if not is_held(cluster.supervisor_lock):  # a supervisor starts the node by itself
            start_node(cluster, name)
    elif name in never_joined(cluster):
        _invite(cluster, [name], port, wait_s, as_json)
    else:
        note(f"{name} has joined before; if it has lost its files: oncekeeper cluster invite {name}")
    members = wait_for(
        connect(directory),  # with the new node, which may soon be the only one
        wait_s,
        f"{name} has not copied the ledger",
        lambda rows: name in rows and has_caught_up(rows[name]) and replaces not in rows,
    )
    rows = {row["node"]: row for row in members["members"]}
    removed = f", and {replaces} was removed" if replaces else ""
    does = "votes" if rows[name]["votes"] else "observes"
    tell({"node": name, **members}, as_json, f"{name} {does}{removed}")


@node_app.command("join")
def join(
    url: Annotated[str, Argument(help="https://HOST:PORT, as `cluster init` or `invite` printed it.")],
    token: Annotated[str, Option(help="The one-time token that was printed with the URL.")],
    app_dir: AppDirOption = None,
    dir: DirOption = None,
    start: StartOption = True,
    json: JsonOption = False,
) -> None:
    """Make this machine a node of a cluster. It receives its certificate, the secret and the settings."""
    from oncekeeper.node.cluster import joining

    directory = directory_of(dir)
    cluster = joining.join(directory, url, joining.Token.parse(token), as_named(app_dir))
    name = cluster.here[0]
    note(f"this machine is {name} now; its files are in {directory}")
    try:
        check_application(cluster.app, cluster.app_dir)
    except CliError as error:
        if not read_shared(cluster.dir / "cluster.json").get("deploy_keys"):
            raise CliError(
                f"{error}\n{name} was not started. Then: oncekeeper cluster up --app-dir …"
            ) from None
        note(
            f"{cluster.app} is not installed here, so {name} needs code that was deployed (oncekeeper deploy)"
        )
    if not start:
        note("start it with: oncekeeper cluster up")
        if json:
            print_up(cluster, [], as_json=True)
        return
    start_detached(cluster, is_enough=has_started)
    report_running(cluster, json)
