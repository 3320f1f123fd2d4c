"""What drawn applications call to write down what they do, and to bring about their mishaps.

All processes append to one file, a line of JSON with each write. The nodes know nothing of this file, nor of
the table ``effects``, which has the effects of handlers with ``checks.sql``. The partner writes to the file, too.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from pathlib import Path
from typing import Any, NoReturn

from sqlalchemy import TextClause, text

from oncekeeper import Found, GiveUp, Handle, InDoubt, current_task
from oncekeeper.connection.discovery import CA_VARIABLE, TOKEN_VARIABLE, find_cluster
from tests.applications.plan import SILENT
from tests.support.late_bank import answer_to

NODE_VARIABLE = "DRAWN_NODE"
WORKER_VARIABLE = "DRAWN_WORKER"  # the name of a remote worker
OLD_VARIABLE = "DRAWN_OLD_CODE"
TABLES = """
    CREATE TABLE effects (job text, n int, token text, at float DEFAULT extract(epoch FROM clock_timestamp()));
    CREATE TABLE pairs (token float UNIQUE DEFERRABLE INITIALLY DEFERRED)"""
FAILS_AT_COMMIT = text("INSERT INTO pairs SELECT r FROM random() r, generate_series(1, 2)")
PULLED_WORK_S = 8  # how long a program goes on with a task whose node was killed
HASTY_S = 0.5  # the timeout of a request that is planned to get no answer
PATIENT_S = 120

pulled: ContextVar[tuple[str, str, int]] = ContextVar("pulled")
"""In a program that has pulled a task: the task's id, and the name and pid of the node."""

_pool = ThreadPoolExecutor(4)  # all handlers of a process share it
_effects_pool = ThreadPoolExecutor(16)  # its calls may wait for those of the other pool


class Undo(Exception):
    """Ends a block or a transaction, and is caught outside of it."""


class Busy(Exception):
    """For ``retry_on``."""


class Declined(Exception):
    """For ``give_up_on``."""


class Unsure(Exception):
    """For ``doubt_on``."""


def deployed[T](old: T, new: T) -> T:
    return old if os.environ.get(OLD_VARIABLE) else new


def in_pool[T](call: Callable[[], T]) -> T:
    return _pool.submit(call).result()


def in_thread[T](call: Callable[[], T]) -> T:
    answer: Future[T] = Future()

    def work() -> None:
        try:
            answer.set_result(call())
        except Exception as error:  # noqa: BLE001 - the caller gets it
            answer.set_exception(error)

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    return answer.result()


class Witness:
    def __init__(self, folder: Path, partner_url: str = "", closed_url: str = "") -> None:
        self.folder = folder
        self.partner_url = partner_url
        self.closed_url = closed_url
        self.path = folder / "seen.jsonl"

    def write(self, what: str, job: str, n: int, **more: object) -> None:
        line = json.dumps({"what": what, "job": job, "n": n, **more, "at": time.time()})
        with self.path.open("ab", buffering=0) as file:
            file.write(line.encode() + b"\n")

    def find(self, what: str, job: str, n: int) -> list[dict[str, Any]]:
        start = json.dumps({"what": what, "job": job, "n": n})[:-1].encode() + b","
        rests = self.path.read_bytes().split(start)[1:]
        return [json.loads(start + rest[: rest.index(b"\n")]) for rest in rests if b"\n" in rest]

    def wait_for(self, what: str) -> None:
        while not self.find(what, "", 0):
            time.sleep(0.2)

    def submitted(self, job: str, by: str, handles: Iterable[Handle[Any]]) -> list[Handle[Any]]:
        found = list(handles)
        self.write("submit", job, 0, by=by, ids=[handle.id for handle in found])
        return found

    def asks(self, job: str, n: int, gap_s: float = 0) -> int:
        """Notes that a task is about to be submitted, and returns ``n``."""
        time.sleep(gap_s * bool(n))
        self.write("asks", job, n)
        return n

    def run(self, job: str, n: int, by: str) -> Run:
        return Run(self, job, n, by)

    def look_for_effect(
        self, job: str, n: int, parts: int = 1, at_partner: bool = False, flaw: str = ""
    ) -> Found | bool | None:
        """A check as a newcomer writes it: it looks once. It cannot tell if it finds only a part of the effect."""
        if flaw == "never tells" or (flaw and not self.find("look", job, n)):
            self.write("look", job, n, found=None)
            if flaw == "raises once":
                raise KeyError("as planned")
            return None
        if at_partner:
            tokens = json.loads(answer_to(f"{self.partner_url}/{job}/{n}"))
        else:
            tokens = {line["part"]: line["token"] for line in self.find("effect", job, n)}
        found = {0: False, parts: True}.get(len(tokens))
        self.write("look", job, n, found=found)
        return Found(next(iter(tokens.values()))) if found else found


