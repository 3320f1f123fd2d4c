"""What the ledger remembers of a task's earlier attempts, beyond their number.

This record is the task's *past*, and nearly all tasks have none. It begins when an attempt is lost with its worker
or node, or when a program outside of the cluster gets more time for the task. It ends when the task is executed or
forgotten.
"""

from __future__ import annotations

from typing import Final

import msgspec

PASTS_SINCE: Final = 6
"""The first version of the ledger that remembers pasts."""


class Past(msgspec.Struct, frozen=True, array_like=True, gc=False):
    lost: int = 0
    """How many attempts were ruled "not executed". The handler has not failed in them, so they use up no retry."""
    runs_apart: bool = False
    """The task ran in a shared process that died. It may be the cause, so it never shares a process again."""
    failed: int = 0
    """Usually the node on which a task fails decides whether it is retried. If that node was lost first, the
    failure reaches the ledger only as evidence. This is how often the task had failed by then, so that the next
    node to claim it can decide."""
    gave_up: bool = False
    """At that failure the handler said that another try would not help."""
    away_fence: int = 0
    """With ``away_until_ms``: a program outside of the cluster has pulled the task under the claim with this number
    (its *fence*). It runs on if its node is lost."""
    away_until_ms: int = 0
    """That program may run the task until then (ledger time). If the task is in doubt, its policy or check waits so
    long."""

    def failures(self, attempt: int) -> int:
        """Returns how often the task has failed, if this attempt fails."""
        return max(1, attempt - self.lost)

    def is_given_up(self, retries: int) -> bool:
        """Whether that failure was the last that the handler allows."""
        return self.gave_up or self.failed > retries


NO_PAST: Final = Past()
