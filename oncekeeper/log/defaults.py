"""Methods of ``TaskLog`` for a log that has no index of its tasks.

Another package's log gets them if it lacks them (plugins.py), so a log that was written for an earlier release
keeps working when ``TaskLog`` grows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import cast

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.log.fingerprints import has_own_number
from oncekeeper.log.items import Needles, Sifted
from oncekeeper.log.port import Appended, Costs, EndedTask, Fetched, Located, ReturnMark, TaskLog, Unsent
from oncekeeper.log.sifting import sift_by_reading
from oncekeeper.message.envelope import SMALL_BODY_BYTES, TaskBatch

_SEARCH_TASKS = 1_000  # beginning a search takes as long as reading so many tasks


class LogDefaults:
    """``TaskLog`` explains each method."""

    costs = Costs(
        read_factor=10,
        reads_each_task=True,
        store_has_copies=True,
        has_index=False,
        stores_every_submit=True,
        writes_in_steps=True,
        writes_pages_apart=True,
        sure_body_bytes=SMALL_BODY_BYTES,
        progress_every_ms=300_000,  # the log keeps these records, and each program reads them all
    )

    has_met_others = False

    @property
    def bases(self) -> Mapping[int, int]:
        return {}

    def append_new(self, batches: Sequence[TaskBatch]) -> tuple[list[Appended], set[TaskId] | None]:
        return cast(TaskLog, self).append(batches), None

    def append_singles(self, batches: Sequence[TaskBatch]) -> tuple[list[Appended], set[TaskId] | None]:
        return self.append_new(batches)

    def append_once(self, batches: Sequence[TaskBatch], mark: ReturnMark) -> list[Appended] | None:
        raise Unsent("this log takes no marks")

    def takes_marks(self) -> bool:
        """A log takes marks if it has an ``append_once`` of its own."""
        return getattr(self.append_once, "__func__", None) is not LogDefaults.append_once

    def missing_for_marks(self) -> str:
        return ""

    def finish_writes(self) -> None:
        """Does nothing, because a log with transactions is never left half way."""

    def known(self, batches: Sequence[TaskBatch]) -> set[TaskId] | None:
        return None

    def commit_group(self, batches: Sequence[TaskBatch]) -> frozenset[str]:
        """Each queue may be stored apart, and refuse tasks while the others take them."""
        return frozenset(batch.queue for batch in batches)

    def check_large(self, batches: Sequence[TaskBatch]) -> None:
        """The log takes each body up to BODY_BYTES_MAX."""

    def risks(self) -> list[str]:
        return []

    def stored_bytes(self) -> int:
        return 0

    def run_index_builder(self) -> Callable[[], None] | None:
        return None

    def sift(self, partition: int, before: int, tasks_max: int, needles: Needles) -> Sifted:
        return sift_by_reading(cast(TaskLog, self), partition, before, tasks_max, needles)

    def queue_of(self, partition: int) -> str | None:
        return None

    def drop_results(self, before_ms: int) -> None:
        """The log keeps them for the usual time."""

    def look_up(self, task_id: TaskId) -> list[Located] | None:
        return None

    def stored_under(self, ids: Ids) -> Iterator[TaskBatch]:
        return iter(())

    def unbound_tasks(self, numbers: Ids, unknown_until_ms: int) -> Iterator[TaskBatch]:
        """Other producers reach such a log only through a node."""
        log = cast(TaskLog, self)
        if log.costs.has_index:
            found = log.stored_under(numbers)
        else:
            found = (each.batch for number in numbers for each in log.find(number))
        return (batch for batch in found if has_own_number(batch))

    def find_passed(self, ids: Sequence[TaskId]) -> dict[TaskId, TaskBatch]:
        log = cast(TaskLog, self)
        return {task_id: found[-1].batch for task_id in ids if (found := log.find(task_id))}

    def ended_task(self, task: EndedTask) -> TaskBatch | None:
        return None

    def earlier_submits(self, read: Sequence[Fetched], read_s: float) -> dict[TaskId, TaskBatch]:
        return {}

    def has_scattered_keys(self, queue: str) -> bool:
        return False

    def find_cost(self) -> int:
        log = cast(TaskLog, self)
        committed = log.committed()
        return _SEARCH_TASKS + sum(end - committed.get(number, 0) for number, end in log.ends().items())
