"""Threads, coroutines and programs share commits: a real log, and the real process of the shared writer."""

import asyncio
import os
import shutil
import signal
import sqlite3
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import mock

import msgspec
import pytest

from oncekeeper import InvalidTask, KeyConflict, SubmitFailed, UnknownSubmit
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import as_named
from oncekeeper.log.embedded.file import log_path
from oncekeeper.log.embedded.log import EmbeddedLog, open_log
from oncekeeper.log.port import Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.writer import starter
from oncekeeper.storing import committer, writer_link
from oncekeeper.storing import writer_protocol as protocol
from tests.support.log_cluster import CLUSTER_ID
from tests.support.log_suite import run
from tests.support.shared_commits import Shop, listening, own_writes, played_writer, shop, writer

__all__ = ["shop", "writer"]


# --- in one program -------------------------------------------------------------------------------------------


def test_threads_that_wait_for_the_log_share_one_commit_and_a_conflict_fails_alone(shop):
    shop.charge.options(key="taken").submit(0)
    with own_writes(shop) as write, ThreadPoolExecutor(21) as pool:
        with shop.client._routes.lock:
            good = [pool.submit(shop.charge.submit, n) for n in range(1, 21)]
            bad = pool.submit(shop.charge.options(key="taken").submit, 99)
            eventually("all lined up", lambda: len(shop.client._routes.committer._pending) == 21)
            assert not any(each.done() for each in good)
        assert [each.result().was_new for each in good] == [True] * 20
        assert isinstance(bad.exception(), KeyConflict)
    assert write.call_count == 3  # the first try, the good ones, the bad one
    assert shop.orders() == Counter(range(21))


async def test_coroutines_share_a_commit_and_leave_the_loop_free(shop):
    shop.app._may_submit = True  # else the first submits ask that in threads, and may join the queue too late
    with own_writes(shop) as write:
        with shop.client._routes.lock:
            submits = [asyncio.ensure_future(shop.charge.submit_async(n)) for n in range(30)]
            await asyncio.sleep(0)
            assert len(shop.client._routes.committer._pending) == 30
            submits.pop().cancel()
        handles = await asyncio.gather(*submits)
    assert (write.call_count, len({each.id for each in handles})) == (1, 29)
    assert shop.orders() == Counter(range(30))


async def test_a_coroutine_learns_what_a_thread_would(shop):
    keyed = shop.charge.options(key="a")
    shop.client.send(shop.charge.name, [b'{"order":1,"tags":["y","x","y"]}'], keys=["a"])
    assert (await keyed.submit_async(1, frozenset("xy"))).was_new is False
    assert (await shop.charge.options(key="b").submit_async(2, note="x" * 300_000)).was_new is True
    with pytest.raises(KeyConflict):
        await keyed.submit_async(3)
    with pytest.raises(InvalidTask, match="order"):
        await shop.charge.submit_async("four")
    with mock.patch.object(EmbeddedLog, "_write", side_effect=Unsent("full")), pytest.raises(SubmitFailed):
        await shop.charge.submit_async(5)
    with mock.patch.object(shop.charge, "submit", return_value="of the mock"):
        assert await shop.charge.submit_async(6) == "of the mock"
    assert shop.orders() == Counter([1, 2])


async def test_the_thread_of_the_line_ends_when_it_is_idle_and_comes_back(shop, monkeypatch):
    monkeypatch.setattr(committer, "IDLE_S", 0.001)
    for order in range(20):
        await shop.charge.submit_async(order)
        eventually("its end", lambda: not shop.client._routes.committer._serving.locked())
    assert shop.orders() == Counter(range(20))


def test_a_program_that_can_start_no_thread_stores_its_tasks_all_the_same(shop):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        refusing = mock.patch.object(threading.Thread, "start", side_effect=RuntimeError("at shutdown"))
        with refusing as start, shop.client._routes.lock:
            submitted = pool.submit(shop.charge.submit, 1)
            eventually("its try", lambda: start.called)
        submitted.result()
    assert shop.orders() == Counter([1])


