"""Stores what handlers have submitted. It tries until it succeeds, because their handlers have returned already."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Protocol

from oncekeeper.context import CurrentTask
from oncekeeper.errors import ClusterUnreachable, KeyConflict, LogUnusable, SubmitFailed, UnknownSubmit
from oncekeeper.log.port import ReturnMark, TooLarge, UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.submits.owned_records import OwnedStore, submitted_at

_AGAIN_S = 0.2  # between two tries to store what a handler has submitted
OUTAGE_S = 600.0
"""How much more time a task gets if its handler has returned, and the log cannot store what it submitted.
Otherwise a short outage of the log would put the task in doubt."""

_log = logging.getLogger("oncekeeper.client")


class _Writer(OwnedStore, Protocol):
    """The client's single tries to store tasks."""

    def wall_ms(self) -> int: ...
    def _put(self, batches: Sequence[TaskBatch]) -> int | None: ...
    def _append_once(self, batches: Sequence[TaskBatch], mark: ReturnMark) -> bool: ...


class OwnedWrites:
    def __init__(self, client: _Writer) -> None:
        self._client = client

    def put(self, batches: Sequence[TaskBatch], mark: ReturnMark | None, waiting: CurrentTask | None) -> bool:
        """See ``OwnedStore.put_owned``. Without ``waiting``, the worker is ended at the task's time limit."""
        has_warned = False
        batches = submitted_at(batches, self._client.wall_ms())
        while True:
            try:
                if mark is not None and self._client.has_marks:
                    if any(batch.keys for batch in batches):
                        batches = self._without_conflicts(batches)
                    return not batches or self._client._append_once(batches, mark)
                self._put_each(batches)
                return True
            except (
                Unsent,
                UnknownAppend,
                SubmitFailed,
                UnknownSubmit,
                LogUnusable,
                ClusterUnreachable,
            ) as error:
                if any(isinstance(each, TooLarge) for each in (error, error.__cause__)):
                    raise SubmitFailed(f"the tasks are too large to be stored: {error}") from error
                if not has_warned:
                    _log.warning("what a handler has submitted cannot be stored yet: %s", error)
                    if waiting is not None:
                        waiting.extend(OUTAGE_S)
                has_warned = True
            time.sleep(_AGAIN_S)

    def _without_conflicts(self, batches: Sequence[TaskBatch]) -> Sequence[TaskBatch]:
        """Leaves out tasks whose key another task got while the handler ran."""
        try:
            self._client.with_log(lambda log: log.known(batches))
        except KeyConflict as error:
            if len(batches) > 1:
                return [each for batch in batches for each in self._without_conflicts([batch])]
            if half := len(batches[0]) // 2:
                halves = batches[0].part(0, half), batches[0].part(half, len(batches[0]) - half)
                return [each for part in halves for each in self._without_conflicts([part])]
            _log.warning("a task was not submitted: %s", error)
            return []
        return batches

    def _put_each(self, batches: Sequence[TaskBatch]) -> None:
        """Stores tasks, except those whose key another task got in the meantime."""
        try:
            self._client._put(batches)
        except KeyConflict as error:
            if len(batches) == len(batches[0]) == 1:
                _log.warning("a task was not submitted: %s", error)
                return
            for batch in batches:
                for at in range(len(batch)):
                    self._put_each([batch.part(at, 1)])
