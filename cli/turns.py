"""Decides when nodes of this machine may restart: if the cluster keeps its majority, and no other machine restarts.

A command first announces its restart: it takes a lock in the node's directory, and the node reports that lock in
its status. Only then does the command look at the other nodes. So if two commands run at the same time, at least
one sees the other. The command whose node has the higher name releases its lock, and tries again. If a command is
killed, the system releases its lock.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from oncekeeper.cli.output import CliError, note
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.node.cluster.locks import RESTART_LOCK, hold_lock

POLL_S = 0.2

Rows = list[dict[str, Any]]


@contextmanager
def restart_turn(
    cluster: ClusterDirectory, nodes: Collection[str], get_rows: Callable[[], Rows], timeout_s: float
) -> Iterator[Rows]:
    """Waits until no other node is being restarted, and keeps the others waiting until the end of the block. Yields
    the rows of all nodes, which ``get_rows`` returns."""
    deadline = time.monotonic() + timeout_s
    others: set[str] = set()
    with ExitStack() as announced:
        is_announced = False
        while True:
            if not is_announced and not others:
                for node in nodes:
                    lock = cluster.node_dir(node) / RESTART_LOCK
                    announced.enter_context(hold_lock(lock, f"a restart of {node}"))
                is_announced = True
            rows = get_rows()
            before = others
            # In the middle of its restart a node is down, and cannot report the restart.
            others = {
                row["node"]
                for row in rows
                if row.get("restarts") or (row["node"] in before and not row.get("up"))
            }.difference(nodes)
            if is_announced and not others:
                yield rows
                return
            if others and min(others) < min(nodes):
                announced.close()
                is_announced = False
            if others and time.monotonic() > deadline:
                raise CliError(f"{', '.join(sorted(others))} is still being restarted after {timeout_s:g} s")
            if others - before:
                note(f"waiting for the restart of {', '.join(sorted(others))} …")
            time.sleep(POLL_S)


def keeps_majority(cluster: ClusterDirectory, nodes: Collection[str], well: Collection[str]) -> bool:
    """Whether the nodes that are ``well`` have a majority of the votes without ``nodes``."""
    voters = {name for name, peer in cluster.peers.items() if not (peer.observes or peer.leaves)}
    return 2 * len(voters.intersection(well).difference(nodes)) > len(voters)
