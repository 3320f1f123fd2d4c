"""Keeps the order of a handler's tasks if it uses both ``submit`` and ``submit_in``, with ``checks.sql``.

``submit_in`` inserts its rows into the outbox at once. Plain submits are held, and inserted only when the effect is
committed. So a task of ``submit_in`` would overtake an ordered task that the handler has submitted before it. In
that case the commit takes such rows out again, and inserts them anew at their places among the held submits. A
row is only ever replaced by one that is equal in all columns but its number, so no task is lost or changed.

Each such row names its call. So a call that was rolled back finds no row, even if the handler has repeated it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from heapq import merge
from itertools import groupby
from typing import Any

from oncekeeper.sql.database import Execute
from oncekeeper.sql.outbox_rows import COLUMNS
from oncekeeper.sql.outbox_table import drop_rows, rows_with_keys
from oncekeeper.submits.held import Submit
from oncekeeper.submits.insertions import Inserted
from oncekeeper.submits.value_order import ordered_values


def overtaking(inserted: Sequence[Inserted], held: Sequence[Submit]) -> Sequence[Inserted]:
    """Returns the first call of ``submit_in`` that would overtake a held task of its value, and all later calls.
    These must stay behind it, because they may wait for its tasks."""
    if not inserted:
        return ()
    first: dict[bytes, int] = {}
    for submit in sorted(held, key=lambda each: each.order):
        for batch in submit.batches:
            for value in ordered_values(batch.per, batch.handler, batch.bodies):
                first.setdefault(value, submit.order)
    for at, each in enumerate(inserted):
        if any(first.get(value, each.order) < each.order for value in each.values):
            return inserted[at:]
    return ()


def take_out(execute: Execute, inserted: Sequence[Inserted]) -> list[Inserted]:
    """Deletes the rows of these calls, and returns the calls with the rows that were there. The others were rolled
    back, or belong to another transaction."""
    numbers: defaultdict[tuple[Any, ...], list[int]] = defaultdict(list)  # of the rows with the same content
    keys = {row["task_key"] for each in inserted for row in each.rows}
    for stored in rows_with_keys(execute, list(keys)):
        numbers[_content(stored._asdict())].append(stored.number)
    dropped: list[tuple[int, str]] = []
    taken: list[Inserted] = []
    for each in inserted:
        rows: list[Mapping[str, Any]] = []
        for row in each.rows:
            if found := numbers[_content(row)]:
                dropped.append((found.pop(), row["task_key"]))
                rows.append(row)
        taken.append(each._replace(rows=rows))
    drop_rows(execute, dropped)
    return taken


def _content(row: Mapping[str, Any]) -> tuple[Any, ...]:
    return tuple(row[name] for name in COLUMNS)


def in_order_of_calls(
    inserted: Sequence[Inserted], held: Sequence[Submit]
) -> Iterator[tuple[list[Mapping[str, Any]], list[Submit]]]:
    """Yields rows and submits in the order of the handler's calls. One list of each pair is empty."""
    calls: Iterator[Inserted | Submit] = merge(inserted, held, key=lambda each: each.order)
    for _, group in groupby(calls, type):
        some = list(group)
        rows = [row for each in some if isinstance(each, Inserted) for row in each.rows]
        yield rows, [each for each in some if isinstance(each, Submit)]
