"""Decides when the messages of a running Celery task are stored.

    who sends                                  the message is stored
    the task's own code, by delay and so on    at once, as in Celery. So the task may wait for it, or raise
    retry, replace, and all that Celery        with the task's end, all or none. After a failure it waits until the
    sends after the task's code has ended      task is a dead letter, and is dropped if that is executed after all
    the last member of a chord                 at once, because the result backend then forgets the chord

The last two kinds have keys that another attempt gives them again, so they run once.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from datetime import datetime

from oncekeeper import Client, KeyConflict, OncekeeperError, current_task
from oncekeeper.celery.message import ReadyMessage

_BLOCK_MAX = 65_536  # of ``together``
_running: dict[str, Sends] = {}


class Sends:
    """The messages of one attempt. ``task_id`` is Oncekeeper's. ``is_repeated``: an earlier attempt was lost."""

    def __init__(self, client: Client, task_id: str, since: datetime | None, is_repeated: bool) -> None:
        self.since = since
        self.is_repeated = is_repeated
        self.holds = False
        self._client = client
        self._task_id = task_id
        self._held: list[ReadyMessage] = []
        self._chord: tuple[str, list[ReadyMessage]] | None = None

    def __enter__(self) -> Sends:
        _running[current_task().id_text] = self
        return self

    def __exit__(self, *_: object) -> None:
        del _running[current_task().id_text]

    @contextmanager
    def holding(self) -> Iterator[None]:
        before, self.holds = self.holds, True
        try:
            yield
        finally:
            self.holds = before

    @contextmanager
    def of_chord(self, group_id: str) -> Iterator[None]:
        before, self._chord = self._chord, (group_id, [])
        try:
            yield
        finally:
            self._chord = before

    def add(self, client: Client, submit: ReadyMessage) -> None:
        if client is self._client and self._chord is not None:
            group_id, sent = self._chord
            self._once(submit, f"chord/{group_id}/{len(sent)}")
            sent.append(submit)
        elif client is self._client and self.holds:
            self._held.append(submit)
        else:
            submit.to(client, now=True)

    def store(self) -> None:
        """The task has ended without a failure, and its handler is about to return."""
        for first in range(0, len(self._held), _BLOCK_MAX):
            # Kafka has no blocks. There the keys let the next attempt store only what is missing.
            with suppress(KeyConflict), self._client.together() if self._client.has_marks else nullcontext():
                for at, submit in enumerate(self._held[first : first + _BLOCK_MAX], first):
                    submit.to(self._client, key=f"{self._task_id}/{at}")

    def store_after_failure(self) -> None:
        """The handler is about to raise."""
        for at, submit in enumerate(self._held):
            self._once(submit, f"{self._task_id}/failed/{at}", after_failure=True)

    def _once(self, submit: ReadyMessage, key: str, after_failure: bool = False) -> None:
        after = self._client.handle(self._task_id) if after_failure else None
        try:
            is_known = submit.to(self._client, now=True, key=key, after=after).was_new is False
        except KeyConflict:
            is_known = True
        if is_known and not self.is_repeated:
            # No lost attempt has sent it. So a person has retried the task, or a frozen chord was applied again.
            submit.to(self._client, now=True, after=after)


def sends_here() -> Sends | None:
    """Returns the Sends of the Celery task that runs here, if there is one."""
    if not _running:
        return None
    try:
        return _running.get(current_task().id_text)
    except OncekeeperError:
        return None
