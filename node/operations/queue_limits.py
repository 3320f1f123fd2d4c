"""Lets a person change the limits and the share of a queue, for the whole cluster.

What a person has set stays until a person changes it, whatever the application's code declares. ``as_declared``
makes the declared limits count again.
"""

from __future__ import annotations

import msgspec

from oncekeeper.declarations.limits import COUNT_MAX, WEIGHT_MAX, parse_rate, whole
from oncekeeper.node.api import ApiError, NodeApi, fresh
from oncekeeper.node.coordinator.scheduling.limit_gate import (
    LIMITED_SINCE,
    declared_limits,
    too_many_reserved,
)
from oncekeeper.node.operations.ledger_version import await_version
from oncekeeper.node.operations.proposals import propose_all, propose_one
from oncekeeper.node.views.task.served_queues import known_queues
from oncekeeper.raft.ledger.commands import PutLimit
from oncekeeper.raft.ledger.limits import Limit

NONE = "none"
"""As the value of ``rate`` or ``concurrency``, it removes that limit."""


class WantedLimit(msgspec.Struct, frozen=True):
    """What a person wants to change. None leaves a value as it is."""

    rate: str | None = None
    concurrency: int | str | None = None
    weight: int | None = None
    reserved: int | None = None


async def put_limit(node: NodeApi, queue: str, wanted: WantedLimit, by: str, *, is_new: bool) -> Limit:
    """Sets what ``wanted`` names, and leaves the rest. Raises ApiError 400 or 404 before anything changes.

    ``is_new``: the queue need not be known.
    """
    await fresh(node)
    await await_version(node, LIMITED_SINCE, "a limit")
    if not is_new and queue not in known_queues(node):
        raise ApiError(
            404,
            f"queue: nobody has named {queue!r} yet: declare it, or say that it is new (--new, is_new)",
            "queue",
        )
    scope = f"queue:{queue}"
    limit = _changed(node.ledger.limits.by_scope.get(scope, Limit()), wanted)
    others = sum(each.reserved for name, each in node.ledger.limits.by_scope.items() if name != scope)
    if limit.reserved and (wrong := too_many_reserved(limit.reserved + others, node.flow().slots)):
        raise ApiError(400, f"reserved={limit.reserved}: {wrong}", "reserved")
    limit = msgspec.structs.replace(limit, owner="hand", by=by)
    await propose_one(node, PutLimit(scope, limit), "the limit")
    return node.ledger.limits.by_scope[scope]


async def as_declared(node: NodeApi, queue: str) -> Limit:
    """Gives the queue the limits that the application declares, and returns them."""
    await fresh(node)
    await await_version(node, LIMITED_SINCE, "a limit")
    scope = f"queue:{queue}"
    declared = declared_limits(node.handlers).get(scope)
    # In one proposal, so that there is no moment without a limit.
    commands = (PutLimit(scope, None, "hand"), *([PutLimit(scope, declared)] if declared is not None else []))
    await propose_all(node, commands, "the limit")
    return declared or Limit()


def _changed(limit: Limit, wanted: WantedLimit) -> Limit:
    field = ""
    try:
        if wanted.rate is not None:
            field = "rate"
            starts, window_ms = (0, 0) if wanted.rate == NONE else parse_rate(wanted.rate)
            limit = msgspec.structs.replace(limit, starts=starts, window_ms=window_ms)
        if wanted.concurrency is not None:
            field = "concurrency"
            given = wanted.concurrency
            running = 0 if given == NONE else whole("concurrency", given, 1, COUNT_MAX)
            limit = msgspec.structs.replace(limit, running=running)
        if wanted.weight is not None:
            field = "weight"
            limit = msgspec.structs.replace(limit, weight=whole("weight", wanted.weight, 1, WEIGHT_MAX))
        if wanted.reserved is not None:
            field = "reserved"
            limit = msgspec.structs.replace(limit, reserved=whole("reserved", wanted.reserved, 0, COUNT_MAX))
    except ValueError as error:
        raise ApiError(400, str(error), field) from None
    return limit
