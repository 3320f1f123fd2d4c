"""A thread that nobody waits for goes on after an error that nobody has expected, and the error is logged."""

from __future__ import annotations

import asyncio
import socket
import threading
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from oncekeeper import ClusterUnreachable
from oncekeeper.celery.broadcasts import BroadcastListener
from oncekeeper.diskless.asker import Asker
from oncekeeper.diskless.questions import ApiRequest
from oncekeeper.host import background
from oncekeeper.log.postgresql import listener
from oncekeeper.log.postgresql.loop_connection import LoopConnection

WAIT_S = 3


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(background, "PAUSE_S_MIN", 0.001)
    monkeypatch.setattr(listener, "RETRY_S", 0.001)


def logged(caplog) -> list[str]:
    return [repr(record.exc_info[1]) for record in caplog.records if record.exc_info]


def test_a_lasting_thread_begins_again_after_each_error_until_its_function_returns(caplog):
    run = Mock(side_effect=[KeyError("odd"), OSError("odder"), None])
    thread = background.lasting_thread("test", run)
    thread.start()
    thread.join(WAIT_S)
    assert (thread.is_alive(), run.call_count) == (False, 3)
    assert logged(caplog) == ["KeyError('odd')", "OSError('odder')"]


@pytest.mark.parametrize("where", ["in its thread", "on the event loop"])
def test_the_listener_of_the_log_connects_again_and_names_its_trouble(where, monkeypatch, caplog):
    news = listener.LogListener(Mock())
    connect = Mock(side_effect=[KeyError("odd") if where == "in its thread" else Mock(), Mock()])
    link = Mock(side_effect=[Mock()] if where == "in its thread" else [KeyError("odd"), Mock()])
    monkeypatch.setattr(news, "_connect", connect)
    monkeypatch.setattr(listener, "LoopConnection", link)

    async def wait_for_a_wake() -> None:
        woken = asyncio.Event()
        await news.listen(lambda _: woken.set())
        try:
            await asyncio.wait_for(woken.wait(), WAIT_S)
        finally:
            news.close()

    asyncio.run(wait_for_a_wake())
    assert (news.trouble, logged(caplog)) == (
        "the task log cannot be reached: KeyError('odd')",
        ["KeyError('odd')"],
    )


def test_an_error_in_the_use_of_a_notification_ends_the_connection_so_that_its_owner_makes_another(caplog):
    async def reason_of_the_end(ours: socket.socket) -> str:
        connection = Mock(raw=Mock(is_outdated=False))
        connection.raw.pgconn.socket = ours.fileno()
        broken = asyncio.get_running_loop().create_future()
        LoopConnection(connection, Mock(side_effect=KeyError("odd")), broken.set_result)
        return await asyncio.wait_for(broken, WAIT_S)

    ours, servers = socket.socketpair()
    with ours, servers:
        servers.send(b".")
        assert (asyncio.run(reason_of_the_end(ours)), logged(caplog)) == (
            "KeyError('odd')",
            ["KeyError('odd')"],
        )


def test_who_asks_a_container_gets_the_error_of_the_thread():
    line = Mock(schema="shop", open=Mock(side_effect=KeyError("odd")))
    question = Asker(line, "shop").ask(ApiRequest("GET", "/v1/status"), 60)
    with pytest.raises(ClusterUnreachable, match="odd"):
        question.reply.result(WAIT_S)


def test_a_celery_worker_still_hears_remote_control(caplog):
    heard = SimpleQueue()
    is_over = threading.Event()
    answers = [KeyError("odd"), [("control", "ping")]]

    def read(wait_s):
        if not answers:
            is_over.wait()
            return []
        if isinstance(answer := answers.pop(0), Exception):
            raise answer
        return answer

    inbox = Mock(put=lambda take: take())
    listening = BroadcastListener(Mock(read=read), inbox, lambda *told: heard.put(told), 0)
    try:
        assert (heard.get(timeout=WAIT_S), logged(caplog)) == (("control", "ping"), ["KeyError('odd')"])
    finally:
        listening.cancel()
        is_over.set()
