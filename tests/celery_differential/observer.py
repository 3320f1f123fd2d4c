"""Drives the workers of one scene, and collects what each case has caused."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

from celery import states

from oncekeeper.chaos.harness.waiting import eventually
from tests.celery_differential.application import SCENE, app

WAIT_S = float(os.environ.get("ONCE_TEST_WAIT_S", 90))
CELERY = [sys.executable, "-m", "celery", "-A", "tests.celery_differential.application"]
_OF_EVENTS = "name args retries queue root_id parent_id exception terminated signum expired requeue"


class Observer:
    def __init__(self, options: str) -> None:
        self.case = "worker"
        self.hostname = f"{SCENE}@here"
        self.asking = {"destination": [self.hostname], "timeout": WAIT_S}
        self.inspect = app.control.inspect(**self.asking)
        self.events: list[dict[str, Any]] = []
        self.seen: dict[str, dict[str, Any]] = defaultdict(dict)
        self._options = options.split()
        self._sent: set[str] = set()
        self._workers: list[subprocess.Popen[bytes]] = []
        receiver = app.events.Receiver(app.connection(), handlers={"*": self.events.append})
        listens = threading.Event()
        receiver.on_consume_ready = lambda *_, **__: listens.set()
        threading.Thread(target=receiver.capture, daemon=True).start()
        self.until("it listens to events", listens.is_set)

    @property
    def worker(self) -> subprocess.Popen[bytes]:
        return self._workers[-1]

    def start(self) -> None:
        command = [*CELERY, "worker", "-E", "-n", self.hostname, *self._options]
        with open("output", "a") as output:
            self._workers.append(subprocess.Popen(command, stdout=output, stderr=output, process_group=0))
        self.until("it is ready", lambda: self.noted(None).count("worker_ready") == len(self._workers))

    def stop(self) -> None:
        """Lets the worker finish all that it has sent, and publish its events. Then stops it."""
        self.case = "worker"
        self.heard(self.send("return", part="last but one"), "task-succeeded")
        for task_id, _, what in self._notes():
            if what == "after_task_publish":
                self.ended(task_id)
        self.until("each repeated message has started", self._have_repeats_started)
        self.heard(self.send("return", part="last"), "task-succeeded")
        self.worker.terminate()
        self.see(exit_code=self.worker.wait(WAIT_S), files=sorted(map(str, Path().glob("*.pid"))))

    def _have_repeats_started(self) -> bool:
        """After a hard time limit, Celery's main process sends each errback twice under one id. The id's state
        shows only the first. And a later task of another handler may pass the second, if that needs more room."""
        notes = self._notes()
        sent = Counter(each for each, place, what in notes if (place, what) == ("main", "after_task_publish"))
        started = Counter(each for each, _, what in notes if what == "task_prerun")
        return all(started[each] >= count for each, count in sent.items() if count > 1)

    def kill(self) -> None:
        for each in self._workers:
            with suppress(ProcessLookupError):
                os.killpg(each.pid, signal.SIGKILL)
            each.wait()

    def command(self, *words: str) -> list[object]:
        ran = subprocess.run([*CELERY, *words], capture_output=True, text=True, timeout=WAIT_S, check=False)
        return [ran.returncode, ran.stdout]

    def id(self, part: str = "") -> str:
        self._sent.add(made := f"{SCENE}:{self.case}:{part}")
        return made

    def signature(self, *arguments: object, task: str = "early", part: str = "", **options: Any) -> Any:
        return app.signature(task, arguments, task_id=self.id(part), **options)

    def send(self, *arguments: object, **options: Any) -> str:
        return self.signature(*arguments, **options).delay().id

    def linked(self, *arguments: object, **options: Any) -> str:
        """Sends a task with a callback, and with both kinds of errback."""
        errbacks = [self.signature(task="echo", part="errback"), app.signature("inline_errback")]
        return self.send(
            *arguments, link=self.signature(task="echo", part="link"), link_error=errbacks, **options
        )

    def see(self, **values: object) -> None:
        self.seen[self.case] |= values

    def until(self, what: str, condition: Any, seconds: float = WAIT_S) -> Any:
        def look() -> Any:
            has_exited = self._workers and self.worker.poll() is not None
            found = condition()
            assert found or not has_exited, f"the worker has exited before {what}"
            return found

        return eventually(what, look, seconds)

    def ended(self, task_id: str) -> Any:
        self.until(f"{task_id} has ended", lambda: self.state(task_id) in states.READY_STATES)
        return app.backend.get_result(task_id)

    def measured(self, task_id: str) -> Any:
        """Returns a result that differs in each run, and leaves it out of the comparison."""
        self._sent.remove(task_id)
        return self.ended(task_id)

    def state(self, task_id: str) -> str:
        return app.backend.get_state(task_id)

    def reached(self, task_id: str | None, what: str = "run") -> Any:
        self.until(
            f"{task_id} has {what}", lambda: any(each.startswith(what) for each in self.noted(task_id))
        )
        return task_id

    def heard(self, task_id: str, kind: str, seconds: float = WAIT_S) -> None:
        wanted = {"uuid": task_id, "type": kind}.items()
        self.until(
            f"{task_id} has {kind}", lambda: any(wanted <= each.items() for each in self.events), seconds
        )

    def noted(self, task_id: str | None) -> list[str]:
        return [what for each, _, what in self._notes() if each == task_id]

    def _notes(self) -> list[Any]:
        with open("notes", "a+") as file:
            file.seek(0)
            return [json.loads(line) for line in file if line.endswith("\n")]

    def collect(self) -> dict[str, dict[str, Any]]:
        """Returns the observations by case. Each list is in the order of one process.

        The arrival of a retry races with the end of the try before it, so arrivals have lists of their own."""

        def add(task_id: str, aspect: str, value: object) -> None:
            if task_id.startswith(f"{SCENE}:"):
                _, case, part = task_id.split(":")
                self.seen[case].setdefault(f"{part} {aspect}".strip(), []).append(value)

        for task_id, place, what in self._notes():
            add(
                task_id or f"{SCENE}:worker:",
                f"arrivals in {place}" if what == "task_received" else place,
                what,
            )
        self.seen["worker"].get("child", []).sort()  # there are several
        for event in list(self.events):
            kind = event["type"]
            fields = (f"{name}={steady(event[name])}" for name in _OF_EVENTS.split() if name in event)
            aspect = kind if kind in ("task-sent", "task-received") else "events"
            add(event.get("uuid", ""), aspect, " ".join((kind, *fields)))
        for task_id in self._sent:
            meta = app.backend.get_task_meta(task_id)
            add(task_id, "state", f"{meta['status']} {steady(repr(meta['result']))}")
        for seen in self.seen.values():
            seen.get("task-sent", []).sort()  # by several processes
        return self.seen


def steady(value: object) -> str:
    return re.sub(r"(Job:|'pid':) \d+", r"\1 N", str(value))
