"""Decides when the messages of a running Celery task are stored.

    who sends                                  the message is stored
    the task's own code, by delay and so on    at once, as in Celery. So the task may wait for it, or raise
    retry, replace, and all that Celery        with the task's end, all or none. After a failure it waits until the
    sends after the task's code has ended      task is a dead letter, and is dropped if that is executed after all
    the last member of a chord                 at once, because the result backend then forgets the chord

The last two kinds have keys that another attempt gives them again, so they run once.

The retry of an ordered, unique or debounced task is not stored at all. The same task is tried again, and so keeps
its place among the tasks of its value.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from oncekeeper import Client, Handle, KeyConflict, OncekeeperError, Retry, UnknownSubmit, current_task
from oncekeeper.celery.clients import persistently
from oncekeeper.celery.message import ReadyMessage

RETRIED = (
    "Celery asked for another try; after many of these, only a higher max_retries of the task allows more"
)
_BLOCK_MAX = 65_536  # of ``together``
_running: dict[str, Sends] = {}


class Sends:
    """The messages of one attempt. ``task_id`` is Oncekeeper's. ``is_repeated``: an earlier attempt was lost."""

    def __init__(self, client: Client, task_id: str, since: datetime | None, is_repeated: bool) -> None:
        self._since = since
        self.is_repeated = is_repeated
        self.holds = False
        self.doubt_reruns = False
        """Whether the task's code runs again if this attempt ends in doubt."""
        self.in_place: str | None = None
        """Celery's id of the running task, if a message with that id means another try of this very task."""
        self._has_code_ended = False
        self._again: ReadyMessage | None = None
        self._client = client
        self._task_id = task_id
        self._held: list[ReadyMessage] = []
        self._chord: tuple[str, list[ReadyMessage]] | None = None

    def __enter__(self) -> Sends:
        _running[current_task().id_text] = self
        return self

    def __exit__(self, *_: object) -> None:
        del _running[current_task().id_text]

    @property
    def since(self) -> datetime | None:
        """From when on the id of the next message may be known. What follows a task got its id before the task."""
        return self._since if self.holds or self._chord else None

    @contextmanager
    def holding(self) -> Iterator[None]:
        before = self.holds
        self.holds = True
        try:
            yield
        finally:
            self.holds = before

    @contextmanager
    def of_chord(self, name: str) -> Iterator[None]:
        before = self._chord
        self._chord = (name, [])
        try:
            yield
        finally:
            self._chord = before

    def add(self, client: Client, message: ReadyMessage) -> None:
        if client is self._client and self._chord is not None:
            name, sent = self._chord
            if self.holds:
                self.end_code()
            self._once(message, f"chord/{name}/{len(sent)}")
            sent.append(message)
        elif client is self._client and self.holds and message.celery_id == self.in_place:
            self._again = message
        elif client is self._client and self.holds:
            self._held.append(message)
        else:
            message.to(client, now=True)

    def end_code(self) -> None:
        """Call it when the task's own code has ended. From then on the task may outlast an outage of any length."""
        if not self._has_code_ended:
            self._has_code_ended = True
            current_task()._end_code()

    def await_cluster(self) -> bool:
        """Returns when the cluster's log can be reached, and says whether it could not at first."""
        tries = 0

        def ask() -> None:
            nonlocal tries
            tries += 1
            self._client.has_key(self._task_id, since=datetime.now(UTC))

        if self._client._has_index:  # other logs are no result backend
            persistently(ask)
        return tries > 1

    def forget_retry(self) -> None:
        """The task's code has asked for a retry, which must not happen. Nothing else is held while it runs."""
        self._again = None
        self._held.clear()

    def retry_if_asked(self) -> None:
        """Raises Retry if Celery has sent the task again, and that must happen in place."""
        self.end_code()
        if self._again is None:
            return
        for message in self._held:  # of ``on_retry``, for example
            with suppress(KeyConflict):
                persistently(partial(message.to, self._client, now=True))
        now = datetime.now(UTC)
        # With 0, the handler's growing ``retry_delay`` would apply.
        raise Retry(RETRIED, after=max((self._again.due or now) - now, timedelta(milliseconds=1)))

    def store(self) -> None:
        """The task has ended without a failure, and its handler is about to return."""
        for first in range(0, len(self._held), _BLOCK_MAX):
            persistently(partial(self._store_block, first))

    def _store_block(self, first: int) -> None:
        # Without marks there may be no blocks. Then the keys let the next attempt store only what is missing.
        with suppress(KeyConflict), self._client.together() if self._client.has_marks else nullcontext():
            for at, message in enumerate(self._held[first : first + _BLOCK_MAX], first):
                message.to(self._client, key=f"{self._task_id}/{at}")

    def store_after_failure(self) -> None:
        """The handler is about to raise."""
        for at, message in enumerate(self._held):
            self._once(message, f"{self._task_id}/failed/{at}", self._client.handle(self._task_id))

    def _once(self, message: ReadyMessage, key: str, after: Handle[Any] | None = None) -> None:
        may_be_known = self.is_repeated

        def is_taken() -> bool:
            nonlocal may_be_known
            try:
                is_known = message.to(self._client, now=True, key=key, after=after).was_new is False
            except KeyConflict:
                is_known = True
            except UnknownSubmit:
                may_be_known = True
                raise
            return is_known and not may_be_known

        if persistently(is_taken):
            # No lost attempt has sent it. So a person has retried the task, or a frozen chord was applied again.
            persistently(partial(message.to, self._client, now=True, after=after))


def sends_here() -> Sends | None:
    """Returns the Sends of the Celery task that runs here, if there is one."""
    if not _running:
        return None
    try:
        return _running.get(current_task().id_text)
    except OncekeeperError:
        return None
