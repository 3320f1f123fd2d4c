"""Joins the reports of quick isolated tasks, which their worker sends one by one.

Joined tasks share a settlement's span and a row of the history, with its times, as the tasks of a CPU worker do.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from oncekeeper.worker.messages import Ended, Part, Report

QUICK_US = 5_000  # a slower task keeps its own times


def joined(reports: Iterable[Report]) -> list[Report]:
    found: list[Report] = []
    is_open = False  # whether more tasks may join the last report
    for report in reports:
        is_plain = _is_plain(report)
        if is_open and is_plain and _follows(found[-1], report):
            found[-1] = _both(found[-1], report)
        else:
            found.append(report)
        is_open = is_plain
    return found


def _is_plain(report: Report) -> bool:
    if len(report.parts) != 1 or report.busy_us > QUICK_US:
        return False
    (part,) = report.parts
    return part.ended is Ended.DONE and part.count == 1 and not part.error


def _follows(first: Report, second: Report) -> bool:
    one = first.parts[0]
    other = second.parts[0]
    is_next = first.number == second.number and one.at + one.count == other.at
    return is_next and (one.results is None) == (other.results is None)


def _both(first: Report, second: Report) -> Report:
    one = first.parts[0]
    other = second.parts[0]
    results = None if one.results is None or other.results is None else one.results + other.results
    return replace(
        first,
        parts=(Part(one.at, one.count + other.count, Ended.DONE, results),),
        ended_ms=second.ended_ms,
        busy_us=first.busy_us + second.busy_us,
        sampled=first.sampled + second.sampled,
        computed_us=first.computed_us + second.computed_us,
        memory_bytes=max(first.memory_bytes, second.memory_bytes),
    )
