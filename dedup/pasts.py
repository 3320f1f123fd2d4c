"""What the ledger remembers of a task's earlier attempts, beyond their number.

The *ledger* is the replicated record of tasks, and *ledger time* is its clock. Nearly all tasks lack such a
memory, called a *past*. It is made only when a field below gets a value: after an attempt was *in doubt* (its
result is unknown, as after the loss of its worker or node), or when a program outside of the cluster has fetched
(*pulled*) the task and gets more time for it. It ends when the task is executed or forgotten. A person's retry
clears all but ``runs_apart``.
"""

from __future__ import annotations

from typing import Final

import msgspec

PASTS_SINCE: Final = 6
"""The first version of the ledger that remembers pasts."""


class Past(msgspec.Struct, frozen=True, array_like=True, gc=False):
    lost: int = 0
    """How many attempts were in doubt, and were then resolved as "not executed" without a failure of the handler:
    for example by a person, the handler's policy for doubts, or its *check*, a function that looks for the effect.
    One that its node reports as never started does not count. Lost attempts use up no retry, but nodes bound the
    number of all attempts, and make a dead letter of a task beyond that. From the second loss on (with
    ``runs_apart``, from the first), a policy or check delays the next attempt like a retry."""
    runs_apart: bool = False
    """The task shared a process with others, and that process died. Or the task reached its time limit there, after
    some task had blocked the event loop or held Python's interpreter lock. It may or may not have been the cause,
    so from now on it gets a process of its own."""
    failed: int = 0
    """Set when a doubt ends with the news that the handler has failed: how often the task has failed in all, with
    that failure. The ledger does not know how many retries the handler allows. So it lets the task wait, and the
    next node to claim it decides by this number whether it is a dead letter. A failure without a doubt does not
    change it, because its own node decides. 0: no doubt has ended so."""
    gave_up: bool = False
    """At the last failure that ``failed`` counts, the handler said that another try would not help."""
    away_fence: int = 0
    """The *fence* (the number of the claim) of the attempt for which ``away_until_ms`` holds; 0: none. A program
    outside of the cluster has pulled that attempt, and runs on even if the node that gave it the task is lost. Both
    fields stay after that attempt, but mean nothing for one with another fence."""
    away_until_ms: int = 0
    """That program may still be running the task until then (ledger time); 0: none. It is set when the program gets
    more time, or when a node reports the attempt as in doubt while the program has time left. If that attempt is in
    doubt, the handler's policy or check does not resolve it earlier."""

    def failures(self, attempt: int) -> int:
        """Returns how often the task has failed, if the attempt with this number (from 1) fails."""
        return max(1, attempt - self.lost)

    def is_given_up(self, retries: int) -> bool:
        """Whether the failure that ``failed`` counts was the last that the handler allows."""
        return self.gave_up or self.failed > retries


NO_PAST: Final = Past()
