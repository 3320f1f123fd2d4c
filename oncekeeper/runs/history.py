"""The state of a run, as the entries of its history add up to it (pure).

A history is a row of numbered pages in the task log. Anybody may read it, and try to append the next page. The log
takes the first page of each number (oncekeeper/log/run_port.py), so all readers see the same entries, and a run
needs no lock and no owner. A writer that comes second reads on, and tries again.

    pending --Began--> running --RunEnded--> succeeded, cancelled
                        |   ^
                   Halted   Resumed
                        v   |
                   stopped, failed

Steps, sleeps and receives have *serials*, which are never used twice in a run. The key of a step is made of its
serial, so the step's task exists once however often it is submitted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, assert_never

import msgspec

from oncekeeper.dedup.ids import keyed_id
from oncekeeper.log.run_port import PAGE_IDS, SUMMARY_IDS, HistoryRecord
from oncekeeper.runs import entries as e
from oncekeeper.runs.names import SUBMIT_KEY, ParentLink, digest, step_key
from oncekeeper.runs.notes import Notes
from oncekeeper.text.cutting import cut_bytes

DECISIONS_MAX: Final = 50_000
HISTORY_BYTES_MAX: Final = 128 << 20
"""Both count from the last restart."""
VALUE_BYTES_MAX: Final = 2 << 20
"""The largest arguments, result, message or item. Also the limit for all published values together."""
INBOX_MAX: Final = 10_000
INBOX_BYTES_MAX: Final = 8 << 20
VALUES_MAX: Final = 1_000
_TAKEN_KEPT: Final = 100
_ARGUMENTS_BYTES: Final = 1_000


def summary_id(run: str) -> bytes:
    return digest(run, SUMMARY_IDS)


def page_id(run: str, birth: str, number: int) -> bytes:
    """The first page tells the birth, so its own id cannot depend on that."""
    return digest(f"{run}/{birth if number else ''}/{number}", PAGE_IDS)


class RunStep(msgspec.Struct):
    """A task that the function has started."""

    called: e.Called
    at_ms: int
    tries: int = 1
    finished: e.Finished | None = None
    order: int = 0
    """Steps that have ended later have higher numbers."""
    mark: int = 0
    """The highest ``Finished.mark`` so far."""


class RunHistory:
    def __init__(self, run: str, first_page: int = 0) -> None:
        self.run = run
        self.opened = e.Opened(run, "", "", "", 0)
        self.began: e.Began | None = None
        self.first_page = self.pages = first_page
        """``pages`` is also the number of the next page."""
        self.rounds = self.serial = self.items = self.clock_ms = 0
        """``clock_ms``: the latest time that an alarm has told."""
        self.heard_ms = 0
        """All messages that were stored by this time have arrived."""
        self.rewinds = 0
        """Grows when decisions are taken back. A function that has made them must begin again."""
        self.alarms: dict[int, e.Armed] = {}
        self.values: dict[str, e.ValueSet] = {}
        self.cancel: e.CancelAsked | None = None
        self.had_got_cancel = False  # before the last restart
        self.halt: e.Halted | None = None
        self.halted_ms = 0
        self.is_reported = False
        self.end: e.RunEnded | None = None
        self._begin_round()

    def _begin_round(self) -> None:
        self.size = self.inbox_bytes = self.inbox_length = 0
        self.timeline: list[tuple[int, e.Entry]] = []
        self.decisions: list[e.Decision] = []
        self.steps: dict[int, RunStep] = {}
        self.pending: dict[int, RunStep] = {}
        self.timed: dict[int, e.Slept | e.Receiving] = {}
        self.blocked: tuple[int, ...] = ()
        self.notes = Notes()
        self.new_notes = Notes()
        """Those of the notes that no page has yet."""
        self.messages: dict[str, e.Arrived | None] = {}
        """By task, in their order. None: it was taken before the last restart."""
        self.inbox: dict[str, dict[str, e.Arrived]] = {}
        """The messages that are not taken yet, by name and task."""

    @property
    def is_opened(self) -> bool:
        return bool(self.opened.birth)

    @property
    def state(self) -> e.RunState:
        if self.end is not None:
            return "succeeded" if self.end.outcome.state == "lost" else self.end.outcome.state
        if self.halt is not None:
            return "failed" if self.halt.is_failure else "stopped"
        return "pending" if self.began is None else "running"

    @property
    def next_page_id(self) -> bytes:
        return page_id(self.run, self.opened.birth, self.pages)

    def message_for(self, wait: e.Receiving) -> e.Arrived | None:
        """Returns the oldest message of that name, unless it was stored after the wait's timeout."""
        message = next(iter(self.inbox.get(wait.name, {}).values()), None)
        return None if message is None or 0 < wait.until_ms < message.at_ms else message

    def link(self, serial: int) -> ParentLink:
        return ParentLink(self.run, self.opened.birth, serial, self.opened.workflow, self.opened.queue)

    def key_of(self, step: RunStep) -> str:
        called = step.called
        if called.kind == "submit":
            return called.key or f"{SUBMIT_KEY}{self.run}/{self.opened.birth}/{called.serial}"
        return step_key(self.link(called.serial), step.tries, called.kind == "child")

    def id_of(self, step: RunStep) -> bytes:
        return keyed_id(step.called.queue, self.key_of(step))

    def summary(self, now_ms: int, pages: int) -> HistoryRecord:
        began, failure = self.began, self.end.outcome if self.end else self.halt
        summary = e.RunSummary(
            e.FORMAT, self.opened, self.state, now_ms, pages, self.first_page, is_over=self.end is not None,
            key=began.key if began else "",
            arguments=cut_bytes(bytes(began.body), _ARGUMENTS_BYTES) if began else "",
            parent=began.parent.run if began and began.parent else "", halt=self.halt.serial if self.halt else 0,
            error=failure.error if failure else "", error_class=failure.error_class if failure else "",
        )  # fmt: skip
        return HistoryRecord(summary_id(self.run), e.encode(summary), self.opened.at_ms, pages)

    def restart(self, body: bytes, has_got_cancel: bool) -> e.Restarted:
        """Returns the entry with which the function begins again."""
        assert self.began is not None
        waiting = {task for some in self.inbox.values() for task in some}
        return e.Restarted(
            self.opened, msgspec.structs.replace(self.began, body=msgspec.Raw(body)), self.rounds + 1,
            self.serial, self.items, self.clock_ms, tuple(self.alarms.values()),
            inbox=tuple(each for task, each in self.messages.items() if each and task in waiting),
            taken=tuple(task for task in self.messages if task not in waiting)[-_TAKEN_KEPT:],
            values=tuple(self.values.values()), cancel=self.cancel, has_got_cancel=has_got_cancel,
        )  # fmt: skip

    # --- adding up ----------------------------------------------------------------------------------------------

    def add_page(self, page: HistoryRecord, entries: Sequence[e.Entry]) -> None:
        self.size += len(page.text)
        for entry in entries[-1:] if self.pages and not self.is_opened else entries:
            self.apply(entry, page.at_ms)
        self.notes.update(notes := e.notes_in(page.text))
        self.new_notes.remove(notes)
        self.pages += 1

    def apply(self, entry: e.Entry, at_ms: int) -> None:
        """Applies an entry of the page with the number ``pages``."""
        if isinstance(entry, e.Decision):
            self._decide(entry, at_ms)
        elif isinstance(entry, e.Arrival):
            self._arrive(entry)
        else:
            match entry:
                case e.Opened():
                    self.opened = entry
                case e.Began():
                    self.began = entry
                case e.Armed():
                    self.alarms[entry.at_ms] = entry
                case e.Blocked():
                    self.blocked = entry.serials
                case e.CancelAsked():
                    self.cancel = entry
                case e.Halted():
                    self.halt, self.halted_ms, self.is_reported = entry, at_ms, False
                    self.serial, self.blocked = entry.serial, ()
                case e.FailureTold():
                    self.is_reported = True
                case e.Resumed():
                    if entry.is_retry and self.halt is not None:
                        self._rewind(self.halt, at_ms)
                    self.halt = None
                case e.Restarted():
                    self._restart(entry)
                case e.RunEnded():
                    self.end, self.serial, self.blocked = entry, entry.serial, ()
                case _:
                    assert_never(entry)
        self.timeline.append((at_ms, entry))

    def _decide(self, entry: e.Decision, at_ms: int) -> None:
        self.decisions.append(entry)
        self.blocked = ()
        match entry:
            case e.Called():
                self.serial = entry.serial
                self.steps[entry.serial] = self.pending[entry.serial] = RunStep(entry, at_ms)
            case e.Slept() | e.Receiving():
                self.serial = entry.serial
                self.timed[entry.serial] = entry
            case e.Took() if (message := self.messages.get(entry.task)) is not None:
                del self.inbox[message.name][entry.task]
                self.inbox_length -= 1
                self.inbox_bytes -= len(message.value)
            case e.ValueSet():
                self.values[entry.name] = entry
            case e.Emitted():
                self.items = entry.number

    def _arrive(self, entry: e.Arrival) -> None:
        match entry:
            case e.Finished():
                step = self.steps[entry.serial]
                step.finished, step.order, step.mark = entry, len(self.timeline), max(step.mark, entry.mark)
                self.pending.pop(entry.serial, None)
            case e.Arrived():
                self.messages[entry.task] = self.inbox.setdefault(entry.name, {})[entry.task] = entry
                self.inbox_length += 1
                self.inbox_bytes += len(entry.value)
                self.heard_ms = max(self.heard_ms, entry.at_ms - 1)
            case e.Rang():
                self.clock_ms = max(self.clock_ms, entry.at_ms)
                alarm = self.alarms.pop(entry.at_ms, None)
                if alarm is not None and alarm.in_order:
                    self.heard_ms = max(self.heard_ms, entry.at_ms)

    def _rewind(self, failure: e.Halted, at_ms: int) -> None:
        self.rewinds += 1
        del self.decisions[failure.position :]
        for serial in failure.redo:
            step = self.pending[serial] = self.steps[serial]
            step.finished, step.at_ms = None, at_ms
            if not step.mark:  # a child run that has begun goes on from its own failed step
                step.tries += 1

    def _restart(self, entry: e.Restarted) -> None:
        self._begin_round()
        self.rewinds += 1
        self.first_page, self.opened, self.began = self.pages, entry.opened, entry.began
        self.rounds, self.serial, self.items = entry.rounds, entry.serial, entry.items
        self.clock_ms, self.cancel, self.had_got_cancel = entry.clock_ms, entry.cancel, entry.has_got_cancel
        self.alarms = {each.at_ms: each for each in entry.alarms}
        self.values = {each.name: each for each in entry.values}
        self.messages = dict.fromkeys(entry.taken)
        for message in entry.inbox:
            self._arrive(message)


def may_swap(ours: Sequence[e.Entry], theirs: Sequence[e.Entry]) -> bool:
    """Whether the entries of two writers add up to the same state in either order, and each stays true.

    Then the writer that came second need not read the history again. Arrivals are true whenever they are written,
    and a decision stays right if more arrives after it."""
    if not (only_arrive(ours) or only_arrive(theirs)):
        return False
    of_the_run = e.Opened | e.Restarted | e.Resumed | e.RunEnded
    return not any(isinstance(each, of_the_run) for each in (*ours, *theirs)) and not (
        _subjects(ours) & _subjects(theirs)
    )


def only_arrive(entries: Iterable[e.Entry]) -> bool:
    return all(isinstance(each, e.Arrival) for each in entries)


def _subjects(entries: Iterable[e.Entry]) -> set[object]:
    """Returns what the arrivals are about. All messages count as one subject, because their order matters."""
    return {
        each.serial if isinstance(each, e.Finished) else each if isinstance(each, e.Rang) else "messages"
        for each in entries
        if isinstance(each, e.Arrival)
    }
