"""Submits that share commits, while signals, forks, gevent and the end of the program disturb them."""

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext, suppress
from itertools import count
from unittest import mock

import pytest

from oncekeeper import SubmitFailed, TimeIsUp
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.errors import LogUnusable
from oncekeeper.log.embedded.file import log_path
from oncekeeper.log.embedded.log import open_log
from oncekeeper.log.embedded.plugin import EmbeddedPlugin
from oncekeeper.storing import writer_link
from oncekeeper.storing import writer_protocol as protocol
from tests.support.key_files import ONE, write_keys
from tests.support.log_cluster import CLUSTER_ID
from tests.support.log_suite import run
from tests.support.shared_commits import listening, own_writes, played_writer, shop, writer

__all__ = ["shop", "writer"]

WAIT_S = 60


def disturbed(work, step, act):
    """Calls ``act`` at one of the places in ``work`` at which Python runs signal handlers: where a function begins,
    or a built-in one other than ``__enter__`` has returned. Returns False if there are not so many places."""
    places = count()
    reached = []

    def at_place(frame, event, builtin):
        if event == "c_return" and builtin.__name__ == "__enter__":
            return
        if event in ("call", "c_return") and frame.f_code.co_filename != __file__ and next(places) == step:
            reached.append(step)
            act()

    sys.setprofile(at_place)
    try:
        work()
    except TimeIsUp:
        pass
    finally:
        sys.setprofile(None)
    return bool(reached)


def in_thread(work):
    """Returns what ``work`` does in a new thread. Fails if it hangs."""
    done = []
    thread = threading.Thread(target=lambda: done.append(work()), daemon=True)
    thread.start()
    thread.join(WAIT_S)
    assert done, "it hangs, or has raised"
    return done[0]


@contextmanager
def busy_log(shop):
    """Another thread has the log until a submit has lined up."""
    taken = threading.Event()
    over = threading.Event()

    def hold():
        line = shop.client._routes.committer._pending
        with shop.client._routes.lock:
            before = len(line)  # an interrupted submit may still be there
            taken.set()
            while len(line) == before and not over.wait(0.0005):
                pass

    threading.Thread(target=hold, daemon=True).start()
    assert taken.wait(WAIT_S), "the log's lock was not released"
    try:
        yield
    finally:
        over.set()


@pytest.fixture(params=["by itself", "in the line", "by the writer"])
def way(request, shop, monkeypatch):
    """Returns a context in which the next submit takes this way."""
    if request.param != "by the writer":
        return nullcontext if request.param == "by itself" else lambda: busy_log(shop)
    monkeypatch.setattr(writer_link, "PAUSE_S", 0.0)
    request.getfixturevalue("writer")
    return lambda: nullcontext(shop.use_writer())


def time_is_up():
    raise TimeIsUp


def change_cluster(shop, **changes):
    """Replaces cluster.json in one step, as the commands do, because a writer may read it at any moment."""
    file = shop.directory / "cluster.json"
    new = shop.directory / "cluster.new"
    new.write_text(json.dumps(json.loads(file.read_text()) | changes))
    new.replace(file)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # raised in a finalizer
def test_an_interrupt_at_any_step_of_a_submit_harms_no_later_one(shop, way):
    shop.charge.submit(-1)
    for step in count():
        with way():
            reached = disturbed(lambda: shop.charge.submit(-2), step, time_is_up)
        with way():
            assert in_thread(lambda: shop.charge.options(key=str(step)).submit(step)).was_new, step  # noqa: B023
        if not reached:
            break
    stored = shop.orders()
    assert step > 40
    assert [stored[order] for order in range(step + 1)] == [1] * (step + 1)


def test_closing_stores_a_submit_that_was_interrupted_before_it_woke_the_thread_of_the_line(shop):
    """Otherwise that thread would find it seconds later, and open the log of the closed client again."""
    committer = shop.client._routes.committer
    interrupt = mock.patch.object(committer, "_wakeup", **{"locked.side_effect": TimeIsUp})
    with busy_log(shop), interrupt, pytest.raises(TimeIsUp):
        shop.charge.submit(1)
    shop.client.close()
    assert (shop.orders(), len(committer._pending), shop.client._routes.log.has_open_file) == (
        Counter([1]),
        0,
        False,
    )


