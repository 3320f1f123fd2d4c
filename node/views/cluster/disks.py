"""How full the disks are that this node writes to."""

from __future__ import annotations

import asyncio
import os
import shutil
from contextlib import suppress

import msgspec

from oncekeeper.errors import LogUnusable
from oncekeeper.node.api import LocalStatus, NodeApi

LOW_SHARE = 0.05
LOW_BYTES = 10 << 30
"""A disk is almost full if less than this share and less than this many bytes are free."""


async def disks(node: NodeApi) -> dict[str, tuple[int, int]]:
    """Returns for each use of a disk how many bytes are free, and the size of the file system."""
    found = {}
    for use, path in node.counts.disks.items():
        with suppress(OSError):  # the node says elsewhere that it cannot use its directory
            disk = await asyncio.to_thread(shutil.disk_usage, path)
            found[use] = disk.free, disk.total
    return found


async def stored_bytes(node: NodeApi, has_log: bool) -> dict[str, int]:
    """Returns the size of each store that grows with the tasks, as far as this node can tell."""
    found = {"postgres_history": node.records.copy_bytes}
    if has_log:
        with suppress(LogUnusable):
            found["log"] = await node.with_log(lambda log: log.stored_bytes())
    if directory := node.counts.disks.get("node"):
        with suppress(OSError):
            found["history"] = await asyncio.to_thread(os.path.getsize, os.path.join(directory, "history.db"))
    return {store: size for store, size in found.items() if size}


async def status_with_disks(node: NodeApi) -> LocalStatus:
    """Returns the node's status, with a note for each disk that is almost full."""
    status = node.local_status()
    low = [
        f"the disk for the {'task log' if use == 'log' else 'data directory'} is almost full:"
        f" {free / 1e9:.1f} GB are free"
        for use, (free, size) in (await disks(node)).items()
        if free < min(LOW_BYTES, LOW_SHARE * size)
    ]
    return msgspec.structs.replace(status, notes=(*status.notes, *low)) if low else status
