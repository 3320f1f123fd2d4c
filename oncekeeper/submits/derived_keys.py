"""Makes idempotency keys for the tasks that a handler submits, from the running task's id and their arguments.

Another attempt of the task submits the same keys again, and the cluster runs each key once. Tasks need such keys if
nothing else keeps a second attempt from submitting them again (oncekeeper/submits/owned.py says when).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from heapq import heappop, heappush

from oncekeeper.context import CurrentTask, RunningAttempt
from oncekeeper.dedup.ids import keyed_id
from oncekeeper.errors import LogUnusable, SubmitFailed
from oncekeeper.host import fork_safety
from oncekeeper.log.children import keyed_children
from oncekeeper.submits.held import Numbers
from oncekeeper.submits.owned_records import OwnedStore, digest_of
from oncekeeper.submits.patience import patiently


class DerivedKeys:
    """The keys of one attempt. Safe for threads."""

    def __init__(self, task: CurrentTask, attempt: RunningAttempt) -> None:
        self._task = task
        self._attempt = attempt  # knows which cluster runs it
        self._free_numbers: dict[str, list[int]] = {}
        """Equal tasks are told apart by a number in their key. For each digest of handler and arguments, this has a
        heap of the numbers that are free. All numbers after the highest one are free, too."""
        self._keyed_before: set[bytes] | None = None
        """The ids of the tasks that earlier attempts have submitted with keys; None: not read yet. Only ``former``
        needs them. Empty if no older release can have given them keys."""

    def make(self, client: OwnedStore, handler: str, bodies: Sequence[bytes]) -> tuple[list[str], Numbers]:
        """Returns keys that are the same in each attempt, if the arguments are the same. Also returns the numbers
        in them, for ``free_numbers``."""
        keys = []
        numbered = []
        host = self._attempt.host
        home = "" if host is None else host.results.home  # the id of the cluster that runs the attempt
        # Handlers of several clusters may submit to the cluster of ``client``, and their task ids may be equal.
        ours = self._task.id_text if client.cluster_id == home else f"{home}/{self._task.id_text}"
        with fork_safety.none_meanwhile():
            for body in bodies:
                digest = digest_of(handler, body)
                # Number equal tasks, so that each gets its own key.
                numbers = self._free_numbers.setdefault(digest, [1])
                number = heappop(numbers)
                if not numbers:
                    numbers.append(number + 1)
                numbered.append((numbers, number))
                keys.append(f"{ours}/{digest}/{number}")
        return keys, numbered

    def former(
        self, client: OwnedStore, keeper: OwnedStore, queue: str, handler: str, bodies: Sequence[bytes]
    ) -> tuple[list[str], Numbers]:
        """Does ``make`` only if an attempt before an upgrade has stored some of these tasks with such keys.
        With new ids they would run a second time. ``keeper``: the client that will store the tasks."""
        if self._keyed_before is None:
            had_marks = keeper is client and keeper.with_log(lambda log: log.costs.has_index)
            self._keyed_before = set() if had_marks else self._keyed_children(keeper)
        if not self._keyed_before:
            return [], []
        keys, numbers = self.make(client, handler, bodies)
        if any(keyed_id(queue, key) in self._keyed_before for key in keys):
            return keys, numbers
        with fork_safety.none_meanwhile():
            free_numbers(numbers)
        return [], []

    def _keyed_children(self, keeper: OwnedStore) -> set[bytes]:
        try:
            return patiently(self._task, partial(keeper.with_log, partial(keyed_children, self._task.id)))
        except LogUnusable as error:
            raise SubmitFailed(f"nothing was stored: {error}") from error


def free_numbers(taken: Numbers) -> None:
    """Lets equal tasks get the keys with these numbers again. Call it within ``fork_safety.none_meanwhile``."""
    for numbers, number in taken:
        heappush(numbers, number)
