"""Submits small batches of tasks steadily from a thread, and records the answer to each submit."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, cast

from oncekeeper.chaos.recording.events import History, SubmitFailed
from oncekeeper.chaos.strike_and_heal import now_ns
from oncekeeper.client import Client
from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import ClusterUnreachable, OncekeeperError, UnknownSubmit

MS = 1_000_000
BATCH = 5
PAUSE_S = 0.05


@dataclass(frozen=True)
class Kind:
    """A kind of task to submit: a handler, its ``on_doubt``, and the bodies, which are used in turn."""

    handler: str
    policy: str
    bodies: tuple[bytes, ...] = ()

    def body(self, number: int) -> bytes:
        return self.bodies[number % len(self.bodies)] if self.bodies else json.dumps({"n": number}).encode()


OWN = tuple(
    Kind(f"chaos.{name}", policy)
    for name, policy in (("write", "check"), ("reckon", "check"), ("drift", "check"), ("again", "rerun"))
)


class Load:
    def __init__(self, client: Client, history: History, kinds: Sequence[Kind]) -> None:
        self._client = client
        self._history = history
        self._kinds = kinds
        self._end = threading.Event()
        self._thread: threading.Thread | None = None
        self._number = 0
        self._error: Exception | None = None
        self.slowest_ns = 0
        """How long the slowest submit took, also if it failed."""

    def start(self) -> None:
        self._end.clear()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stops submitting, and waits until the thread has ended. Raises an unexpected error of the thread."""
        self._end.set()
        if self._thread is not None:
            self._thread.join(60)
            self._thread = None
        if self._error is not None:
            raise self._error

    def _run(self) -> None:
        turn = 0
        try:
            while not self._end.wait(PAUSE_S):
                self.submit(self._kinds[turn % len(self._kinds)], BATCH)
                turn += 1
        except Exception as error:  # noqa: BLE001  # raised again by stop
            self._error = error

    def submit(self, kind: Kind, count: int = 1, **options: Any) -> Ids:
        """Submits tasks and returns their ids; none if nothing was stored. The history records whether they were
        acknowledged."""
        bodies = [kind.body(self._number + at) for at in range(count)]
        self._number += count
        at_ns = now_ns()
        try:
            ids = self._send(kind, bodies, at_ns, options)
        except UnknownSubmit as error:
            self._told(cast(Ids, error.ids), kind, at_ns, options, acknowledged=False)
            return Ids()
        except (ClusterUnreachable, OncekeeperError) as error:
            fixed = tuple(options.get("ids") or ())
            self._history.refused.append(SubmitFailed(at_ns, str(error), fixed, now_ns()))
            return Ids()
        self._told(ids, kind, at_ns, options, acknowledged=True)
        return ids

    def _told(self, ids: Ids, kind: Kind, at_ns: int, options: dict[str, Any], *, acknowledged: bool) -> None:
        due_ms = options.get("due_ms", 0)
        self._history.submit(
            ids,
            kind.policy,
            acknowledged=acknowledged,
            t_ns=at_ns,
            # Convert the due time: the client uses the time of the epoch, and the history the time since the
            # machine's start.
            due_ns=now_ns() + due_ms * MS - time.time_ns() if due_ms else 0,
            returned_ns=now_ns(),
            handler=kind.handler,
        )

    def _send(self, kind: Kind, bodies: list[bytes], at_ns: int, options: dict[str, Any]) -> Ids:
        try:
            return self._client.send(kind.handler, bodies, **options)
        finally:
            self.slowest_ns = max(self.slowest_ns, now_ns() - at_ns)
