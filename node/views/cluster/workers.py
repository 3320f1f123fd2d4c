"""Lists the remote workers. The ledger has their leases and claims, and every node reaches every worker, so no
other node is asked, except among containers without links. A worker leaves the list when its lease is closed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from oncekeeper.node.api import LocalStatus, NodeApi, fresh
from oncekeeper.node.fan_out import ask_all

WorkerState = Literal["working", "draining", "out of reach"]


class WorkerRow(msgspec.Struct):
    name: str
    host: str
    release: str
    code: Annotated[str, Meta(description="a digest of the application's source")]
    queues: Annotated[tuple[str, ...], Meta(description="empty: all")]
    state: WorkerState
    running: Annotated[int, Meta(description="also short tasks that wait there for a slot")]
    slots: Annotated[int, Meta(description="0 unless it is working")]
    since_ms_ago: int
    gateway: Annotated[str | None, Meta(description="the node to which it is connected")]
    lease_left_ms: int
    async_slots: Annotated[int, Meta(description="those of `slots` that only `async def` handlers use")]


class CodeRow(msgspec.Struct):
    code: str
    release: str
    workers: int
    since_ms_ago: Annotated[int, Meta(description="of its oldest worker")]


class WorkersSummary(msgspec.Struct):
    working: int
    draining: int
    out_of_reach: int
    running: int
    slots: int
    versions: Annotated[list[CodeRow], Meta(description="the one that came last is first")]


class WorkersAnswer(msgspec.Struct):
    workers: Annotated[list[WorkerRow], Meta(description="the newest first")]
    summary: WorkersSummary
    stale: bool


def has_remote_workers(node: NodeApi) -> bool:
    """Whether the cluster has had remote workers, or needs them. There may be none now."""
    return bool(node.ledger.codes) or node.identity.coordinate_only


def worker_rows(node: NodeApi, reports: Iterable[LocalStatus] = ()) -> list[WorkerRow]:
    ledger = node.ledger
    reached = dict(node.reached_workers())
    rows = []
    for report in reports:
        reached |= {int(lease): each for lease, each in report.private_workers.items()}
    for lease in sorted(ledger.all_leases(), key=lambda each: -each.session):
        way = reached.get(number := lease.session)
        state: WorkerState = "out of reach" if way is None else "draining" if way.is_draining else "working"
        row = WorkerRow(
            lease.node, lease.host, lease.release, lease.source or lease.code[:4].hex(), lease.queues, state,
            ledger.claimed_by(number), 0 if way is None else way.slots, ledger.now_ms - lease.since_ms,
            None if way is None else way.gateway, max(0, lease.expires_ms - ledger.now_ms),
            0 if way is None else way.async_slots,
        )  # fmt: skip
        rows.append(row)
    return rows


def summary_of(rows: Sequence[WorkerRow]) -> WorkersSummary:
    """``rows``: the newest first."""
    versions: dict[tuple[str, str], CodeRow] = {}
    for row in reversed(rows):
        first = CodeRow(row.code, row.release, 0, row.since_ms_ago)
        versions.setdefault((row.code, row.release), first).workers += 1
    states = Counter(row.state for row in rows)
    return WorkersSummary(
        states["working"], states["draining"], states["out of reach"], sum(row.running for row in rows),
        sum(row.slots for row in rows), list(reversed(versions.values())),
    )  # fmt: skip


async def list_workers(node: NodeApi) -> WorkersAnswer:
    is_fresh = await fresh(node)
    reports: dict[str, LocalStatus] = {}
    if not all(each.gateway for each in node.reached_workers().values()):
        reports, _ = await ask_all(node, "/v1/status?local=1", LocalStatus)
    rows = worker_rows(node, reports.values())
    return WorkersAnswer(rows, summary_of(rows), stale=not is_fresh)
