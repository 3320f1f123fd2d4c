"""Describes this node, and all nodes of the cluster."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import asdict, fields

from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import LocalStatus, NodeApi, NodeIdentity
from oncekeeper.node.cluster.build import installed_build
from oncekeeper.node.cluster.locks import RESTART_LOCK, is_held
from oncekeeper.node.fan_out import Faults, ask_all, faults_of
from oncekeeper.node.views.cluster.clocks import clock_notes
from oncekeeper.node.views.cluster.disks import status_with_disks
from oncekeeper.node.views.task.texts import when

BUILD = installed_build()
"""The build that this process runs. The files on disk change when the next release is installed."""


if TYPE_CHECKING:
    NodeRow = Any
else:
    _KNOWN = {field.name: field.type for kind in (NodeIdentity, LocalStatus) for field in fields(kind)}
    _KNOWN |= {
        "up": bool,
        "build": str,
        "restarts": bool,
        "started": str,
        "partitions": list[int],
        "refused_http": dict[str, int],
        "error": str,
    }
    _KNOWN |= {"ledger_index": int, "ledger_digest": str}
    NodeRow = msgspec.defstruct("NodeRow", [(name, kind | UnsetType, UNSET) for name, kind in _KNOWN.items()])
    """One node: all fields of ``NodeIdentity`` and ``LocalStatus``. Lists of nodes have fewer of them. A node
    that does not answer has only ``node``, ``up``, ``http`` and ``error``."""


def node_row(report: LocalStatus, **more: Any) -> Any:
    numbers = [view.partition for view in report.partitions]
    return NodeRow(**{**more, **asdict(report), "partitions": numbers, "up": True})


async def this_node(node: NodeApi, refused: Counter[str], digest: bool = False) -> Any:
    """``refused``: the connections that its HTTP server has refused, by reason."""
    who = node.identity
    status = await status_with_disks(node)
    row = node_row(
        status,
        **asdict(who),
        build=BUILD,
        started=when(who.started_ms),
        refused_http=dict(refused),
        restarts=is_held(Path(who.data_dir, RESTART_LOCK)),
    )
    if digest:
        # The digest is computed in a thread, but of the ledger's state at this index. Replicas with the same
        # index must have the same digest.
        row.ledger_index = node.ledger.applied_index
        compute = node.ledger.digest_later()
        row.ledger_digest = (await asyncio.to_thread(compute)).hex()
    return row


class SessionRow(msgspec.Struct):
    session: int
    incarnation: int
    consumes: bool


class NodesAnswer(msgspec.Struct):
    nodes: list[NodeRow]
    sessions: dict[str, SessionRow]
    unreachable: list[str]
    faults: Faults = {}


async def all_nodes(node: NodeApi, refused: Counter[str]) -> NodesAnswer:
    asked_ms = wall_ms()
    answers, silent = await ask_all(node, "/v1/node", dict[str, Any])
    rows = {node.identity.node: msgspec.to_builtins(await this_node(node, refused)), **answers}
    if node.identity.stands_in:
        del rows[node.identity.node]
    clocks = {name: row.get("clock_ms", 0) for name, row in rows.items()}
    for name, note in clock_notes(clocks, asked_ms, wall_ms()).items():
        rows[name] = rows[name] | {"notes": [*rows[name]["notes"], note]}
    rows |= {
        name: NodeRow(node=name, up=False, http=node.peers.get(name), error=why)
        for name, (why, _) in silent.items()
    }
    sessions = {
        session.node: SessionRow(number, session.incarnation, session.consumes)
        for number, session in sorted(node.ledger.sessions.items())
    }
    return NodesAnswer([rows[name] for name in sorted(rows)], sessions, sorted(silent), faults_of(silent))
