"""Reads a history, in as few queries as possible (no I/O). The caller asks the log, and may serve many readers with
one query."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from oncekeeper.errors import LogUnusable
from oncekeeper.log.run_port import HistoryRecord
from oncekeeper.runs.entries import Entry, Opened
from oncekeeper.runs.history import RunHistory, page_id, summary_id
from oncekeeper.runs.pages import RunSummary, entries_in, summary_in

WINDOW_MAX = 256

Page = tuple[HistoryRecord, list[Entry]]
Find = Callable[[Sequence[bytes]], Sequence[HistoryRecord]]


class HistoryReader:
    """Reads the pages that ``history`` lacks; without one, the summary and all pages since the last restart.

    ``is_old``: the history was read some time ago, so the log may have lost its end since, as in a failover."""

    def __init__(self, run: str, history: RunHistory | None = None, is_old: bool = False) -> None:
        self.history = history or RunHistory(run)
        self.summary: RunSummary | None = None
        self.pages: list[Page] = []
        """What was read, and is not in ``history`` yet."""
        self.is_done = self.is_half_deleted = False
        self._birth = self.history.opened.birth
        self._next = self.history.pages
        self._window = 1
        self._wanted: list[bytes] = []
        self.is_ahead = False
        """Whether the log lacks the last page of an old history. Then the caller must throw that history away."""
        self._last = [page_id(run, self._birth, self._next - 1)] if is_old and self._next else []

    def wanted(self) -> list[bytes]:
        """Returns the ids for the next query."""
        run = self.history.run
        self._wanted = [page_id(run, self._birth, self._next + at) for at in range(self._window)]
        return [*self._wanted, *self._last] if self._birth else [*self._wanted, summary_id(run)]

    def take(self, found: Mapping[bytes, HistoryRecord]) -> None:
        """Takes the answer. Raises LogUnusable if the history cannot be read."""
        self.is_ahead |= any(each not in found for each in self._last)
        self._last = []
        if not self._birth and (record := found.get(summary_id(self.history.run))) is not None:
            summary = self.summary = summary_in(record.text)
            self.history = RunHistory(self.history.run, summary.first_page)
            self._birth = summary.opened.birth
            self._next = summary.first_page
            self._window = min(WINDOW_MAX, summary.pages - summary.first_page + 8)
            return
        for each in self._wanted:
            if (page := found.get(each)) is None:
                self._end()
                return
            self.pages.append((page, entries := entries_in(page.text)))
            if isinstance(entries[0], Opened):  # on Kafka, the summary comes a moment later
                self._birth = entries[0].birth
            self._next += 1
        self._window = min(WINDOW_MAX, 4 * self._window)

    def _end(self) -> None:
        self.is_done = True
        self.is_half_deleted = self.summary is not None and self._next < self.summary.pages
        if self.summary is not None and self.is_half_deleted and not self.summary.is_over:
            raise LogUnusable(
                f"the history of run {self.history.run} lacks page {self._next}: the log is damaged"
            )

    def read_on(self, find: Find) -> bool:
        """Makes one query, and adds its pages to ``history``. Returns ``is_done``."""
        self.take({each.id: each for each in find(self.wanted())})
        self.add_pages()
        return self.is_done

    def add_pages(self) -> None:
        for page in self.pages:
            self.history.add_page(*page)
        self.pages = []


def lowest_page(summary: RunSummary, find: Find) -> int:
    """Returns the number of the oldest page that the log still has. Pages are deleted from the lowest number on."""
    run = summary.opened.run
    birth = summary.opened.birth
    low = 0
    high = summary.pages if summary.is_over else summary.first_page
    while low < high:
        middle = (low + high) // 2 if low else 0
        if find([page_id(run, birth, middle)]):
            high = middle
        else:
            low = middle + 1
    return low
