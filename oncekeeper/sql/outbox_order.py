"""Keeps the order of a handler's tasks if it uses both ``submit`` and ``submit_in``, with ``checks.sql``.

``submit_in`` inserts its rows into the outbox at once. Plain submits are held, and inserted only when the effect is
committed. So a task of ``submit_in`` would overtake an ordered task that the handler has submitted before it. In
that case the commit takes such rows out again, and inserts them anew at their places among the held submits. No
other transaction has seen them yet.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from heapq import merge
from itertools import groupby
from typing import Any

from oncekeeper.sql.database import Execute
from oncekeeper.sql.outbox_table import drop_rows, rows_with_keys
from oncekeeper.submits.held import Inserted, Submit
from oncekeeper.submits.value_order import ordered_values


def overtaking(inserted: Sequence[Inserted], held: Sequence[Submit]) -> Sequence[Inserted]:
    """Returns the first call of ``submit_in`` that would overtake a held task of its value, and all later calls.
    These must stay behind it, because they may wait for its tasks."""
    if not any(each.per for each in inserted):
        return ()
    first: dict[bytes, int] = {}
    for submit in sorted(held, key=lambda each: each.order):
        for batch in submit.batches:
            for value in ordered_values(batch.per, batch.handler, batch.bodies):
                first.setdefault(value, submit.order)
    for at, each in enumerate(inserted):
        values = ordered_values(each.per, each.handler, each.bodies)
        if any(first.get(value, each.order) < each.order for value in values):
            return inserted[at:]
    return ()


def take_out(execute: Execute, inserted: Sequence[Inserted]) -> list[Inserted]:
    """Deletes the rows of these calls, and returns the calls with the rows that were there. The others were rolled
    back, or belong to another transaction."""
    numbers: defaultdict[tuple[str, str, str], list[int]] = defaultdict(list)
    keys = {row["task_key"] for each in inserted for row in each.rows}
    for number, queue, key, body in sorted(map(tuple, rows_with_keys(execute, list(keys)))):
        numbers[queue, key, body].append(number)
    dropped: list[tuple[int, str]] = []
    taken: list[Inserted] = []
    # From the end: if the handler has repeated a call after a rollback, the row is that of the repetition.
    for each in reversed(inserted):
        rows: list[Mapping[str, Any]] = []
        for row in reversed(each.rows):
            if found := numbers[row["queue"], row["task_key"], row["body"]]:
                dropped.append((found.pop(), row["task_key"]))
                rows.append(row)
        taken.append(each._replace(rows=rows[::-1]))
    drop_rows(execute, dropped)
    return taken[::-1]


def in_turns(
    inserted: Sequence[Inserted], held: Sequence[Submit]
) -> Iterator[tuple[list[Mapping[str, Any]], list[Submit]]]:
    """Yields rows and submits in the order of the handler's calls. One list of each pair is empty."""
    calls: Iterator[Inserted | Submit] = merge(inserted, held, key=lambda each: each.order)
    for _, group in groupby(calls, type):
        some = list(group)
        rows = [row for each in some if isinstance(each, Inserted) for row in each.rows]
        yield rows, [each for each in some if isinstance(each, Submit)]