# --- with the shared writer -----------------------------------------------------------------------------------


def test_the_writer_stores_the_same_tasks_as_the_program_would(shop, writer):
    first = shop.charge.options(key="a").submit(1)
    second = shop.charge.submit(2)
    with own_writes(shop) as write:
        options = {"delay": "1h", "then": "enqueue", "ttr": 7, "if_fails": "run", "queue": "mail"}
        waiting = shop.charge.options(after=[first, second], **options).submit(3, note="ü\0")
        again = shop.charge.options(key="a").submit(1)
    assert (write.call_count, first.was_new, again.was_new) == (0, True, False)
    (row,) = [row for row in shop.rows() if row.queue == "mail"]
    assert list(as_named(row.after)) == [first.task_id, second.task_id]
    assert (list(row.ids), row.bodies) == ([waiting.task_id], ('{"order":3,"note":"ü\\u0000"}'.encode(),))
    assert (row.ttr_ms, row.then, row.if_fails, row.submitted_by) == (7000, "enqueue", "run", shop.client._by)
    assert 3_590_000 < row.due_ms - row.submitted_ms <= 3_600_000


def test_the_greeting_changes_with_the_fields_of_a_request():
    fields = "handler queue ttr_ms due_ms then attempt traceparent submitted_ms submitted_by after if_fails"
    assert (protocol.GREETING, TaskBatch.__struct_fields__) == (
        b"oncekeeper writer 3",
        (*fields.split(), "tracestate", "priority", "per", "ids", "bodies", "keys"),
    )


def test_a_conflict_and_a_large_task_go_past_the_writer_which_goes_on(shop, writer):
    shop.charge.options(key="a").submit(1)
    with pytest.raises(KeyConflict, match="asks for something else"):
        shop.charge.options(key="a").submit(2)
    shop.charge.submit(3, note="x" * protocol.PACKET_BYTES_MAX)
    with protocol.new_socket() as stranger:
        stranger.connect(protocol.address_of(shop.directory, CLUSTER_ID))
        assert stranger.recv(100) == protocol.GREETING
        stranger.send(b"no request")
        assert stranger.recv(100) == b""
    with own_writes(shop) as write:
        shop.charge.submit(4)
    assert (write.call_count, shop.orders()) == (0, Counter([1, 3, 4]))


def test_a_program_turns_to_the_writer_when_it_meets_another_and_leaves_when_it_is_alone(
    shop, writer, monkeypatch
):
    monkeypatch.setattr(writer_link, "ALONE_MAX", 3)
    orders = iter(range(10**6))
    eventually("it is alone", lambda: shop.charge.submit(next(orders)) and not shop.link.is_ready)
    shop.charge.submit(next(orders))
    with closing(open_log(shop.directory)) as other:
        other.append([msgspec.structs.replace(run(10**9, 1), bodies=(b'{"order":-1}',))])
    with closing(sqlite3.connect(log_path(shop.directory), check_same_thread=False)) as holder:
        holder.execute("BEGIN IMMEDIATE")
        shop.client.with_log(lambda log: log._database.set_trace_callback(lambda _: tries.append(1)))
        tries = []
        with ThreadPoolExecutor(1) as pool:
            submitted = pool.submit(shop.charge.submit, next(orders))
            eventually("it waits", lambda: len(tries) > 1)
            holder.rollback()
            submitted.result()
    assert shop.link.is_ready


