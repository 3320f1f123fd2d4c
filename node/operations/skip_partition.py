"""Resumes a partition that has stopped because the log deleted its tasks before they were read."""

from __future__ import annotations

import logging

from oncekeeper.node.api import ApiError, NodeApi, PeerUnreachable
from oncekeeper.node.fan_out import tell_all

PEER_MS = 5_000

_log = logging.getLogger("oncekeeper.node")


async def skip_partition(node: NodeApi, partition: int, by: str, local: bool) -> str:
    """Returns the owner of the partition. ``local``: asks no other node. Raises ApiError."""
    # Only the owner of the partition knows that the partition waits, and only the owner can go on.
    # So this node asks all others.
    if node.skip(partition):
        _log.warning("partition %d may pass what was deleted: so says %s", partition, by)
        return node.identity.node
    if not local:
        asked = {"partition": partition, "by": by}
        answers = await tell_all(node, "/v1/partitions/skip?local=1", asked, PEER_MS)
        for name, answer in answers.items():
            if not isinstance(answer, PeerUnreachable) and answer.status == 200:
                return name
        if silent := [name for name, answer in answers.items() if isinstance(answer, PeerUnreachable)]:
            raise ApiError(
                503,
                f"partition {partition}: nobody who answered has it, and {', '.join(silent)} did not",
            )
    raise ApiError(
        409, f"partition: {partition} does not wait for anybody's word; nothing was changed", "partition"
    )
