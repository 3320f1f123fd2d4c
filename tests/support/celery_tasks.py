"""A Celery application and a node that runs it. Each task writes its effect into
a file, where the tests count it."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from celery import Celery, Task, chord, signals
from celery.backends.filesystem import FilesystemBackend
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded

from tests.support import late_bank

HOME = "ONCE_TEST_CELERY"


def write(home: Path, line: str) -> None:
    with open(home / "effects", "a") as file:
        file.write(f"{line}\n")


def die_once(home: Path, trap: str) -> None:
    """Kills this process if a test has set the trap."""
    try:
        (home / f"trap {trap}").unlink()
    except FileNotFoundError:
        return
    os.kill(os.getpid(), signal.SIGKILL)


class CountingFiles(FilesystemBackend):
    """Counts the members of chords as the backends for caches do."""

    implements_incr = True

    def apply_chord(self, header: Any, body: Any, **options: Any) -> None:
        self._apply_chord_incr(header, body, **options)

    def incr(self, key: bytes) -> int:
        with open(self._filename(key), "ab") as file:
            file.write(b"+")
            return file.tell()


class FailingFiles(FilesystemBackend):
    """Cannot store a task's success if a test has set the trap, as if a connection were lost."""

    def _store_result(self, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any) -> Any:
        if state == "SUCCESS" and (trap := Path(os.environ[HOME], f"trap storing {result}")).exists():
            trap.unlink()
            raise ConnectionError("the result backend is away")
        return super()._store_result(task_id, result, state, *args, **kwargs)


