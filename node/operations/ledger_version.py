"""For requests that need newer rules of the ledger."""

from __future__ import annotations

import asyncio

from oncekeeper.node.api import ApiError, LedgerAndLog

RAISED_S_MAX = 10.0
LOOK_S = 0.1


async def await_version(node: LedgerAndLog, version: int, what: str, field: str | None = None) -> None:
    """Waits until the ledger has this version. After an upgrade the leader raises it, some seconds after the
    last node has the new release (node/leader/version_raiser.py).

    Raises ApiError 409 at once if a node runs an older release. For that error, ``what`` names the feature that
    needs the version, and ``field`` the request's field that asked for it.
    """
    for _ in range(int(RAISED_S_MAX / LOOK_S)):
        if node.ledger.version >= version:
            return
        if any(heard.speaks < version for heard in node.ledger.heard.values()):
            raise ApiError(
                409, f"{what} needs all nodes to run this release: upgrade the others first", field
            )
        await asyncio.sleep(LOOK_S)
    raise ApiError(
        503,
        f"{what} needs all nodes, and some are down or have just started: try again in some seconds",
        field,
    )
