"""What the ledger remembers of a task's earlier attempts, beyond their number.

The *ledger* is the replicated record of tasks, and *ledger time* is its clock. What it remembers here is a task's
*past*. Few tasks have one. A past is made only when a field below gets a value: after an attempt was *in doubt*
(its result is unknown, as after the loss of its worker or node), or when a program outside of the cluster has
fetched (*pulled*) the task and gets more time for it. The ledger drops the past when the task is executed, or when
it forgets the task. A person's retry clears all fields but ``runs_apart``.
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
    An attempt does not count if the report "never started" ends its doubt.

    Lost attempts use up no retry. But nodes limit the number of all attempts, and beyond that limit the task fails
    for good (becomes a *dead letter*). If a policy or check says "not executed", the next attempt is delayed like a
    retry: from the second lost attempt on, or with ``runs_apart`` from the first."""
    runs_apart: bool = False
    """The task shared a process with others, and that process died. Or the task reached its time limit there, after
    some task had blocked the event loop or held Python's interpreter lock. Nobody knows whether this task was the
    cause, so from now on it gets a process of its own."""
    failed: int = 0
    """How often the task has failed in all. It is set only when an attempt in doubt turns out to have failed, and
    includes that failure; 0: that has not happened. The ledger does not know how many retries the handler allows.
    So it allows a further attempt, and the node that claims the task decides by this number whether to make it a
    dead letter instead. An ordinary failure does not change this field, because then the node that ran the attempt
    decides at once."""
    gave_up: bool = False
    """At the last failure that ``failed`` counts, the task was invalid, or the handler said that another try would
    not help."""
    away_fence: int = 0
    """The *fence* (the number of the claim) of the attempt for which ``away_until_ms`` holds; 0: none. A program
    outside of the cluster has pulled that attempt, and runs on even if the node that gave it the task is lost. Both
    fields stay after that attempt, but mean nothing for one with another fence."""
    away_until_ms: int = 0
    """That program may still be running the task until then (ledger time); 0: none. It is set when the program gets
    more time, or when a node reports the attempt as in doubt while the program has time left. If that attempt is in
    doubt, nodes wait until this time before they apply the handler's policy or check."""

    def failures(self, attempt: int) -> int:
        """Returns how often the task will have failed in all if the attempt with this number (from 1) fails. Lost
        attempts are no failures."""
        return max(1, attempt - self.lost)

    def is_given_up(self, retries: int) -> bool:
        """Whether the task gets no retry after the last failure that ``failed`` counts. ``retries``: how many the
        handler allows."""
        return self.gave_up or self.failed > retries


NO_PAST: Final = Past()