def celery_of(home: Path) -> Celery:
    app = Celery("shop", set_as_current=False)
    app.conf.update(json.loads((home / "settings.json").read_text()))

    def task(**options: Any) -> Any:
        return lambda code: app.task(**{"name": code.__name__, "shared": False, **options})(code)

    def step(*before: Any, name: str) -> str:
        die_once(home, f"before {name}")
        write(home, f"{name} {list(before)}")
        die_once(home, f"after {name}")
        return name

    def was_written(*_: Any, name: str) -> bool:
        return any(line.startswith(f"{name} ") for line in (home / "effects").read_text().splitlines())

    task(name="held")(step)
    task(name="late", acks_late=True)(step)
    task(name="checked", on_doubt=was_written, absent_after=0)(step)
    task(name="unsure", on_doubt=lambda *_, name: None)(step)
    task(name="odd name/ü", rate_limit="100/s")(step)

    def pay(url: str) -> None:
        late_bank.charge(url)

    retried = {"autoretry_for": (OSError,), "default_retry_delay": 0}
    task(name="pay", on_doubt=late_bank.is_charged)(pay)
    task(name="pay_again", on_doubt=late_bank.is_charged, doubt_on=OSError, absent_after=3, **retried)(pay)
    task(name="pay_in_order", on_doubt=late_bank.is_charged, per="url", ordered=True, **retried)(pay)
    task(name="pay_unchecked", doubt_on="no_answer", **retried)(pay)

    @task()
    def errback(name: str) -> None:
        """With only one parameter, Celery sends an errback as a task. Otherwise it calls it."""
        write(home, f"{name} []")

    @task()
    def echo(value: Any) -> Any:
        return value

    @task()
    def describe(value: Any) -> str:
        return repr(value) if len(repr(value)) < 1000 else str(len(value))

    @task(bind=True)
    def request(self: Task) -> Any:
        return [self.request.headers, self.request.delivery_info, self.request.hostname]

    @task(acks_late=True)
    def fail(*_: Any, name: str, child: bool = False) -> None:
        write(home, f"{name} fails")
        if child:
            app.tasks["held"].delay(name=f"{name}-child")
        if not (home / f"mended {name}").exists():
            raise KeyError(name)

    @task(bind=True, acks_late=True, autoretry_for=(OSError,), default_retry_delay=0)
    def flaky(self: Task, name: str) -> int:
        write(home, f"{name} {self.request.retries}")
        if self.request.retries < 2:
            raise OSError(name)
        return self.request.retries

    @task(bind=True, acks_late=True)
    def refuse(self: Task, how: str) -> str:
        if self.request.delivery_info["redelivered"]:
            return "redelivered"
        raise Ignore() if how == "ignore" else Reject(how, requeue=how == "requeue")

    @task(acks_late=True)
    def crash() -> None:
        write(home, "crash now")
        os.kill(os.getpid(), signal.SIGKILL)

    @task()
    def leave() -> None:
        raise SystemExit(1)

    @task()
    def parent() -> Any:
        return echo.delay("child").get(timeout=60, interval=0.02, disable_sync_subtasks=False)

    @task()
    def wait(name: str, stubborn: bool = False) -> str:
        has_begun = False
        while True:
            try:  # the signal may come at any line once the test has seen the effect
                if not has_begun:
                    has_begun = True
                    write(home, f"{name} waits")
                while not (home / f"go {name}").exists():
                    time.sleep(0.02)
                return "gone"
            except SoftTimeLimitExceeded:
                return "soft"
            except BaseException:
                if not stubborn:
                    raise

    def wait_for(name: str) -> None:
        while not (home / f"go {name}").exists():
            time.sleep(0.02)

    def hang(name: str) -> None:
        write(home, f"{name} hangs")
        libc = ctypes.CDLL(None)
        mutex = ctypes.create_string_buffer(64)
        for _ in range(2):
            libc.pthread_mutex_lock(mutex)

    task(name="hang", time_limit=1)(hang)
    task(name="hang_late", time_limit=1, acks_late=True)(hang)
    task(name="requeued", acks_late=True, reject_on_worker_lost=True)(step)
    task(name="for_a_person", on_doubt="hold")(step)

    def has_arrived(name: str, how: str, after_s: float | None) -> bool | None:
        if (home / f"unsure {name}").exists():
            return None
        return after_s is not None and time.time() >= (home / f"sent {name}").stat().st_mtime + after_s

    @task(on_doubt=has_arrived, absent_after=4)
    def transfer(name: str, how: str, after_s: float | None) -> None:
        """Its check sees the effect only ``after_s`` later, or never."""
        write(home, f"{name} sent")
        (home / f"sent {name}").touch()
        if how != "hangs":
            raise SystemExit(1) if how == "exits" else TimeoutError("timed out")
        wait_for(name)

    @task(on_doubt=lambda name: was_written(name=name), absent_after=0)
    def delegate(name: str) -> None:
        """Its effect is that of a program which has left its session and its environment."""
        script = f"echo {name}-began $PPID $$ >> effects; until [ -e 'go {name}' ]; do sleep 0.05; done"
        command = ["/bin/sh", "-c", f"{script}; echo {name} done >> effects"]
        subprocess.run(command, cwd=home, env={}, start_new_session=True, check=True)

    @task()
    def launch(name: str) -> None:
        """Leaves a program that is no child of its process."""
        script = f"(until [ -e 'go {name}' ]; do sleep 0.05; done; echo {name} lives >> effects) &"
        subprocess.run(["/bin/sh", "-c", script], cwd=home, start_new_session=True, check=True)

    @task()
    def daemonize(name: str) -> None:
        """Leaves a fork, which sends one task at once, and one after the test has let it go on."""
        if (child := os.fork()) == 0:
            try:
                os.setsid()
                if os.fork() == 0:
                    quick.delay(f"{name}-early")
                    wait_for(name)
                    quick.delay(f"{name}-late")
                    write(home, f"{name} sent")
            finally:
                os._exit(0)
        os.waitpid(child, 0)

    @task()
    def unserializable(name: str) -> object:
        write(home, f"{name} done")
        return object()

    @task()
    def quick(name: str) -> None:
        if (trap := home / "trap slow").exists():
            trap.unlink()
            delegate.run("slow")
        else:
            write(home, f"{name} done")

    @task(bind=True, per="account", ordered=True, acks_late=True, default_retry_delay=0.2)
    def post(self: Task, entry: str, account: str = "main", **how: Any) -> str:
        write(home, f"{account} {entry}{self.request.retries}")
        die_once(home, f"posting {entry}")
        if how.get("fails") and not (home / f"mended {entry}").exists():
            raise KeyError(entry)
        if self.request.retries < how.get("retries", 0):
            raise self.retry(**how.get("options", {}))
        if how.get("replaces"):
            return self.replace(echo.s(1))
        if how.get("requeues") and not self.request.delivery_info["redelivered"]:
            raise Reject(entry, requeue=True)
        return entry

    @task(per="account", ordered=True, if_dead="run", autoretry_for=(OSError,), default_retry_delay=0)
    def audit(account: str, is_broken: bool = False) -> None:
        write(home, f"{account} audit")
        if is_broken:
            raise OSError(account)

    @task(bind=True, unique="unfinished", ignore_result=True, default_retry_delay=0)
    def index(self: Task, name: str, depth: int = 1) -> None:
        write(home, f"{name} {depth}/{self.request.retries}")
        wait_for(name)
        if not self.request.retries:
            raise self.retry()

    @task(per="name", unique="waiting", ignore_result=True)
    def refresh(name: str, text: str) -> None:
        write(home, f"{name} {text}")

    @task(per="name", debounce="5s", ignore_result=True)
    def draft(name: str, text: str) -> None:
        write(home, f"{name} {text}")

    @task(per="tenant", concurrency=1)
    def export(tenant: Any, name: str) -> None:
        write(home, f"exports {name}")
        wait_for(name)

    if url := app.conf.get("shop_database"):
        from sqlalchemy import create_engine, text

        from oncekeeper import checks

        engine = create_engine(url)

        @task(on_doubt=checks.sql(engine))
        def book(*_: Any, name: str) -> None:
            with engine.begin() as transaction:
                transaction.execute(text("INSERT INTO bookings VALUES (:name)"), {"name": name})
                die_once(home, f"before {name}")
            die_once(home, f"after {name}")

        @task(on_doubt=checks.sql(engine), **retried)
        def book_and_fail(name: str) -> None:
            book.run(name=name)
            raise OSError(name)

        from sqlalchemy.orm import Session

        session = Session(create_engine("sqlite://"))

        def commit_late(kwargs: Any, **_: Any) -> None:
            try:
                if kwargs.get("commits"):
                    session.commit()
                if kwargs.get("hangs"):
                    wait_for(kwargs["name"])
                session.execute(text("INSERT INTO missing VALUES (1)"))
                session.commit()
            finally:
                session.close()

        def leave_open(name: str, hangs: bool = False, commits: bool = False) -> None:
            write(home, f"{name} wrote")
            session.execute(text("CREATE TABLE IF NOT EXISTS notes (name)"))
            session.execute(text("INSERT INTO notes VALUES (1)"))

        for name, acks_late in (("leave_open", False), ("leave_open_late", True)):
            leaving = task(name=name, acks_late=acks_late, lazy=False)(leave_open)
            signals.task_postrun.connect(commit_late, sender=leaving, weak=False)

    class Base(Task):
        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            return ["base", super().__call__(*args, **kwargs)]

        def on_success(self, result: Any, task_id: str, *_: Any) -> None:
            write(home, f"{task_id} on_success")

    @task(base=Base, bind=True)
    def based(self: Task) -> str:
        return self.request.id

    return app


