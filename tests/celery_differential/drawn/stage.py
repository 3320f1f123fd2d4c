"""The workers of one side of a case, and the ways in which its acts send, wait and look."""

from __future__ import annotations

import json
import os
import re
import signal
import uuid
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

import psutil
import psycopg
from celery import signals

from oncekeeper.chaos.harness.process_trees import family
from oncekeeper.chaos.harness.waiting import NotInTime, eventually
from tests.celery_differential.application import SCENE, app, note
from tests.celery_differential.drawn.forks import Fork
from tests.celery_differential.drawn.judge import CONNECTIONS_MAX
from tests.celery_differential.observer import WAIT_S, steady

_APPLICATION = "tests.celery_differential.drawn.application"
_ENDS = ("task_postrun", "task_revoked")
_UNCOMPARED = ("task_received", "after_task_publish", "task_sent")
"""Prefetching decides how often a task is received. The other two only repeat ``before_task_publish``."""


class Stage:
    """``given``: the socket that starts workers, their variables, and the URL of a broker's database."""

    def __init__(self, case: dict, given: dict) -> None:
        self.case = case
        self.act = "start"
        self.is_on_redis = app.conf.broker_url.startswith("redis:")
        self.seen: dict[str, object] = {}
        self.workers: dict[int, Fork] = {}
        self._given = given
        self._starts = 0
        self._written_off: set[str] = set()
        self._labels: dict[str, str] = {}  # by the texts of the tasks' ids
        self._notes: list[tuple[str, str]] = []
        self._counts: dict[str, Counter[str]] = defaultdict(Counter)  # by task, and by a note's first word
        Path("notes").touch()
        self._file = open("notes")  # noqa: SIM115 - it is read for as long as the process lives
        self._unread = ""
        self._last_seen: object = None  # by the condition that is waited for
        signals.before_task_publish.connect(_note_publish)

    # --- workers ------------------------------------------------------------------------------------------------

    def hostname(self, worker: int) -> str:
        return f"w{worker}@{SCENE}"

    def queue(self, kind: str, worker: object = "") -> str:
        return SCENE if kind == "shared" else f"{SCENE}.{kind}{worker}"

    def start(self, *workers: int) -> None:
        case = self.case
        for each in workers:
            queues = ",".join(self.queue(kind, each) for kind in ("shared", "own", "second"))
            words = f"celery -A {_APPLICATION} worker -n {self.hostname(each)} -Q {queues}"
            words += f" -P {case['pool']} -c {case['slots'][each]} --prefetch-multiplier {case['prefetch']} -l INFO"
            words += "" if case["mingles"] else " --without-mingle --without-gossip --without-heartbeat"
            env = dict(self._given["worker_env"])
            if self._given["database"]:
                env["ONCEKEEPER_CLUSTER"] += f"&application_name={SCENE}.{each}"
            self.workers[each] = Fork(self._given["forks"], words.split(), Path.cwd(), env, f"w{each}.log")
        self._starts += len(workers)
        self.until("the workers are ready", lambda: self.count(None, "worker_ready") == self._starts)
        # With a green pool, a worker is ready before it listens to commands.
        names = [self.hostname(each) for each in workers]
        self.until("they answer", lambda: len(app.control.ping(names, timeout=2)) == len(names))

    def signal(self, worker: int, name: str) -> None:
        if name == "SIGKILL":
            group = self.workers[worker].pid
            processes = family(group)
            self.workers[worker].kill()
            # The pool has inherited the worker's sockets. Redis loses the message that it sends to one.
            eventually(
                "its pool is dead", lambda: not any(_lives_in(group, each) for each in processes), WAIT_S
            )
        else:
            os.kill(self.workers[worker].pid, signal.Signals[name])

    def await_acknowledgements(self) -> None:
        """Call it before a worker stops. Redis delivers again what the worker's loop has not yet acknowledged."""
        if not self.is_on_redis:
            return
        with app.connection() as connection:
            channel = connection.default_channel

            def unacknowledged() -> set[str]:
                messages = map(json.loads, channel.client.hvals(channel.unacked_key))
                return {str(message["headers"]["id"]) for message, *_ in messages}

            self.until("all is acknowledged", lambda: unacknowledged() <= self._written_off)

    def exit_code(self, worker: int) -> int:
        code = self.workers[worker].poll(WAIT_S)
        assert code is not None, f"worker {worker} has not ended"
        del self.workers[worker]
        return code

    def ask(self, worker: int, command: str, *arguments: object, **options: object) -> object:
        """Returns the worker's reply to a method of ``app.control``."""
        asking = {"destination": [self.hostname(worker)], "timeout": WAIT_S, "reply": True}
        (reply,) = getattr(app.control, command)(*arguments, **options, **asking)
        return reply[self.hostname(worker)]

    def look_at_connections(self) -> None:
        """Celery gives each greenlet a result backend of its own, whose connections stay open until the garbage
        collector happens to run. With any broker that leaves dozens, which would hide those that a worker keeps."""
        if self.case["pool"] in ("gevent", "eventlet"):
            for worker in self.workers:
                self.ask(worker, "broadcast", "collect_garbage")
        self.see("connections", [_connections_of(each.pid) for each in self.workers.values()])
        if url := self._given["database"]:
            self._await_few_in_database(url)

    def _await_few_in_database(self, url: str) -> None:
        """A worker has more for a moment while it changes its lease."""
        with psycopg.connect(url, autocommit=True) as database:

            def are_few() -> bool:
                rows = database.execute("SELECT application_name FROM pg_stat_activity").fetchall()
                counts = [rows.count((f"{SCENE}.{each}",)) for each in self.workers]
                self._last_seen = counts
                return all(0 < each <= CONNECTIONS_MAX for each in counts)

            self.until(f"each worker has at most {CONNECTIONS_MAX} connections", are_few)

    # --- tasks --------------------------------------------------------------------------------------------------

    def id(self, part: str, kind: str = "plain") -> object:
        """Returns an id of this kind, which is the same on both sides."""
        label = f"{self.act}: {part}"
        plain = f"{SCENE}-{label}".replace(":", "").replace(" ", "-")
        unique = uuid.uuid5(uuid.NAMESPACE_OID, plain)
        made = {
            "plain": plain,
            "text of a uuid": str(unique),
            "long": plain.rjust(140, "x"),
            "not ascii": f"{plain} für 日本 %s {{0}}",
            "uuid": unique,
            "number": unique.int >> 80,
        }[kind]
        self._labels[str(made)] = label
        return made

    def send(self, part: str, queue: str, *arguments: object, task="early", kind="plain", **options) -> str:
        task_id = self.id(part, kind)
        app.tasks[task].apply_async(arguments, task_id=task_id, queue=queue, **options)
        return task_id

    def hold(self, part: str, queue: str, count: int, task="early", deed="hold") -> list[str]:
        """Sends tasks that run until ``release`` names them."""
        parts = [f"{part} {at}" for at in range(count)]
        return [self.send(each, queue, deed, f"go {self.id(each)}", task=task) for each in parts]

    def release(self, *task_ids: str) -> None:
        for each in task_ids:
            Path(f"go {each}").touch()

    def begun(self, task_ids: list[str], count: int | None = None) -> list[str]:
        """Waits until so many of the tasks have begun, by default all. Returns those, in the order of their
        starts."""
        wanted = len(task_ids) if count is None else count

        def have_begun() -> bool:
            self._last_seen = number = sum(self.count(each, "run") > 0 for each in task_ids)
            return number >= wanted

        self.until(f"{wanted} have begun", have_begun)
        return [each for each, what in self._notes if what == "run" and each in task_ids]

    def most_at_once(self, task_ids: list[str]) -> int:
        running = most = 0
        for each, what in self._notes:
            if each in task_ids:
                running += (what == "run") - what.startswith("task_postrun")
                most = max(most, running)
        return most

    def settle(self, *, but: list[str] = ()) -> None:
        """Waits until each message has been handled. A task publishes what follows it before its own end."""

        def are_handled() -> bool:
            unhandled = [
                self._labels.get(each, each)
                for each, counts in self._counts.items()
                if each not in but
                and each not in self._written_off
                and counts["before_task_publish"] + counts["requeues"] > sum(counts[end] for end in _ENDS)
            ]
            self._last_seen = unhandled
            return not unhandled

        self.until("each message is handled", are_handled)

    def write_off(self, task_id: str) -> None:
        """For a message that no worker will end."""
        self._written_off.add(task_id)

    def length(self, queue: str) -> int:
        with app.connection() as connection:
            return connection.default_channel.queue_declare(
                queue, durable=True, auto_delete=False
            ).message_count

    # --- notes --------------------------------------------------------------------------------------------------

    def see(self, aspect: str, value: object) -> None:
        self.seen[f"{self.act}: {aspect}"] = value

    def count(self, task_id: object, word: str) -> int:
        return self._counts[str(task_id)][word]

    def until(self, what: str, condition) -> None:
        def look() -> bool:
            exited = [each for each, process in self.workers.items() if process.poll() is not None]
            self._read_notes()
            found = condition()
            assert found or not exited, f"worker {exited} has exited before {what}"
            return found

        self._last_seen = None
        try:
            eventually(what, look, WAIT_S)
        except NotInTime:
            raise NotInTime(f"not in time: {what}; seen last: {self._last_seen}") from None

    def _read_notes(self) -> None:
        *lines, self._unread = (self._unread + self._file.read()).split("\n")
        for task_id, _, what in map(json.loads, lines):
            self._notes.append((str(task_id), what))
            self._counts[str(task_id)][what.split()[0]] += 1

    def collect(self) -> dict[str, object]:
        """Adds each task's effects, signals and state. Several processes write them, so they have no order."""
        self._read_notes()
        for task_id in list(self._counts):
            if (parent := task_id.removesuffix("+child")) != task_id:
                self._labels[task_id] = f"{self._labels[parent]} child"
        for task_id, label in self._labels.items():
            noted = [what for each, what in self._notes if each == task_id and what not in _UNCOMPARED]
            meta = app.backend.get_task_meta(task_id)
            self.seen[f"{label}, effects"] = noted.count("run")
            self.seen[f"{label}, signals"] = sorted(what for what in noted if what != "run")
            result = re.sub(
                r"'w\d@", "'any@", steady(repr(meta["result"]))
            )  # of the workers of a shared queue
            self.seen[f"{label}, state"] = f"{meta['status']} {result}"
        return self.seen


def _note_publish(headers, **_):
    note(headers["id"], "before_task_publish")


def _connections_of(pid: int) -> int:
    """Counts those from a worker's processes to the servers, which are its broker and its result backend."""
    sockets = set()
    for each in family(pid):
        with suppress(psutil.NoSuchProcess):
            sockets |= {
                (one.laddr, one.raddr) for one in psutil.Process(each).net_connections("tcp4") if one.raddr
            }
    return sum((far, near) not in sockets for near, far in sockets)


def _lives_in(group: int, pid: int) -> bool:
    with suppress(psutil.NoSuchProcess, ProcessLookupError):
        return os.getpgid(pid) == group and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False