class Run:
    """One call of a handler. Its ``token`` is in its effect, its result, and the tasks that it submits."""

    def __init__(self, witness: Witness, job: str, n: int, by: str) -> None:
        self._witness = witness
        self._job = job
        self._n = n
        self._by = by
        self.token = os.urandom(4).hex()
        self.submitted = witness.submitted
        self._planned: BaseException | None = None
        self._planned_name = ""
        self._silence_s = HASTY_S

    def _write(self, what: str, **more: object) -> None:
        self._witness.write(what, self._job, self._n, token=self.token, **more)

    def __enter__(self) -> Run:
        task_id, self._node, pid = pulled.get(None) or (
            current_task().id_text,
            os.environ.get(WORKER_VARIABLE) or os.environ[NODE_VARIABLE],
            os.getpid(),
        )
        self._fence = 0 if pulled.get(None) else current_task().fence
        self._write("start", by=self._by, id=task_id, pid=pid, on=self._node)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            self._write("end", how="returned")
        elif type(error) is type(self._planned):  # asyncio makes a copy of a thread's TimeoutError
            how = {GiveUp: "gave up", InDoubt: "doubted"}.get(type(error), "raised")
            self._write("end", how=how, error=self._planned_name, text=repr(error)[:80])
        else:
            how = "failed" if isinstance(error, Exception) else "stopped"
            self._write("end", how=how, error=repr(error)[:300])

    @property
    def number(self) -> int:
        """1 in the first run of a task. It does not rely on the attempts that the cluster counts."""
        return len(self._witness.find("start", self._job, self._n))

    @property
    def has_wished(self) -> bool:
        """Whether any run of the task has asked for a fault. The first may die before it gets so far."""
        return bool(self._witness.find("wish", self._job, self._n))

    def effect(self, part: int) -> None:
        self._write("effect", part=part)

    def order(
        self, part: int, client: Callable[..., None], first_answers: tuple[str, ...] = (), **options: int
    ) -> None:
        """Has the partner book a part of the effect. ``first_answers``: what it does in the first run."""
        answers = first_answers if self.number == 1 else ()
        is_down = "down" in answers
        self._write("order", part=part, answer="down" if is_down else "")
        url = self._witness.closed_url if is_down else self._witness.partner_url
        url += f"/{self._job}/{self._n}/{self.token}/{part}/{'-'.join(answers) or 'ok'}"
        try:
            client(
                url, PATIENT_S, PATIENT_S if set(SILENT).isdisjoint(answers) else self._silence_s, **options
            )
        except Exception as error:
            if answers:
                self._planned = error
                self._planned_name = "request"
            raise

    def during_request(self, fault: Callable[[], object]) -> None:
        """Brings about a fault as soon as the partner has got a request, for whose answer the handler waits."""
        self._silence_s = PATIENT_S

        def wait() -> None:
            while not self._witness.find("request", self._job, self._n):
                time.sleep(0.05)
            fault()

        threading.Thread(target=wait, daemon=True).start()

    def in_pool[T](self, call: Callable[[], T]) -> T:
        return _effects_pool.submit(call).result()

    def in_thread[T](self, call: Callable[[], T], writes_rows: bool = False) -> T:
        if writes_rows:
            self._write("own thread")
        return in_thread(call)

    def is_followed_by(self, successor: Handle[Any]) -> None:
        self._write("successor", id=successor.id)

    def row(self, token: str) -> TextClause:
        return text("INSERT INTO effects VALUES (:job, :n, :token)").bindparams(
            job=self._job, n=self._n, token=token
        )

    def read_results(self, handler: Any) -> None:
        results = current_task().after.results(handler, default=None)
        self._write("results", of=handler.__name__, results=results)

    sleep = staticmethod(time.sleep)

    def fail(self, kind: type[Exception]) -> NoReturn:
        self._planned = kind("as planned")
        self._planned_name = kind.__name__
        raise self._planned

    def crash(self) -> NoReturn:
        self._write("crash", fence=self._fence)
        os._exit(1)

    def crash_after_submit(self) -> None:
        """Ends the process when its next submit has returned, before the ids are written down."""
        self.submitted = lambda *_: self.crash()

    def crash_later(self, calls: int) -> None:
        """Ends the process when this thread has called so many more functions: while the worker stores what the
        handler has left, or soon after. An idle thread may get there only in another task, which must not be one of
        extras.py."""
        had_extras = bool(self._witness.find("extras", "", 0))

        def count(frame: object, event: str, argument: object) -> None:
            nonlocal calls
            calls -= event == "call"
            if not calls and had_extras == bool(self._witness.find("extras", "", 0)):
                self.crash()

        sys.setprofile(count)

    def have_node_killed(self) -> None:
        self._ask_for("kill")
        time.sleep(PULLED_WORK_S)  # a worker dies with its node

    def have_node_frozen_then_killed(self) -> None:
        """The handler goes on and ends, but the node does not learn that before it dies."""
        self._ask_for("freeze")

    def have_node_stopped(self) -> None:
        """As for an upgrade: the node lets its running tasks end."""
        self._ask_for("stop")

    def have_connections_cut(self) -> None:
        """PostgreSQL ends all connections of nodes and workers, as it does when it restarts."""
        self._ask_for("cut")

    def _ask_for(self, fault: str) -> None:
        self._write("wish", fault=fault, node=self._node)
        while not self._witness.find("granted", self._job, self._n):
            time.sleep(0.05)

    def wait_to_be_stopped(self) -> NoReturn:
        self._write("waits")
        while True:
            time.sleep(0.05)

    async def wait_to_be_stopped_async(self) -> None:
        self._write("waits")
        await asyncio.Event().wait()


def addresses_of(directory: Path) -> str:
    """Returns the addresses of a cluster's nodes, and gives this process its token and its authority."""
    cluster = find_cluster(directory)
    os.environ[TOKEN_VARIABLE] = cluster.token
    os.environ[CA_VARIABLE] = cluster.ca
    return ",".join(cluster.urls)
