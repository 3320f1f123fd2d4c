"""`certs init|add|renew|install|show`: the authority and the certificates of a cluster."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Annotated

from typer import Argument, Option, Typer

from oncekeeper.cli.api import directory_of
from oncekeeper.cli.deploy import accept, deployer
from oncekeeper.cli.options import DirOption, JsonOption
from oncekeeper.cli.output import BadUsage, CliError, note, print_json, print_table, tell
from oncekeeper.node.cluster import renewal
from oncekeeper.node.cluster.certs import (
    DAYS_UNWATCHED,
    CertInfo,
    cluster_of,
    describe,
    hosts_of,
    issue,
    make_all,
)
from oncekeeper.node.cluster.directory import CERTS, ClusterDirectory, change_shared, exists, open_cluster
from oncekeeper.node.cluster.files import CertFiles
from oncekeeper.node.cluster.locks import is_held
from oncekeeper.node.cluster.renewal import Step
from oncekeeper.node.cluster.supervisor import refuse_other_user
from oncekeeper.text.lists import items_in

certs_app = Typer(no_args_is_help=True)

HostsOption = Annotated[
    str,
    Option(
        "--hosts",
        help="The nodes' addresses or DNS names, for clients: HOST,… for all, NODE=HOST,… for one.",
    ),
]
DaysOption = Annotated[int, Option("--days", help="Days until the node's certificate expires.")]
WARN_DAYS = 30
RESTART_S = 120.0


@certs_app.command("init")
def init(
    dir: DirOption = None,
    nodes: Annotated[str, Option(help="n1,n2,…; those of the directory by default.")] = "",
    hosts: HostsOption = "",
    days: DaysOption = 825,
    cluster_id: Annotated[
        str, Option(help="For a directory without cluster.json; by default a random one.")
    ] = "",
    json: JsonOption = False,
) -> None:
    """Create a CA, and a key and certificate for each node. An existing cluster changes to TLS."""
    directory, cluster, files = _open(dir)
    named = items_in(nodes) or (list(cluster.peers) if cluster else [])
    if not named:
        raise BadUsage(f"nodes is missing: {directory} holds no cluster, so say --nodes n1,n2,…")
    if cluster is not None:
        if cluster_id not in ("", cluster.cluster_id):
            raise BadUsage(f"cluster-id={cluster_id} must be {cluster.cluster_id}, as in cluster.json")
        if missing := [name for name in cluster.peers if name not in named]:
            raise BadUsage(f"nodes={nodes} leaves out {', '.join(missing)}: every node needs one")
        _refuse_running(cluster)
    identity = cluster.cluster_id if cluster else cluster_id or secrets.token_hex(16)
    if len(identity) != 32 or not set(identity) <= set("0123456789abcdef"):
        raise BadUsage(f"cluster-id={identity} must be 32 hexadecimal digits")
    wanted = _hosts(hosts, named, cluster)
    if cluster is not None and not cluster.tls and files.authority_key.exists():
        # An earlier call was interrupted after it had made the authority. Continue with the nodes.
        for name in named:
            issue(files, identity, name, wanted[name], days=days, replace=True)
    else:
        make_all(files, identity, wanted, days=days)
    if cluster is not None and not (cluster.tls and cluster.http_tls):
        change_shared(directory, {"tls": True, "http_tls": True})
    if json:
        print_json({"dir": str(files.dir), "cluster_id": identity, "certificates": describe(files)})
        return
    print_table(COLUMNS, map(_cells, describe(files)))
    if cluster is not None:
        print(f"\nthe cluster in {directory} speaks TLS from its next start on")
    else:
        print(
            f"\neach node takes ca.pem, NODE.pem and NODE.key of {files.dir} to its certs_dir, with the settings\n"
            f'cluster_id = "{identity}", tls = true, http_tls = true. ca.key stays off the nodes.'
        )


@certs_app.command("add")
def add(
    node: Annotated[str, Argument(help="The node that the certificate is for.")],
    dir: DirOption = None,
    hosts: HostsOption = "",
    days: DaysOption = 825,
    replace: Annotated[
        bool, Option("--replace", help="Replace the node's existing key and certificate.")
    ] = False,
    json: JsonOption = False,
) -> None:
    """Create a key and a certificate for one node. It uses them from its next start on."""
    _, cluster, files = _open(dir)
    cluster_id = cluster.cluster_id if cluster else cluster_of(files)
    if cluster_id is None:
        raise CliError(f"{files.dir}: no certificate there tells of which cluster it is; see `certs init`")
    wanted = _hosts(hosts, [node], cluster)[node] + ([] if hosts else hosts_of(files, node))
    issue(files, cluster_id, node, wanted, days=days, replace=replace)
    made = next(info for info in describe(files) if info.file == files.certificate(node).name)
    text = f"{files.certificate(node)}: good until {made.expires:%FT%TZ}; {node} takes it at its next start"
    tell(made, json, text)


RestartOption = Annotated[
    bool, Option(help="Restart this machine's nodes, one after the other, if they run.")
]
NEXT_STEP = {Step.TRUST: Step.USE, Step.USE: Step.ONLY}


@certs_app.command("renew")
def renew(
    authority: Annotated[
        Step,
        Option(
            help="To replace the CA, run the steps `trust`, `use` and `only` in turn, or `now` while "
            "all nodes are down."
        ),
    ] = Step.KEEP,
    dir: DirOption = None,
    hosts: HostsOption = "",
    days: DaysOption = DAYS_UNWATCHED,
    restart: RestartOption = True,
    force: Annotated[
        bool, Option("--force", help="Continue even if a node may have missed the previous step.")
    ] = False,
    json: JsonOption = False,
) -> None:
    """Create new keys and certificates for all nodes. Run it on the machine that has ca.key."""
    cluster = open_cluster(directory_of(dir))
    if not (cluster.tls or cluster.http_tls):
        raise CliError(f"{cluster.dir} has no certificates. To make them: oncekeeper certs init")
    refuse_other_user(cluster)
    renewal.check_order(cluster, authority)
    if authority is Step.NOW and (running := cluster.running()):
        raise CliError(
            f"{', '.join(running)} would be cut off. First, on each machine: oncekeeper cluster down"
        )
    if authority in (Step.USE, Step.ONLY) and not force and (late := renewal.lagging(cluster)):
        said = "; ".join(f"{node}: {why}" for node, why in late.items())
        raise CliError(
            f"nothing was changed, because this step could cut nodes off ({said}). Finish the last step on each "
            "machine. If you know that all nodes have its files: --force"
        )
    parcels = renewal.renew(cluster, authority, _hosts(hosts, list(cluster.peers), cluster), days)
    for node, path in parcels.items():
        note(
            f"copy {path} to {cluster.peers[node].http.host}, and run there: oncekeeper certs install {path.name}"
        )
    restarted = _take_effect(cluster, restart)
    text = f"{', '.join(cluster.peers)} have new certificates"
    if authority in (Step.TRUST, Step.NOW):
        text += f". Give all clients the new {CertFiles(cluster.certs_dir).authority}"
    if authority in NEXT_STEP:
        text += f". When all nodes run with them: oncekeeper certs renew --authority {NEXT_STEP[authority]}"
    tell({"files": {node: str(path) for node, path in parcels.items()}, "restarted": restarted}, json, text)


@certs_app.command("install")
def install(
    file: Annotated[Path, Argument(help="What `certs renew` has written for this machine's node.")],
    dir: DirOption = None,
    restart: RestartOption = True,
    json: JsonOption = False,
) -> None:
    """Give this machine's node the key and certificate that were made on another machine."""
    cluster = open_cluster(directory_of(dir))
    node = renewal.install(cluster, file)
    told = {"node": node, "restarted": _take_effect(cluster, restart)}
    tell(
        told, json, f"{node} has its new certificate. Delete all copies of {node}.certs, which holds its key"
    )


