"""`cluster upgrade`: nodes change to the installed release one after the other. The cluster can go back to the
former release until a person runs the command with `--finish`."""

from __future__ import annotations

from collections.abc import Callable
from importlib.metadata import version
from typing import Any

from oncekeeper.cli.api import connect_directory
from oncekeeper.cli.output import CliError
from oncekeeper.cli.replacing import replace_supervisor
from oncekeeper.cli.starting import check_restart, node_rows, own_status, refuse_trouble, restart_nodes
from oncekeeper.node.cluster.build import installed_build
from oncekeeper.node.cluster.config import read_shared
from oncekeeper.node.cluster.directory import ClusterDirectory, change_shared

HOLD = "ledger_version_max"
"""The setting that keeps the ledger at rules which the former release knows, too."""


def upgrade_nodes(
    cluster: ClusterDirectory, timeout_s: float, *, finish: bool, say: Callable[[str], None]
) -> dict[str, Any]:
    """Restarts this machine's nodes with the installed release. Returns what was done, for programs.

    The first call keeps the ledger's rules as they are. A call with ``finish`` lets new ones apply."""
    installed = _release({"version": version("oncekeeper"), "build": installed_build()})
    rows = node_rows(connect_directory(cluster.dir))
    if len(cluster.peers) > 1:
        refuse_trouble(cluster.here, rows)
    rows = [row for row in rows if row.get("up")]
    former = {row["node"]: _release(row) for row in rows if row["node"] in cluster.here}
    former = {node: release for node, release in former.items() if release != installed}
    is_held = bool(read_shared(cluster.dir / "cluster.json").get(HOLD))
    if finish and former:
        raise CliError(f"{', '.join(former)} do not run {installed} yet: oncekeeper cluster upgrade")
    if finish and not is_held:
        raise CliError(
            "no upgrade of this machine waits for its end. If `oncekeeper nodes` says that a version waits for a "
            "node of this machine: oncekeeper cluster restart"
        )
    if not finish and not former:
        raise CliError(
            f"the nodes of this machine run {installed}, and this is installed. Install the new release first"
            + ("; or end the last upgrade: --finish" if is_held else "")
        )
    check_restart(cluster)
    is_replaced = not finish and replace_supervisor(cluster, timeout_s, say)
    if finish or not is_held:
        # Set the hold before any node starts with the new release. Otherwise new rules would apply as soon as the
        # last node has restarted. Hold at the highest version that all nodes know, and not at the ledger's
        # present version: that may be about to rise, and a node that is held below the ledger's version cannot
        # start.
        known = min(row.get("ledger_version_known", 1) for row in rows)
        cluster = change_shared(cluster.dir, {HOLD: 0 if finish else known})
    nodes = list(cluster.here if finish else former)
    for node in nodes:
        _refuse_other_release(node, installed, restart_nodes(cluster, (node,), timeout_s))
        say(f"{node} restarted")
    if finish:
        say("new rules apply when no node holds them back; until then `oncekeeper nodes` names those that do")
    else:
        back = " and ".join(sorted(set(former.values())))
        way_back = f"To go back, install {back}, and then: oncekeeper cluster restart"
        if any("ledger_version_known" not in row for row in rows):  # release 107214b7
            way_back = "The former release cannot read what this one stores, so there is no way back"
        say(
            f"this machine runs {installed}. If you are satisfied: oncekeeper cluster upgrade --finish. {way_back}"
        )
    return {
        "dir": str(cluster.dir),
        "version": version("oncekeeper"),
        "restarted": nodes,
        "supervisor_replaced": is_replaced,
        "finished": finish,
    }


def replace_former_supervisor(
    cluster: ClusterDirectory, timeout_s: float, say: Callable[[str], None]
) -> None:
    """For `cluster restart`, which also changes the release: replaces the supervisor if a node of this machine runs
    another build than the installed one."""
    answers = (own_status(cluster, node) for node in cluster.here)
    builds = {answer.get("build") for answer in answers if answer.get("node") in cluster.here}
    if builds - {installed_build()}:
        check_restart(cluster)
        replace_supervisor(cluster, timeout_s, say)


def _release(row: dict[str, Any]) -> str:
    """Returns the name of a node's release. Nodes of 0.1.0 do not say their build."""
    return f"{row['version']} (build {row['build']})" if "build" in row else str(row["version"])


def _refuse_other_release(node: str, installed: str, rows: list[dict[str, Any]]) -> None:
    """Raises CliError if the node was started again with another release than that of this command."""
    started = next(_release(row) for row in rows if row["node"] == node)
    if started != installed:
        raise CliError(
            f"{node} was started again with {started}, because its supervisor uses another Python environment than "
            f"this command, which has {installed}. Install {installed} there, too; or stop the nodes of this "
            "machine, and start them from here: oncekeeper cluster down, and then: oncekeeper cluster up"
        )
