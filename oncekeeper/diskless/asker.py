"""Asks containers through the database (questions.py).

One thread with one connection serves all questions of its callers, however long these wait. It ends, and gives the
connection up, when nobody has asked for a while.
"""

from __future__ import annotations

import re
import secrets
import threading
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, Protocol

import msgspec

from oncekeeper.connection.api_client import Reply, was_not_carried_out
from oncekeeper.diskless.questions import ApiRequest, statements
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.errors import ClusterUnreachable, NoContainer
from oncekeeper.log.port import LogMissing

TAKE_S = 5.0
"""A question that nobody takes for so long is withdrawn. It is longer than the time between a container's polls."""
LATE_S = 1.0
"""A caller should wait this much longer than its timeout, to learn whether the question was taken."""
IDLE_S = 10.0
REQUEST_BYTES_MAX = 65 << 20
# From a new question to an old one.
_POLL_S = (0.005, 0.1)
_NOTIFIED_POLL_S = (0.05, 1.0)
_MOVED = "this cluster was moved to Raft nodes: use the variables that `oncekeeper cluster env` prints"
NO_CONTAINER = "no container runs. Start one with `oncekeeper run MODULE:APP`"


class AskingLine(Protocol):
    """An asker's way to the database. Only ``wake`` is called by other threads than the asker's."""

    schema: str
    channel: str  # on which it hears of answers
    container: str  # that asks; empty in a program
    ring: KeyRing

    def open(self) -> bool:
        """Returns whether notifications arrive. Raises LogUnusable."""
        ...

    def rows(self, statement: str, values: Sequence[Any]) -> list[tuple[Any, ...]]:
        """Raises LogUnusable."""
        ...

    def sleep(self, wait_s: float) -> None:
        """Returns early if there was a notification or a ``wake`` since the last sleep."""
        ...

    def rest(self, wait_s: float) -> None:
        """Like ``sleep``, while no question is open."""
        ...

    def wake(self) -> None: ...

    def close(self) -> None: ...


@dataclass
class OpenQuestion:
    request: ApiRequest
    container: str
    until_s: float
    reply: Future[Reply] = field(default_factory=Future)
    """Raises ClusterUnreachable."""
    maybe: bool = False  # a try without a good answer may have been carried out
    asked_s: float = 0.0
    failures: dict[str, str] = field(default_factory=dict)  # by container
    lost: list[str] = field(default_factory=list)
    """The containers that may have carried it out, without a good answer."""