@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP])
def test_a_program_goes_on_by_itself_if_the_writer_ends_or_hangs(shop, writer, ending):
    shop.charge.submit(1)
    writer.send_signal(ending)
    os.waitid(os.P_PID, writer.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
    shop.link._socket.settimeout(0.05)
    assert shop.charge.options(key="a").submit(2).was_new is True
    assert (shop.link.is_ready, shop.orders()) == (False, Counter([1, 2]))


def test_a_key_that_the_writer_stored_without_an_answer_stands_once_and_is_not_called_old(shop):
    def store(submits):
        with closing(open_log(shop.directory)) as log:
            log.append(submits[0])

    with played_writer(shop, store):
        handle = shop.charge.options(key="a").submit(1)
    assert (handle.was_new, shop.orders()) == (None, Counter([1]))


def test_an_unknown_outcome_stays_unknown_if_the_program_cannot_write_either(shop):
    sent = []
    with (
        played_writer(shop, sent.extend),
        mock.patch.object(EmbeddedLog, "_write", side_effect=Unsent("the disk is full")),
        pytest.raises(UnknownSubmit, match="the disk is full") as raised,
    ):
        shop.charge.submit(1)
    assert raised.value.ids == sent[0][0].ids


def test_after_an_interrupted_submit_the_next_one_does_not_take_its_answer(shop, writer):
    shop.charge.options(key="a").submit(1)
    real = shop.link._socket
    shop.link._socket = mock.Mock(wraps=real, recv=mock.Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        shop.charge.options(key="a").submit(1)
    assert shop.charge.options(key="b").submit(2).was_new is True
    assert (real.fileno(), shop.orders()) == (-1, Counter([1, 2]))


def test_a_copy_of_the_directory_does_not_reach_the_writer_of_the_original(shop, writer, tmp_path):
    copy = Shop(shutil.copytree(shop.directory, tmp_path / "copy"))
    with copy.client:
        copy.link.want()
        assert copy.link._socket is None


def test_a_program_gives_nothing_to_a_writer_of_another_user_or_release(shop):
    with listening(shop.directory) as listener:
        with mock.patch.object(protocol, "_CREDENTIALS", mock.Mock(size=12, unpack=lambda _: (1, 4711, 1))):
            shop.link.want()
        assert shop.link._socket is None
        listener.accept()[0].close()
        shop.link._connect_at = 0.0
        shop.link.want()
        with listener.accept()[0] as program:
            program.send(b"oncekeeper writer 1")
            shop.charge.submit(1)
            assert program.recv(100) == b""
    assert shop.orders() == Counter([1])


@pytest.mark.parametrize(("users", "is_trusted"), [("0 0 4294967295\n", True), ("0 100000 65536\n", False)])
def test_the_user_nobody_is_trusted_only_where_its_number_stands_for_nobody_else(
    users, is_trusted, tmp_path, monkeypatch
):
    (tmp_path / "uid_map").write_text(users)
    monkeypatch.setattr(protocol, "_UID_MAP", tmp_path / "uid_map")
    monkeypatch.setattr(os, "geteuid", lambda: 65534)
    peer = mock.Mock(getsockopt=lambda *_: protocol._CREDENTIALS.pack(1, 65534, 65534))
    assert protocol.is_trusted(peer, tmp_path) is is_trusted


async def test_one_node_starts_the_writer_on_demand_and_another_takes_over(shop, monkeypatch, caplog):
    monkeypatch.setattr(starter, "LISTEN_AGAIN_S", 0.01)
    monkeypatch.setattr(writer_link, "PAUSE_S", 0.0)
    caplog.set_level("INFO", "oncekeeper.node")
    nodes = [asyncio.ensure_future(starter.WriterStarter(shop.directory, CLUSTER_ID).run()) for _ in range(2)]
    await asyncio.sleep(0)
    try:
        for order, node in enumerate(nodes):
            assert len(caplog.records) == order
            await asyncio.to_thread(shop.use_writer)
            with own_writes(shop) as write:
                shop.charge.submit(order)
            assert write.call_count == 0
            node.cancel()
            await asyncio.wait([node])
            with pytest.raises(ProcessLookupError):
                os.kill(caplog.records[order].args[0], 0)
            shop.link.close()
    finally:
        for node in nodes:
            node.cancel()
        await asyncio.wait(nodes)
    assert shop.orders() == Counter([0, 1])
