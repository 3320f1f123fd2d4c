"""`cluster recover`: one command after the loss of most nodes or of their disks."""

from __future__ import annotations

import signal
from pathlib import Path

from oncekeeper.cli.output import BadUsage, CliError, note, tell
from oncekeeper.cli.starting import (
    bring_down,
    held_locks,
    own_status,
    print_up,
    start_detached,
    stop_timeout_s,
)
from oncekeeper.message.envelope import parse_time
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster import backup as backups
from oncekeeper.node.cluster import recovery_files
from oncekeeper.node.cluster.containers import ContainerDirectory, open_here
from oncekeeper.node.cluster.directory import ClusterDirectory, exists, open_cluster, refuse_nodeless
from oncekeeper.node.cluster.files import CertFiles, write_atomically
from oncekeeper.node.cluster.free_ports import is_this_machine
from oncekeeper.node.cluster.locks import hold_lock, is_held, signal_holder
from oncekeeper.node.cluster.restored import note_of


def recover_cluster(
    directory: Path, backup: Path | None, host: str, ran_until: str, timeout: float, json: bool
) -> None:
    ran_until_ms = parse_time(ran_until, "ran_until") if ran_until else 0
    if ran_until_ms > wall_ms():
        raise BadUsage(f"ran_until={ran_until} must not be in the future")
    if backup is not None and not exists(directory):
        _refuse_other_address(open_cluster(backup), host)
        backups.restore(backup, directory, ran_until_ms, host)
    elif isinstance(cluster := open_here(directory), ContainerDirectory):
        if host:
            raise BadUsage(f"host={host}: the addresses of containers are those of their cluster.json")
        tell({"dir": str(cluster.config.data_dir)}, json, _in_container(cluster, backup, ran_until_ms))
        return
    elif backup is not None:
        _instead_of(cluster, backup, ran_until_ms, host)
    else:
        _from_here(cluster, ran_until_ms, host)
    cluster = open_cluster(directory)
    print_up(cluster, start_detached(cluster, timeout_s=timeout), json)
    if not json:
        print("`oncekeeper in-doubt list` shows the tasks in doubt")
        print(backups.ABOUT_RUNS)
        if len(cluster.peers) < 3:
            print(_how_to_grow(cluster))


def _from_here(cluster: ClusterDirectory, ran_until_ms: int, host: str) -> None:
    refuse_nodeless(cluster)
    _refuse_other_address(cluster, host)
    recovery_files.check_host(cluster, host)
    recovery_files.refuse_if_running(cluster, (node for node in cluster.peers if node not in cluster.here))
    recovery_files.refuse_if_used(cluster)
    _stop(cluster)
    # With this lock no supervisor can start the nodes meanwhile.
    with hold_lock(cluster.supervisor_lock, "the cluster's supervisor"):
        best = recovery_files.from_survivors(cluster, ran_until_ms, host)
    note(f"recovering from the ledger of {best} …" if best else "recovering from the task log alone …")


def _instead_of(cluster: ClusterDirectory, backup: Path, ran_until_ms: int, host: str) -> None:
    saved = open_cluster(backup)
    if saved.cluster_id != cluster.cluster_id:
        raise CliError(f"{backup}: is of another cluster than {cluster.dir}; name a new directory with --dir")
    _refuse_other_address(saved, host)
    made = backups.check_restore(backup, ran_until_ms, host)
    if not made.log and held_locks(cluster):
        recovery_files.refuse_if_used(cluster)
    _stop(cluster)
    aside = cluster.dir.with_name(f"{cluster.dir.name}.before-{wall_ms()}")
    cluster.dir.rename(aside)
    note(f"{cluster.dir} was moved to {aside}")
    backups.unpack(backup, made, cluster.dir, ran_until_ms, host)


def _stop(cluster: ClusterDirectory) -> None:
    if held_locks(cluster):
        bring_down(cluster, stop_timeout_s(cluster))


def _refuse_other_address(cluster: ClusterDirectory, host: str) -> None:
    if host and not is_this_machine(host):
        raise BadUsage(f"host={host} is no address of this machine")
    for node in () if host else cluster.staying:
        if not is_this_machine(had := cluster.peers[node].http.host):
            raise BadUsage(f"{node} had the address {had}, which is not this machine's: add --host ADDRESS")


def _how_to_grow(cluster: ClusterDirectory) -> str:
    text = "Add nodes until three vote: oncekeeper node add [ADDRESS]"
    key = CertFiles(cluster.certs_dir).authority_key
    if (cluster.tls or cluster.http_tls) and not key.exists():
        text += f". That needs {key}: copy it from a backup, or create a new CA (docs/operate/security.md)"
    return text


def _in_container(cluster: ContainerDirectory, backup: Path | None, ran_until_ms: int) -> str:
    """Prepares the recovery in a container, and returns the text for the user. The list of members is read-only
    there, so all nodes stay members, and Kubernetes starts them."""
    node = cluster.config.node_id
    home = cluster.config.data_dir
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    runs = is_held(cluster.node_lock(node))
    if runs and backup is not None:
        raise CliError(f"{node} runs. A backup is put into the volumes while all nodes are stopped")
    survives = runs and not any(
        "oncekeeper cluster recover" in text for text in own_status(cluster, node).get("notes", ())
    )
    if survives:
        _refuse_unless_last(cluster)
    if backup is not None and backups.verify(backup).cluster_id != cluster.cluster_id:
        raise CliError(f"{backup}: is of another cluster than {cluster.dir}")
    recovery_files.refuse_if_used(cluster)
    note_of(cluster.config).write(ran_until_ms or wall_ms(), is_exact=bool(ran_until_ms))
    if survives:
        write_atomically(home / recovery_files.VOTES_ALONE, "")
        signal_holder(cluster.node_lock(node), signal.SIGTERM)
        return f"{node} ends now. When it is started again, it recovers the cluster from its ledger"
    if backup is None:
        return f"{node} recovers the cluster{'' if runs else ' when it starts'}; then the nodes are ready"
    with hold_lock(cluster.node_lock(node), f"node {node}"):
        recovery_files.put_store(backup / backups.STORE, home)
        (home / "incarnation").unlink(missing_ok=True)  # it may be older than the backup
    return f"{node} has the ledger of the backup. Do the same for all other nodes before you start one"


def _refuse_unless_last(cluster: ContainerDirectory) -> None:
    """Raises CliError unless this node has a ledger, and all others say that they have none. The other nodes stay
    members, so a node that is only unreachable could come back with entries that this node lacks."""
    node = cluster.config.node_id
    last = {name: own_status(cluster, name).get("last_index") for name in cluster.peers}
    if (last.pop(node) or 0) <= 1:
        raise CliError(
            f"{node} does not wait for a recovery, and has no ledger. Run this where the volume is whole"
        )
    for name, index in last.items():
        if index is None or index > 1:
            state = "does not answer" if index is None else "has a ledger"
            raise CliError(
                f"{node} does not wait for a recovery, and {name} {state}. To go on from {node} alone, first "
                "start all other nodes with empty volumes"
            )
