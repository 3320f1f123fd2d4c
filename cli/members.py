"""The steps of `node add`, `node replace` and `node remove`."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from oncekeeper.cli.api import Api, Unanswered
from oncekeeper.cli.output import CliError
from oncekeeper.node.cluster.addresses import check_hosts
from oncekeeper.node.cluster.certs import DAYS_UNWATCHED, issue
from oncekeeper.node.cluster.directory import (
    ClusterDirectory,
    address_on_machine,
    addresses_on_loopback,
    keep_members,
    make_home,
    open_cluster,
)
from oncekeeper.node.cluster.files import CertFiles
from oncekeeper.node.cluster.locks import hold_lock
from oncekeeper.node.cluster.roster import peers_of
from oncekeeper.raft.members import Members
from oncekeeper.text.text_files import read_text, toml_of

POLL_S: Final = 0.1
CHANGE_S_MAX: Final = 15.0
"""How long the nodes may take to agree on a new list (node/operations/change_members.py)."""
FILE_S_MAX: Final = 10.0
"""How long the nodes may take to learn the new list."""
REFUSED: Final = range(400, 500)
"""The HTTP statuses that say that nothing was changed."""
OF_ONE_NODE: Final = frozenset(
    (
        "format",
        "node_id",
        "cluster_dir",
        "data_dir",
        "peers",
        "raft",
        "http",
        "wake",
        "crash_at",
        "record_history",
    )
)
"""Settings in a node's file that another node must not share."""


def new_address(known: Mapping[str, Any], host: str | None) -> tuple[str, dict[str, object]]:
    """Returns a name that was never used, and where that node listens. ``known``: the answer of /v1/members.

    If a node at this host was added and has not caught up yet, an earlier command was interrupted. Then the
    function returns that node."""
    used = {*known["removed"], *(row["node"] for row in known["members"])}
    number = next(number for number in range(len(used) + 1, 2 * len(used) + 2) if f"n{number}" not in used)
    if host is None:
        (address,) = addresses_on_loopback(1)
        return f"n{number}", address
    address = address_on_machine(check_hosts([host])[0], number)
    for row in known["members"]:
        if row["raft"] == address["raft"] and not has_caught_up(row) and not row["leaves"]:
            return row["node"], address
    return f"n{number}", address


def has_caught_up(row: Mapping[str, Any]) -> bool:
    """Whether this member has copied the ledger. An answer may lack the field ``observes``."""
    return bool(row["votes"] or row.get("observes"))


def follow_list(api: Api, cluster: ClusterDirectory) -> ClusterDirectory:
    """Writes the newest list of members into this machine's ``cluster.json``. A node usually does that, but this
    machine's node may be down."""
    newest = api.get("/v1/members/list")
    members = msgspec.convert(newest["members"], Members)
    keep_members(cluster.dir, newest["index"], peers_of(members))
    return open_cluster(cluster.dir)


def make_files(cluster: ClusterDirectory, node: str) -> None:
    """Makes certificate and directory of a new node on this machine. It gets the settings of the first one here."""
    settings = toml_of(read_text(cluster.config_path(cluster.here[0])))
    if cluster.tls or cluster.http_tls:
        # An earlier attempt may have made a certificate, and then failed to add the node.
        issue(CertFiles(cluster.certs_dir), cluster.cluster_id, node, (), days=DAYS_UNWATCHED, replace=True)
    given = {name: value for name, value in settings.items() if name not in OF_ONE_NODE}
    make_home(cluster.dir, node, given, is_new=False)


def announce(
    api: Api,
    cluster: ClusterDirectory,
    node: str,
    address: Mapping[str, object],
    replaces: str,
    votes: bool = True,
) -> ClusterDirectory:
    """Adds the node to the cluster's list. Returns when this machine's ``cluster.json`` names it."""
    asked = {"node": node, **address, "replaces": replaces} | ({} if votes else {"votes": False})
    api.post("/v1/members", asked, more_s=CHANGE_S_MAX)
    deadline = time.monotonic() + FILE_S_MAX
    while node not in (cluster := follow_list(api, cluster)).peers:
        if time.monotonic() > deadline:
            raise CliError(
                f"{node} was added, but the nodes have not told its address yet; repeat the command"
            )
        time.sleep(POLL_S)
    return cluster


def add_to_list(
    api: Api, cluster: ClusterDirectory, host: str | None, replaces: str, votes: bool = True
) -> tuple[ClusterDirectory, str]:
    """Adds a node to the cluster's list, and makes its files if it runs on this machine. Returns its name.

    Raises Locked if another command does this now. Both would choose the same name, and the one that is refused
    would delete the other one's files."""
    with hold_lock(cluster.dir / "adding.lock", "a command that adds a node"):
        name, address = new_address(api.get("/v1/members"), host)
        if host is None:
            make_files(cluster, name)
        try:
            return announce(api, cluster, name, address, replaces, votes), name
        except CliError as error:
            # After other errors the node may have been added nevertheless, and then it needs its files.
            if host is None and error.details.get("status") in REFUSED:
                shutil.rmtree(cluster.node_dir(name), ignore_errors=True)
            raise


def wait_for(
    api: Api, timeout_s: float, what: str, is_done: Callable[[Mapping[str, Any]], bool]
) -> dict[str, Any]:
    """Waits for a change of the members, and returns them. ``is_done`` gets their rows by name."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        try:
            members: dict[str, Any] = api.get("/v1/members")
            if is_done({row["node"]: row for row in members["members"]}):
                return members
        except Unanswered:
            pass  # the node that we asked may be the one that leaves
        time.sleep(POLL_S)
    raise CliError(f"{what} after {timeout_s:g} s, but it goes on: see oncekeeper nodes")