def _listen(home: Path) -> None:
    def told(signal: Any, **_: Any) -> None:
        write(home, f"signal {signal.name}")

    def revoked(request: Any, terminated: bool, expired: bool, **_: Any) -> None:
        write(home, f"{request.id} revoked {terminated=} {expired=}")

    def sending(body: Any, **_: Any) -> None:
        die_once(home, f"sending {body[1].get('name')}")

    def sent(body: Any, **_: Any) -> None:
        die_once(home, f"sent {body[1].get('name')}")

    def ended(kwargs: Any, **_: Any) -> None:
        die_once(home, f"ended {kwargs.get('name')}")

    for name in ("init", "process_init", "ready", "process_shutdown", "shutdown"):
        getattr(signals, f"worker_{name}").connect(told, weak=False)
    signals.task_revoked.connect(revoked, weak=False)
    signals.before_task_publish.connect(sending, weak=False)
    signals.after_task_publish.connect(sent, weak=False)
    signals.task_postrun.connect(ended, weak=False)


class Shop:
    """What a test sees: the application as a sender has it, and its effects."""

    def __init__(self, home: Path, is_remote: bool = False) -> None:
        self.home = home
        self.is_remote = is_remote
        self.hostname = f"celery@{socket.gethostname() if is_remote else 'n1'}"
        self.app = celery_of(home)

    @cached_property
    def client(self) -> Any:
        from oncekeeper import Client

        return Client(self.home / "oncekeeper-data")

    def __getattr__(self, name: str) -> Any:
        return self.app.tasks[name]

    def effects(self, name: str) -> list[str]:
        """Returns the lines that begin with this word, without it."""
        lines = (line.partition(" ") for line in (self.home / "effects").read_text().splitlines())
        return [rest for first, _, rest in lines if first == name]

    def set(self, name: str) -> None:
        (self.home / name).touch()

    def command(self, *arguments: str) -> Any:
        from tests.support.cli_shop import oncekeeper

        return oncekeeper(self.home, *arguments)