def test_a_signal_handler_that_submits_at_any_step_of_a_submit_is_told_the_truth_and_harms_none(shop, way):
    orders = count()
    told = []

    def submit():
        shop.charge.submit(order := next(orders))
        told.append(order)

    def handler():
        with suppress(SubmitFailed):
            submit()

    submit()
    for step in count():
        with way():
            if not in_thread(lambda: disturbed(submit, step, handler)):  # noqa: B023
                break
    assert len(told) > step + 20
    assert shop.orders() == Counter(told)


def test_the_error_of_a_signal_handler_reaches_the_program_that_waits_for_the_writer(shop):
    raised = threading.Event()

    def too_slow(*_):
        raised.set()
        raise TimeoutError("the request takes too long")

    def alarm(_):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        raised.wait(1)  # Python runs the handler at the latest when the connection has ended

    before = signal.signal(signal.SIGUSR1, too_slow)
    try:
        with played_writer(shop, alarm), pytest.raises(TimeoutError, match="too long"):
            shop.charge.submit(1)
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("way", ["in the line", "by the writer"], indirect=True)
def test_a_child_that_a_signal_handler_forks_in_a_submit_leaves_the_parents_answers_alone(shop, way, request):
    """The child returns from the handler, so that both processes go on with the same submit."""
    parent = os.getpid()
    children = []
    is_in_line = request.node.callspec.params["way"] == "in the line"
    moment = ("c_return", "append") if is_in_line else ("c_call", "send")

    def fork_there(frame, event, function):
        is_ours = "storing" in frame.f_code.co_filename and not children
        if is_ours and (event, getattr(function, "__name__", "")) == moment:
            children.append(os.fork())
            if os.getpid() != parent:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(WAIT_S)

    shop.charge.options(key="old").submit(0)
    with way():
        sys.setprofile(fork_there)
        try:
            shop.charge.options(key="old").submit(0)
        finally:
            sys.setprofile(None)
            if os.getpid() != parent:
                os._exit(0)
    assert os.waitpid(children[0], 0)[1] == 0
    with way():
        assert shop.charge.options(key="new").submit(1).was_new is True
    assert shop.orders() == Counter([0, 1])


def test_a_child_does_not_use_the_connection_of_its_parent(shop, writer):
    inherited = shop.link._socket
    if not (child := os.fork()):
        os._exit(inherited.fileno() != -1)
    assert os.waitpid(child, 0)[1] == 0
    with own_writes(shop) as write:
        shop.charge.submit(1)
    assert write.call_count == 0


def test_threads_that_fail_together_get_errors_of_their_own(shop):
    """``submit_many`` writes into the error which tasks it has stored."""
    broken = mock.patch.object(EmbeddedPlugin, "open", side_effect=LogUnusable("it is damaged"))
    with broken, ThreadPoolExecutor(2) as pool:
        with shop.client._routes.lock:
            submits = [pool.submit(shop.charge.submit, n) for n in range(2)]
            eventually("both lined up", lambda: len(shop.client._routes.committer._pending) == 2)
        one, other = (each.exception() for each in submits)
    assert (str(one), str(other), one is other) == ("it is damaged", "it is damaged", False)


def test_a_writer_that_was_suspended_does_not_store_what_the_program_has_stored_meanwhile(shop, writer):
    writer.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, writer.pid, os.WSTOPPED | os.WNOWAIT)
    shop.link._socket.settimeout(0.01)
    shop.charge.submit(1)
    writer.send_signal(signal.SIGCONT)
    shop.link._connect_at = 0.0
    shop.use_writer()
    shop.charge.submit(2)
    assert shop.orders() == Counter([1, 2])