def _take_effect(cluster: ClusterDirectory, restart: bool) -> list[str]:
    """Restarts this machine's nodes, if that is wanted and a supervisor runs. Returns their names."""
    from oncekeeper.cli.starting import restart_groups  # slow to import

    if not restart or not is_held(cluster.supervisor_lock):
        note("nodes use the new files from their next start on")
        return []
    try:
        restart_groups(cluster, [(node,) for node in cluster.here], RESTART_S, note)
    except CliError as error:
        raise CliError(
            f"the new files are in place, but the restart failed: {error}\nWhen that is fixed: oncekeeper cluster "
            "restart. If the old certificates have expired: oncekeeper cluster down, and start the nodes again"
        ) from error
    return list(cluster.here)


@certs_app.command("show")
def show(dir: DirOption = None, json: JsonOption = False) -> None:
    """List the certificates, with their nodes, host names and expiry dates."""
    _, _, files = _open(dir)
    found = describe(files)
    if json:
        print_json({"dir": str(files.dir), "certificates": found})
        return
    print_table(COLUMNS, map(_cells, found))
    for info in found:
        if not info.trusted:
            note(f"{info.file}: no authority in ca.pem signed it; nobody will accept it")
        elif info.days_left < WARN_DAYS:
            note(f"{info.file}: {'has ended' if info.days_left < 0 else 'ends soon'}: oncekeeper certs renew")


COLUMNS = ("file", "names", "from", "until", "days left#", "key")


def _cells(info: CertInfo) -> tuple[object, ...]:
    names = ", ".join(info.names) or info.subject
    return (info.file, names, f"{info.valid_from:%F}", f"{info.expires:%F}", info.days_left, info.key)


def _open(dir: str | None) -> tuple[Path, ClusterDirectory | None, CertFiles]:
    directory = directory_of(dir)
    cluster = open_cluster(directory) if exists(directory) else None
    return directory, cluster, CertFiles(cluster.certs_dir if cluster else directory / CERTS)


def _hosts(text: str, nodes: list[str], cluster: ClusterDirectory | None) -> dict[str, list[str]]:
    """Returns the hosts of each node: those given for it or for all nodes,
    and those in the cluster's configuration."""
    found: dict[str, list[str]] = {name: [] for name in nodes}
    for item in items_in(text):
        node, equals, host = item.rpartition("=")
        if equals and node not in found:
            raise BadUsage(f"hosts={item}: {node} is none of {', '.join(nodes)}")
        for name in [node] if equals else nodes:
            found[name].append(host)
    for name, hosts in found.items():
        if cluster is not None and name in cluster.peers:
            peer = cluster.peers[name]
            hosts += [address.host for address in (peer.http, peer.raft)]
    return found


def _refuse_running(cluster: ClusterDirectory) -> None:
    if running := cluster.running():
        raise CliError(
            f"{', '.join(running)} of {cluster.dir} are running: a node that starts with TLS and one that runs "
            "without cannot speak to each other; run `oncekeeper cluster down` first"
        )


certs_app.command("deployer")(deployer)
certs_app.command("accept")(accept)