@contextmanager
def running_shop(
    home: Path, log: dict[str, Any] | None = None, is_remote: bool = False, **settings: Any
) -> Iterator[Shop]:
    from unittest.mock import patch

    from oncekeeper.node.cluster.directory import create
    from tests.support.places import place_settings, remote_workers

    data = home / "oncekeeper-data"
    (home / "effects").touch()
    (home / "settings.json").write_text(json.dumps({"broker_url": f"oncekeeper://{data}", **settings}))
    root = Path(__file__).resolve().parents[2]
    create(
        data,
        nodes=1,
        app_dir=root,
        settings={"session_timeout_ms": 20_000},
        **place_settings(f"{__name__}:app", is_remote, log),
    )
    shop = Shop(home, is_remote)
    with patch.dict(os.environ, {HOME: str(home)}):
        shop.command("cluster", "up", "--detach")
    try:
        with remote_workers(home, f"{__name__}:app", int(is_remote), app_dir=root, env={HOME: str(home)}):
            yield shop
    finally:
        shop.command("cluster", "down", "--timeout", "5")
        shop.app.close()


def survives_kills_and_revokes(shop: Shop) -> None:
    """What must hold on every log."""
    from oncekeeper.chaos.harness.waiting import WAIT_S, eventually

    for trap in ("ended first", "ended member", "ended failing"):
        shop.set(f"trap {trap}")
    result = (
        shop.late.s(name="first") | chord([shop.late.si(name="member")], shop.held.s(name="last"))
    ).delay()
    assert result.get(WAIT_S) == "last"
    shop.fail.apply_async(kwargs={"name": "failing"}, link_error=shop.errback.si("errback"))
    waiting = shop.wait.delay("revoked")
    eventually("both run", lambda: shop.effects("errback") and shop.effects("revoked"))
    waiting.revoke(terminate=True)
    eventually("it is revoked", lambda: waiting.state == "REVOKED")
    shop.set("trap after ruled")
    (shop.held.s(name="ruled") | shop.held.s(name="ruled-next")).delay()
    doubt = eventually(
        "it is in doubt", lambda: next(shop.client.tasks("suspect", handler="celery.held"), None)
    )
    shop.client.request("POST", "/v1/suspects/rule", json={"ids": [doubt["id"]], "verdict": "executed"})
    eventually("its chain goes on", lambda: shop.effects("ruled-next"))
    shop.command("wait", "--idle", "--timeout", "60")
    counts = {name: len(shop.effects(name)) for name in ("first", "member", "last", "failing", "errback")}
    assert counts == {"first": 2, "member": 2, "last": 1, "failing": 2, "errback": 1}
    assert (shop.effects("ruled"), shop.effects("ruled-next")) == (["[]"], ["[None]"])


INTERRUPTIONS = [
    ("hangs", "time_limit", "TimeLimitExceeded"),
    ("hangs", "soft_time_limit", "SoftTimeLimitExceeded"),
    ("raises", "soft_time_limit", "TimeoutError"),  # the limit comes while its check is asked
    ("exits", "", "WorkerLostError"),
]


def a_check_decides_after_an_interruption(shop: Shop, how: str, limit: str, error: str) -> None:
    from oncekeeper.chaos.harness.waiting import eventually

    def send(name: str, after_s: float | None) -> Any:
        first = shop.transfer.s(name, how, after_s).set(**{limit: 2} if limit else {})
        first.on_error(shop.errback.si(f"{name}-errback"))
        return (first | shop.held.si(name=f"{name}-next")).delay().parent

    names = [f"{how}-{limit}-{each}" for each in ("late", "absent", "unsure")]
    shop.set(f"unsure {names[2]}")
    late, absent, unsure = map(send, names, (3.5, None, 0), strict=True)
    eventually("two have ended", lambda: late.ready() and absent.ready())
    eventually("one is in doubt", lambda: next(shop.client.tasks("suspect", handler="celery.transfer"), None))
    assert (late.state, type(absent.result).__name__, unsure.state) == ("SUCCESS", error, "PENDING")
    (shop.home / f"unsure {names[2]}").unlink()
    eventually("its check has decided", lambda: shop.effects(f"{names[2]}-next"))
    shop.command("wait", "--idle", "--timeout", "60")
    counts = [[len(shop.effects(name + each)) for each in ("", "-next", "-errback")] for name in names]
    assert counts == [[1, 1, 0], [1, 0, 1], [1, 1, 0]]


if HOME in os.environ:
    app = celery_of(Path(os.environ[HOME]))
    _listen(Path(os.environ[HOME]))
