"""What a workflow's function has read, noted beside the entries of its history (no I/O).

A note is no decision: code may read more or less than before, and still fit. It is stored with the next page, so
no decision is stored before the times on which it rests. Workers of release 0.3.0 ignore the notes of a page.
"""

from __future__ import annotations

from typing import Final

import msgspec

Likeness = dict[str, str]
"""See oncekeeper/runs/likeness.py."""

_LIKENESS_BYTES_MAX: Final = 1 << 18
"""In one page. A function may read any number of results at once, and then the rest waits for later pages."""


class RunNotes(msgspec.Struct, omit_defaults=True):
    times: dict[str, int] = {}
    """What the clock of an async workflow has shown, in milliseconds of the epoch."""
    values: dict[str, Likeness] = {}
    """What its arguments, results and messages were like."""

    def update(self, other: RunNotes) -> None:
        self.times.update(other.times)
        self.values.update(other.values)

    def remove(self, other: RunNotes) -> None:
        for name in other.times:
            self.times.pop(name, None)
        for name in other.values:
            self.values.pop(name, None)

    def contradict(self, other: RunNotes) -> bool:
        return any(self.times.get(name, ms) != ms for name, ms in other.times.items()) or any(
            self.values.get(name, likeness) != likeness for name, likeness in other.values.items()
        )

    def for_one_page(self) -> RunNotes:
        some = RunNotes(dict(self.times))
        size = 0
        for name, likeness in self.values.items():
            if size > _LIKENESS_BYTES_MAX:
                break
            some.values[name] = likeness
            size += len(msgspec.json.encode((name, likeness)))
        return some
