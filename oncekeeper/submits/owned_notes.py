"""Writes the notes of one attempt, and erases those that are no longer true.

A *note* is a copy in the log of one submit that a handler's attempt holds back. It does not run. If the worker
dies, and a check or a person says that the task took effect, the noted tasks are stored
(oncekeeper/submits/owned.py).
"""

from __future__ import annotations

from collections.abc import Iterable

from oncekeeper.context import CurrentTask, Holding, RunningAttempt
from oncekeeper.dedup.ids import ids_of
from oncekeeper.errors import LogUnusable, SubmitFailed, UnknownSubmit
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.submits.held import Submit, batches_of
from oncekeeper.submits.owned_records import OwnedStore, note_of


class OwnedNotes:
    """Only one thread at a time may call ``write``. Others may add to ``stale`` meanwhile."""

    def __init__(self, task: CurrentTask, attempt: RunningAttempt) -> None:
        self._task = task
        self._attempt = attempt  # says whether the submits need notes
        self.count = 0
        """How many notes were written, or may have been. It is also the number of the next one."""
        self.stale: list[int] = []
        """The numbers of the notes that the next write erases: their submits were stored or dropped, or have
        failed with an unknown outcome."""
        self._client: OwnedStore | None = None
        """The client that has written the last new note. None: there was none yet."""

    def lacking(self, submits: Iterable[Submit]) -> list[Submit]:
        """Returns those of ``submits`` that need a note, and have none."""
        if self._attempt.holding is not Holding.NOTED:
            return []
        return [each for each in submits if each.note is None and each.client.has_marks]

    def write(self, submits: Iterable[Submit]) -> None:
        """Notes those of ``submits`` that need it, and erases stale notes, all or none. Raises SubmitFailed or
        UnknownSubmit."""
        new = self.lacking(submits)
        stale = list(self.stale)
        if not new and not stale:
            return
        notes = [note_of(self._task, number, ()) for number in stale]
        for each in new:
            each.note = self.count
            self.count += 1
            notes.append(note_of(self._task, each.note, each.batches))
        if new:
            self._client = new[0].client
        assert self._client is not None, "a stale note was written before"
        try:
            self._client.with_log(lambda log: log.keep_results(notes))
        except (Unsent, UnknownAppend, LogUnusable, SubmitFailed) as error:
            for each in new:
                each.note = None
            if not isinstance(error, UnknownAppend):
                self.count -= len(new)
                raise SubmitFailed(f"nothing was stored: {error}") from error
            self.stale += range(self.count - len(new), self.count)
            ids = ids_of(task_id for batch in batches_of(new) for task_id in batch.ids)
            raise UnknownSubmit(f"the tasks may or may not exist: {error}", ids) from error
        del self.stale[: len(stale)]
