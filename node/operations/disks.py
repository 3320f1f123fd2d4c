"""How full the disks are that this node writes to."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping

import msgspec

from oncekeeper.node.api import LocalStatus, NodeApi

LOW_SHARE = 0.05
LOW_BYTES = 10 << 30
"""A disk is almost full if less than this share and less than this many bytes are free."""


async def disks(node: NodeApi) -> dict[str, tuple[int, int]]:
    """Returns for each use of a disk how many bytes are free, and the size of the file system."""
    places = node.counts.disks
    return await asyncio.to_thread(_look, places) if places else {}


def _look(places: Mapping[str, str]) -> dict[str, tuple[int, int]]:
    found = {}
    for use, path in places.items():
        try:
            disk = os.statvfs(path)
        except OSError:
            continue  # the node says elsewhere that it cannot use its directory
        found[use] = disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize
    return found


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
