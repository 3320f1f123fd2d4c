"""Programs that fork: what was acknowledged stands in the log, each task with its own body."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest

from oncekeeper import App, Client
from oncekeeper.dedup.ids import id_text
from oncekeeper.errors import LogUnusable
from oncekeeper.log.embedded.log import open_log
from oncekeeper.log.port import Fetched
from oncekeeper.storing.log_handle import LogHandle
from tests.support.log_cluster import ScriptedNode, data_directory, working

CHILD_S_MAX = 25


@pytest.fixture
def node() -> Iterator[ScriptedNode]:
    scripted = ScriptedNode(working)
    yield scripted
    scripted.close()


@pytest.fixture
def directory(tmp_path: Path, node: ScriptedNode) -> Path:
    return data_directory(tmp_path / "d", [node.address])


class Acknowledged:
    """What any process of a test was told is stored: a line for each task, in one write."""

    def __init__(self, file: Path) -> None:
        self._file = os.open(file, os.O_CREAT | os.O_APPEND | os.O_RDWR)
        self._numbers = count()

    def submit(self, client: Client) -> None:
        name = f"{os.getpid()}-{threading.get_ident()}-{next(self._numbers)}"
        (task_id,) = client.send("shop.charge", [json.dumps({"name": name}).encode()])
        os.write(self._file, f"{id_text(task_id)} {name}\n".encode())

    def all(self) -> list[tuple[str, str]]:
        text = os.pread(self._file, 1 << 24, 0).decode()
        return sorted((line.split()[0], line.split()[1]) for line in text.splitlines())


def stored(directory: Path) -> list[tuple[str, str]]:
    """(id, name) of all tasks in the log. Whoever closes the log last deletes its WAL, as the last node does."""
    log = open_log(directory)
    found = []
    for partition in range(log.partitions):
        at = 0
        while items := log.read(partition, at, 10**6, 10**9):
            for fetched in items:
                assert isinstance(fetched, Fetched)
                names = [json.loads(body)["name"] for body in fetched.batch.bodies]
                found += zip(map(id_text, fetched.batch.ids), names, strict=True)
            at = items[-1].end
    log.close()
    return sorted(found)


def in_child(work: Callable[[], object], fork: Callable[[], int] = os.fork) -> int:
    pid = fork()
    if pid:
        return pid
    code = 1
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(CHILD_S_MAX)  # a child that hangs outlives no test, whoever its parent was
    try:
        work()
        code = 0
    finally:
        os._exit(code)


def wait_for(children: list[int]) -> None:
    """Until all have ended; all must have ended well."""
    codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in children]
    assert set(codes) <= {0}, codes


def fork_unseen() -> int:
    """Fork as uWSGI does: in C, so that Python's own hooks do not run.

    If another thread of ours has asked for the interpreter, the child would hand it over, and wait for ever,
    because that thread does not exist there. So no thread asks for it meanwhile."""
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(60)
    time.sleep(0.01)  # those that ask already get it now
    try:
        return int(ctypes.PyDLL(None).fork())
    finally:
        sys.setswitchinterval(interval_s)


@pytest.mark.thinned(2)
@pytest.mark.parametrize("fork", [os.fork, fork_unseen])
def test_threads_of_forked_workers_never_share_an_id(
    directory: Path, tmp_path: Path, node: ScriptedNode, fork: Callable[[], int]
) -> None:
    told = Acknowledged(tmp_path / "told")

    def server() -> None:
        client = Client(directory)
        told.submit(client)  # while the application is loaded: from now on the client has ids in hand

        def worker() -> None:
            together = threading.Barrier(8)

            def customer(_: int) -> None:
                together.wait()
                told.submit(client)

            with ThreadPoolExecutor(8) as pool:
                list(pool.map(customer, range(8)))

        wait_for([in_child(worker, fork) for _ in range(12)])

    wait_for([in_child(server)])
    assert len(told.all()) == len({task_id for task_id, _ in told.all()}) == 1 + 12 * 8
    posted = [(task["id"], task["body"]["name"]) for task in node.tasks]
    assert sorted(stored(directory) + posted) == told.all()
    assert len(posted) == (0 if fork is os.fork else 12 * 8), (
        "only a child that cannot lock the log asks a node"
    )


@pytest.mark.nightly
def test_a_program_may_fork_while_its_threads_submit(directory: Path, tmp_path: Path) -> None:
    app = App("shop", cluster=str(directory))
    told = Acknowledged(tmp_path / "told")
    over = threading.Event()

    def customer() -> None:
        while not over.is_set():
            told.submit(app.client)

    threads = [threading.Thread(target=customer) for _ in range(4)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(20):
            wait_for([in_child(lambda: told.submit(app.client))])
            told.submit(app.client)
    finally:
        over.set()
        for thread in threads:
            thread.join()
    assert len(told.all()) >= 40
    assert stored(directory) == told.all()


@pytest.mark.nightly  # the test before this one forks in the middle of submits, too
def test_a_signal_handler_may_fork_in_the_middle_of_a_submit(
    directory: Path, tmp_path: Path, node: ScriptedNode
) -> None:
    client = Client(directory)
    told = Acknowledged(tmp_path / "told")
    children = []

    def handle(*_: object) -> None:
        children.append(in_child(lambda: told.submit(client)))

    told.submit(client)
    before = signal.signal(signal.SIGALRM, handle)
    try:
        for turn in range(20):
            signal.setitimer(signal.ITIMER_REAL, 0.0002 * (turn + 1))
            while len(children) == turn:
                told.submit(client)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    wait_for(children)
    posted = [(task["id"], task["body"]["name"]) for task in node.tasks]
    assert sorted(stored(directory) + posted) == told.all()


def test_a_child_that_is_forked_while_the_log_opens_leaves_the_file_alone(
    directory: Path, tmp_path: Path, node: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Client(directory)
    told = Acknowledged(tmp_path / "told")
    opens = LogHandle._open

    def open_and_be_interrupted(handle: LogHandle) -> object:
        log = opens(handle)
        monkeypatch.undo()
        wait_for([in_child(lambda: told.submit(client))])
        return log

    monkeypatch.setattr(LogHandle, "_open", open_and_be_interrupted)
    told.submit(client)
    posted = [(task["id"], task["body"]["name"]) for task in node.tasks]
    assert len(posted) == 1, "the child holds none of the locks that its SQLite believes in"
    assert sorted(stored(directory) + posted) == told.all()


def test_a_child_does_not_read_the_log_that_its_parent_has_open(directory: Path) -> None:
    client = Client(directory)

    def read() -> None:
        client.with_log(lambda log: log.ends())

    def is_refused() -> None:
        with pytest.raises(LogUnusable, match="its parent had it open"):
            read()

    read()
    wait_for([in_child(is_refused, fork_unseen)])
    wait_for([in_child(read)])  # the client closes its log before a fork that Python sees
