"""Finds the tasks that a log in tables has already, so that a second submit of a task stores nothing.

The ledger runs an id once, however often it is in the log. But each copy would wait by its own options: a copy
without a delay would start a task that is due tomorrow, and an equal copy would undo a reschedule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby

from oncekeeper.dedup.ids import Ids, TaskId, united
from oncekeeper.log.delay_table import Ask
from oncekeeper.message.envelope import BATCH_TASKS_MAX, TaskBatch, ids_in

KEYS = 500  # how many keys one statement looks up


class FirstCopies:
    """Serves one call of the log. It decodes each row once, because a row may have many of the tasks.

    ``decode(crc, message)`` returns the batch of a row, or None if the row is damaged. A damaged copy does not
    count: it becomes a dead letter without an id. ``parked`` returns the message of a parked task.
    """

    def __init__(
        self,
        rows: Ask,
        decode: Callable[[int, bytes], TaskBatch | None],
        parked: Callable[[bytes], TaskBatch | None],
    ) -> None:
        self._rows = rows
        self._decode = decode
        self._parked = parked
        self._decoded: dict[int, TaskBatch | None] = {}

    def of_keys(self, keys: Iterable[bytes]) -> dict[bytes, TaskBatch]:
        """Returns the first task with each of these ids. Ids that the log lacks are left out."""
        wanted = sorted(keys)  # so that each statement looks at neighbours in the index
        if not wanted:
            return {}
        has_parked = bool(self._rows("SELECT 1 FROM aside WHERE place > 0 LIMIT 1", ()))
        found: dict[bytes, TaskBatch] = {}
        for at in range(0, len(wanted), KEYS):
            some = wanted[at : at + KEYS]
            placeholders = ",".join("?" * len(some))
            # With ORDER BY, PostgreSQL may go through the whole index of places.
            rows = self._rows(
                "SELECT k.place, k.key, (SELECT max(place) FROM batches WHERE place <= k.place)"
                f" FROM keys k WHERE k.key IN ({placeholders})",
                some,
            )
            for place, key, base in sorted(rows):
                batch = self._batch(base) if key not in found and base is not None else None
                if batch is not None and batch.ids.keys[place - base : place - base + 1] == (key,):
                    found[key] = batch.part(place - base, 1)
            parked = (
                self._rows(f"SELECT id FROM aside WHERE id IN ({placeholders})", some) if has_parked else []
            )
            for (key,) in parked:
                if key not in found and (task := self._parked(key)) is not None:
                    found[key] = task
        return found

    def sent_again(self, batches: Sequence[TaskBatch]) -> set[TaskId]:
        """Returns the delayed tasks without keys that the log has already: a submit got no answer, and was repeated
        with the same ids. Other tasks are not looked for. That would cost each submit time, and their equal copies
        do no harm."""
        delayed = [batch for batch in batches if batch.due_ms and not batch.keys]
        stored = list(self.with_any_of(united(ids_in(delayed)))) if delayed else []
        # The id alone proves nothing: somebody may have stored another task under it before it was given out.
        return {task[0] for task in _tasks(stored) & _tasks(delayed)} if stored else set()

    def with_any_of(self, ids: Ids) -> Iterator[TaskBatch]:
        """Yields the first task with each keyed id, and each row that has one of the numbers, once."""
        yield from self.of_keys(ids.keys).values()
        bases: set[int] = set()
        for start, count in ids.runs:
            rows = self._rows(
                "SELECT place FROM batches WHERE first_id > ? AND first_id < ? AND first_id + count > ?",
                (start - BATCH_TASKS_MAX, start + count, start),
            )
            bases.update(base for (base,) in rows)
        for base in sorted(bases):
            if (batch := self._read(base)) is not None:
                yield batch

    def _batch(self, base: int) -> TaskBatch | None:
        if base not in self._decoded:
            self._decoded[base] = self._read(base)
        return self._decoded[base]

    def _read(self, base: int) -> TaskBatch | None:
        rows = self._rows("SELECT crc, message FROM batches WHERE place = ?", (base,))
        return self._decode(*rows[0]) if rows else None


def _tasks(batches: Iterable[TaskBatch]) -> set[tuple[TaskId, str, bytes]]:
    return {
        (task_id, batch.handler, body)
        for batch in batches
        for task_id, body in zip(batch.ids, batch.bodies, strict=True)
    }


def has_repeats(batches: Sequence[TaskBatch]) -> bool:
    """Whether a key comes twice."""
    keys = [key for batch in batches for key in batch.ids.keys]
    return len(set(keys)) < len(keys)


def without_copies(
    rows: Iterable[tuple[int, TaskBatch]], stored: Iterable[TaskId]
) -> Iterator[tuple[int, TaskBatch]]:
    """Yields the same (partition, batch) without the tasks that are ``stored``, or came earlier in ``rows``."""
    seen = set(stored)
    for partition, batch in rows:
        new: list[int] = []
        for at, task_id in enumerate(batch.ids):
            if task_id not in seen:
                seen.add(task_id)
                new.append(at)
        if batch.ids.runs:
            for _, neighbours in groupby(enumerate(new), lambda pair: pair[1] - pair[0]):
                run = [at for _, at in neighbours]
                yield partition, batch.part(run[0], len(run))
        elif new:
            yield partition, batch.picked(new)