def test_the_writer_of_a_former_cluster_stores_nothing_in_a_new_one_in_the_same_directory(shop):
    change_cluster(shop, cluster_id="d" * 32)
    (shop.directory / "log").rename(shop.directory / "former")
    open_log(shop.directory, create=True, cluster_id="d" * 32).close()
    with listening(shop.directory) as listener, protocol.new_socket() as program:
        program.connect(protocol.address_of(shop.directory, CLUSTER_ID))
        program.send(protocol.encode([[run(1, 1)]]))
        command = [sys.executable, "-m", "oncekeeper.node.writer", shop.directory, str(os.getpid())]
        ran = subprocess.run(
            command, stdin=listener, capture_output=True, text=True, timeout=WAIT_S, check=False
        )
    assert "another cluster" in ran.stderr
    assert shop.rows() == []


def test_a_writer_that_runs_begins_to_encrypt_with_its_cluster(shop, writer):
    def is_sealed():
        shop.charge.submit(1, note="a secret")
        with closing(sqlite3.connect(log_path(shop.directory))) as log:
            (message,) = log.execute("SELECT message FROM batches ORDER BY first_id DESC").fetchone()
        return b"a secret" not in message

    with mock.patch.object(writer_link, "ALONE_MAX", 10**6), own_writes(shop) as write:
        assert not is_sealed()
        write_keys(shop.directory / "keys", ONE)
        change_cluster(shop, encryption_keys="file:keys")
        eventually("a sealed task", is_sealed)
    assert write.call_count == 0


def test_a_writer_that_runs_follows_a_log_that_is_put_back(shop, writer, tmp_path):
    shutil.copytree(shop.directory / "log", tmp_path / "backup")
    shop.charge.options(key="a").submit(1)
    shutil.rmtree(shop.directory / "log")
    with pytest.raises(LogUnusable, match="no task log"):
        shop.charge.submit(2)
    (tmp_path / "backup").rename(shop.directory / "log")
    with own_writes(shop) as write:
        assert shop.charge.options(key="a").submit(3).was_new is True
    assert (write.call_count, shop.orders()) == (0, Counter([3]))


PROGRAM = """
import asyncio, sys, threading, time
from oncekeeper import App

app = App("shop", cluster=sys.argv[1])

@app.task
def charge(order: int) -> None: ...

charge.submit(0)
"""


def run_program(shop, text):
    ran = subprocess.run(
        [sys.executable, "-c", text, shop.directory], capture_output=True, text=True, timeout=120, check=False
    )
    assert (ran.returncode, ran.stderr) == (0, "")


def test_submits_for_which_no_coroutine_waits_any_more_are_stored_before_the_program_ends(shop):
    ending = """
import atexit
app.client._ids._runs[:] = [(1000, 10**5)]
app.client._routes.lock.acquire()  # as if the disk were slow

async def main():
    submits = [asyncio.create_task(charge.submit_async(order)) for order in range(1, 1000)]
    await asyncio.sleep(0)

asyncio.run(main())
atexit.register(app.client._routes.lock.release)
"""
    run_program(shop, PROGRAM + ending)
    assert shop.orders() == Counter(range(1000))


@pytest.mark.parametrize("patches_threads", [True, False])
@pytest.mark.nightly
def test_threads_and_greenlets_of_gevent_use_the_writer(shop, writer, patches_threads):
    patch = f"import gevent.monkey; gevent.monkey.patch_all(thread={patches_threads})"
    using = """
from oncekeeper.storing import writer_link
writer_link.ANSWER_S = writer_link.ALONE_MAX = 1000
app.client._ids._runs[:] = [(1000, 10**5)]
link = app.client._routes.committer._writer
while link.want() or not link.is_ready:
    time.sleep(0.01)
app.client._routes.log.commit = None  # so it cannot write by itself
threads = [threading.Thread(target=charge.submit, args=(order,)) for order in range(1, 50)]
for act in (threading.Thread.start, threading.Thread.join):
    for thread in threads:
        act(thread)
gevent.joinall([gevent.spawn(charge.submit, order) for order in range(50, 100)], raise_error=True)
"""
    run_program(shop, patch + PROGRAM + using)
    assert shop.orders() == Counter(range(100))
