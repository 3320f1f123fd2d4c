"""A program with a real embedded log, and its shared writer: the real process, or one that the test plays."""

import os
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from unittest import mock

import msgspec
import pytest

from oncekeeper import App
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.log.embedded.log import EmbeddedLog, open_log
from oncekeeper.storing import writer_link
from oncekeeper.storing import writer_protocol as protocol
from tests.support.log_cluster import CLUSTER_ID, data_directory, working
from tests.support.log_suite import everything


class Shop:
    def __init__(self, directory):
        self.directory = directory
        self.app = App("shop", cluster=str(directory))

        @self.app.task
        def charge(order: int, tags: frozenset[str] = frozenset(), note: str = "") -> None: ...

        self.charge = charge
        self.client = self.app.client
        self.link = self.client._routes.committer._writer

    def use_writer(self):
        eventually("the greeting", lambda: self.link.want() or self.link.is_ready)

    def rows(self):
        with closing(open_log(self.directory)) as log:
            return [row.batch for rows in everything(log).values() for row in rows]

    def orders(self):
        return Counter(msgspec.json.decode(body)["order"] for row in self.rows() for body in row.bodies)


@pytest.fixture
def shop(tmp_path, start, monkeypatch):
    monkeypatch.setattr(writer_link, "ANSWER_S", 120.0)  # a busy machine must not look like a stopped writer
    made = Shop(data_directory(tmp_path / "d", [start(working).address]))
    made.client._ids._runs.append((10**6, 10**5))  # so that no submit waits for a node
    with made.client:
        yield made


@contextmanager
def listening(directory):
    with protocol.new_socket() as listener:
        listener.bind(protocol.address_of(directory, CLUSTER_ID))
        listener.listen()
        listener.settimeout(60)
        yield listener


@pytest.fixture
def writer(shop):
    """The writer's process. ``shop`` uses it."""
    with listening(shop.directory) as listener:
        command = [sys.executable, "-m", "oncekeeper.node.writer", shop.directory, str(os.getpid())]
        process = subprocess.Popen(command, stdin=listener)
    try:
        shop.use_writer()
        yield process
    finally:
        process.kill()
        process.wait()


@contextmanager
def played_writer(shop, act):
    """Plays a writer that gets one request, calls ``act`` with it, and ends without an answer."""

    def serve(listener):
        with listener.accept()[0] as program:
            program.send(protocol.GREETING)
            act(protocol.decode_request(program.recv(protocol.PACKET_BYTES_MAX)))

    with listening(shop.directory) as listener, ThreadPoolExecutor(1) as pool:
        served = pool.submit(serve, listener)
        shop.use_writer()
        yield
        served.result()


@contextmanager
def own_writes(shop):
    """Yields a mock that is called for each transaction of this process in the log of ``shop``."""
    counted = mock.Mock()
    write = EmbeddedLog._write

    def counting(log, *arguments, **named):
        if log.file.is_relative_to(shop.directory.resolve()):
            counted()
        return write(log, *arguments, **named)

    with mock.patch.object(EmbeddedLog, "_write", counting):
        yield counted
