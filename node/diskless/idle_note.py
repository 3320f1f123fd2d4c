"""Tells people of a container that gets no tasks, because each partition has another owner."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from oncekeeper.node.node import Node
from oncekeeper.text.words import counted

LOOK_S: Final = 2.0

_log = logging.getLogger("oncekeeper.node")


async def keep_idle_note(node: Node) -> None:
    """Never returns."""
    partitions = node.config.partitions
    text = (
        f"it gets no tasks: the cluster has {counted(partitions, 'partition')}, and more containers than that. "
        "Run fewer containers, with more threads or processes in each"
    )
    while True:
        await asyncio.sleep(LOOK_S)
        serving = node.ledger.served_queues()
        is_crowded = len(serving) > partitions and node.config.node_id in serving and node.takes_work
        if not is_crowded or node.coordinator.owns_any(frozenset(range(partitions))):
            node.notes.pop("idle", None)
        elif "idle" not in node.notes:
            node.notes["idle"] = text
            _log.warning("%s", text)
