"""Catches the tasks that a handler submits in a test of its crash points. The tasks are only noted, and never reach
a real log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

from oncekeeper.chaos.testing.memory_client import InMemoryClient
from oncekeeper.chaos.testing.memory_cluster import InMemoryCluster
from oncekeeper.client import Client, Stored
from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.port import ReturnMark
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.submits.held import batches_of
from oncekeeper.submits.owned import OwnedTasks
from oncekeeper.submits.owned_records import EarlyRecord, digest_of
from oncekeeper.worker.attempts import hosts
from oncekeeper.worker.results import KeptResults

# A task that was submitted: its handler, and its id if it has a key. Without a key each submit makes another task.
Submit = tuple[str, str]
Note = tuple[str, list[Submit]]

SUBMITTED = "submitted"  # by a handler that has not returned yet
RETURNED = "returned"  # the handler has returned, and these tasks are stored
STORED = "stored"  # at once, without waiting for the handler to return


@contextmanager
def submits_noted(
    note: Callable[[str, list[Submit]], None], notes: Sequence[Note]
) -> Iterator[InMemoryCluster]:
    """Makes all clients of this process submit to a cluster in memory. That cluster runs a task only if the handler
    waits for its result.

    ``note`` is called with SUBMITTED, RETURNED or STORED, and the tasks. ``notes``: the notes of earlier processes,
    which are needed because the memory of these processes is gone."""
    store = Client.store
    post = InMemoryClient._post
    append_once = InMemoryClient._append_once
    write_notes = OwnedTasks._write_notes
    names: dict[TaskId, str] = {}
    equal: Counter[str] = Counter()

    def held(batches: Sequence[TaskBatch]) -> list[Submit]:
        """Returns the tasks, each with a name that is the same in every process. A task that is stored early has
        another id in each process here. So a task without a key is named by its handler and body."""
        for batch in batches:
            for task_id, body in zip(batch.ids, batch.bodies, strict=True):
                if task_id not in names:
                    equal[digest := digest_of(batch.handler, body)] += 1
                    names[task_id] = (
                        task_id.hex() if isinstance(task_id, bytes) else f"{digest}/{equal[digest]}"
                    )
        return [(batch.handler, names[task_id]) for batch in batches for task_id in batch.ids]

    def store_here(_: Client, handler: str, bodies: Sequence[bytes], **options: Any) -> Stored:
        return store(cluster.client, handler, bodies, **options)

    def post_and_note(client: InMemoryClient, batches: Sequence[TaskBatch], *others: Any) -> int:
        known = post(client, batches, *others)
        note(STORED, _submits_of(batches))
        return known

    def write_and_note(owned: OwnedTasks, submits: Iterable[Any]) -> None:
        submits = list(submits)
        write_notes(owned, submits)
        note(SUBMITTED, held(batches_of(dict.fromkeys([*owned._waiting, *submits]))))

    def store_noted(*_: object, **__: object) -> None:
        note(RETURNED, dict(notes).get(SUBMITTED, []))  # the latest

    def append_and_note(client: InMemoryClient, batches: Sequence[TaskBatch], mark: ReturnMark) -> bool:
        is_stored = append_once(client, batches, mark)
        note(STORED if isinstance(mark, EarlyRecord) else RETURNED, held(batches))
        return is_stored

    with (
        InMemoryCluster(nodes=1) as cluster,
        mock.patch.object(hosts[-1], "cluster_of_marks", ""),  # the check runs in another process
        mock.patch.object(Client, "store", store_here),
        mock.patch.object(InMemoryClient, "_post", post_and_note),
        mock.patch.object(InMemoryClient, "_append_once", append_and_note),
        mock.patch.object(OwnedTasks, "_write_notes", write_and_note),
        mock.patch.object(KeptResults, "has_returned", return_value=RETURNED in dict(notes)),
        mock.patch.object(KeptResults, "store_noted", store_noted),
    ):
        yield cluster


def _submits_of(batches: Sequence[TaskBatch]) -> list[Submit]:
    return [
        (batch.handler, each.hex() if isinstance(each, bytes) else "")
        for batch in batches
        for each in batch.ids
    ]


def different_tasks(notes: Sequence[Note]) -> Counter[str]:
    """Returns how many stored tasks each handler has. A second submit with the same key does not count."""
    submits = [each for word, tasks in notes if word != SUBMITTED for each in tasks]
    keyed = {(handler, key) for handler, key in submits if key}
    return Counter(handler for handler, _ in keyed) + Counter(handler for handler, key in submits if not key)


def wrong_submits(found: Counter[str], expected: Counter[str], runs_again: bool) -> str:
    """Returns what is wrong with the tasks that were submitted; "" if they are the same as in a complete run."""
    for handler in sorted({*found, *expected}):
        there = found[handler]
        right = expected[handler]
        if there > right:
            return f"run again, it has submitted {there} tasks of {handler}, not {right}: give each a key"
        if there < right:
            after = "run again, it has" if runs_again else "it would never run again, and has"
            return f"{after} submitted {there} of {right} tasks of {handler}"
    return ""