class Asker:
    """Safe for threads; a forked child must make its own."""

    def __init__(self, line: AskingLine, name: str) -> None:
        """``name``: of the cluster, for errors."""
        self._line = line
        self._name = name
        self._sql = statements(line.schema)
        self._new: deque[OpenQuestion] = deque()
        self._asked: dict[int, OpenQuestion] = {}
        self._serving = threading.Lock()
        self._stays_until_s = 0.0

    def ask(self, request: ApiRequest, timeout_s: float, container: str = "") -> OpenQuestion:
        """Returns at once. Without ``container``, one after the other is asked until one can serve the request."""
        question = OpenQuestion(request, container, time.monotonic() + timeout_s)
        question.reply.set_running_or_notify_cancel()
        if not re.fullmatch(r"[!-~]+", request.method + request.path + request.token):
            self._fail(question, "path and token must be ASCII without spaces", ClusterUnreachable)
            return question
        if len(request.body or b"") > REQUEST_BYTES_MAX:
            refusal = {"error": f"body: the request has more than {REQUEST_BYTES_MAX} bytes", "field": "body"}
            question.reply.set_result(Reply(413, msgspec.json.encode(refusal)))
            return question
        self._stays_until_s = time.monotonic() + IDLE_S
        self._new.append(question)
        if not self._serving.acquire(blocking=False):
            self._line.wake()
            return question
        try:
            threading.Thread(target=self._run, name="oncekeeper-questions", daemon=True).start()
        except RuntimeError:  # an interpreter that is shutting down starts no threads
            self._stays_until_s = 0.0
            self._run()
        return question

    def close(self) -> None:
        """Gives the connection up as soon as no question is open."""
        self._stays_until_s = 0.0
        self._line.wake()

    def _run(self) -> None:
        while True:
            try:
                self._serve()
            except LogMissing as error:
                self._fail_all(error, NoContainer)
            except Exception as error:  # noqa: BLE001 - the callers raise it, and would else wait in vain
                self._fail_all(error, ClusterUnreachable)
            finally:
                self._line.close()
                self._serving.release()
            if not self._new or not self._serving.acquire(blocking=False):
                return

    def _serve(self) -> None:
        while self._new or self._asked or time.monotonic() < self._stays_until_s:
            if not (self._new or self._asked):
                self._line.rest(self._stays_until_s - time.monotonic())
                continue
            least_s, most_s = _NOTIFIED_POLL_S if self._line.open() else _POLL_S
            if self._asked:
                self._collect()
            for _ in range(len(self._new)):
                self._post(self._new.popleft())
            if self._asked:
                now_s = time.monotonic()
                asked = self._asked.values()
                age_s = now_s - max(each.asked_s for each in asked)
                left_s = min(each.until_s for each in asked) - now_s
                self._line.sleep(min(max(least_s, age_s / 2), most_s, left_s))

    def _post(self, question: OpenQuestion) -> None:
        line = self._line
        question.asked_s = time.monotonic()
        if (left_s := question.until_s - question.asked_s) <= 0:
            self._fail(question, "no answer in time")
            return
        self._asked[number := secrets.randbits(63)] = question
        (text,) = line.ring.seal([(b"", msgspec.msgpack.encode(question.request))])
        whom = question.container, list(question.failures)
        values = number, *whom, text, left_s, line.channel, line.container
        ((is_asked, is_moved),) = line.rows(self._sql.ask, values)
        if is_asked:
            return
        del self._asked[number]
        if is_moved:
            self._fail(question, _MOVED, ClusterUnreachable)
        else:
            self._fail(question, "it has ended" if question.container else NO_CONTAINER)

    def _collect(self) -> None:
        now_s = time.monotonic()
        asked = self._asked
        over = [number for number, each in asked.items() if now_s >= each.until_s]
        late = [number for number, each in asked.items() if now_s >= each.asked_s + TAKE_S]
        for number, taker, status, answer in self._line.rows(self._sql.collect, (list(asked), over, late)):
            reply = None if status is None else Reply(status, self._line.ring.open(answer))
            self._ended(asked.pop(number), taker, reply)

    def _ended(self, question: OpenQuestion, taker: str | None, reply: Reply | None) -> None:
        """``taker`` is empty if the database has lost the question."""
        if taker is None:
            nobody = "no container answers: all are paused or overloaded, or were killed a moment ago"
            self._fail(question, "no answer in time" if question.container else nobody)
        elif reply is None:
            question.maybe = True
            question.lost.append(taker)
            self._new.append(question)  # all requests of the API can safely be repeated
        elif reply.status < 500 or question.container:
            question.reply.set_result(reply)
        else:
            if not was_not_carried_out(reply.status, reply.refusal()):
                question.maybe = True
                question.lost.append(taker)
            question.failures[taker] = f"{taker}: {reply.refusal().get('error')}"
            self._new.append(question)

    def _fail(
        self,
        question: OpenQuestion,
        why: str,
        kind: type[ClusterUnreachable] = NoContainer,
        cause: Exception | None = None,
    ) -> None:
        if question.failures:
            why = f"no container can serve this ({'; '.join(question.failures.values())})"
            kind = ClusterUnreachable
        error = kind(why if question.container or why.startswith(self._name) else f"{self._name}: {why}")
        error.maybe = question.maybe
        error.__cause__ = cause
        question.reply.set_exception(error)

    def _fail_all(self, error: Exception, kind: type[ClusterUnreachable]) -> None:
        new = [self._new.popleft() for _ in range(len(self._new))]
        asked = self._asked.values()
        self._asked = {}
        for question in asked:
            question.maybe = True
        for question in (*asked, *new):
            self._fail(question, str(error), kind, error)
