"""Programs and workers behind a proxy that fails, limits bodies, or does not carry WebSockets."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import ssl
import subprocess
from contextlib import suppress
from types import SimpleNamespace
from unittest import mock

import pytest

from oncekeeper import Client, ClusterUnreachable, InvalidTask, KeyConflict, SubmitFailed, UnknownSubmit
from oncekeeper.connection import api_client
from oncekeeper.connection.discovery import Cluster, tls_context
from oncekeeper.connection.proxies import unused_proxy
from oncekeeper.dedup.ids import Ids
from oncekeeper.log.plugins import LogAddress, open_place
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.agent.agent import NotWelcome
from oncekeeper.node.agent.dialer import Dialer
from oncekeeper.node.cluster.certs import make_all
from oncekeeper.node.cluster.files import CertFiles
from oncekeeper.node.links import LinkBroken
from oncekeeper.raft.ledger.commands import AllocateIds
from oncekeeper.storing import remote_log
from oncekeeper.submits.owned_records import mark_of
from tests.support.bad_proxy import bad_proxy
from tests.support.cli_shop import command
from tests.support.http_node import TOKEN
from tests.support.remote_log import log_node

HANDLER = "shop.charge"
ORDERS = [{"order_id": number, "note": "x" * 50_000} for number in range(60)]
BODIES = tuple(json.dumps(each).encode() for each in ORDERS)


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(remote_log, "QUICK_S", 60.0)  # a call that is repeated would be counted twice
    place = LogAddress(url="embedded", directory=tmp_path, partitions=3)
    with log_node(tmp_path, open_place(place, create=True)) as made:
        made.apply(AllocateIds(1000))
        yield made


@pytest.fixture
def proxy(node):
    with bad_proxy(node.address, body_bytes_max=1 << 20) as made:
        yield made


@pytest.fixture
def program(proxy):
    with Client(Cluster(directory=None, urls=(f"http://{proxy.address}",), token=TOKEN)) as client:
        yield client


def stored(node):
    return sorted(json.loads(each)["order_id"] for each in node.bodies())


@pytest.mark.parametrize(
    ("status", "is_planted", "tasks"),
    [(0, False, 1), (502, False, 1), (503, False, 1), (504, False, 1), (503, True, 2)],
)
def test_the_proxy_finds_a_client_that_takes_its_error_for_not_stored(
    node, proxy, program, monkeypatch, status, is_planted, tasks
):
    if is_planted:
        monkeypatch.setattr(api_client, "was_not_carried_out", lambda status, _: status == 503)
    proxy.failures["/v1/tasks"] = status
    with pytest.raises((UnknownSubmit, ClusterUnreachable)) as raised:
        program.submit(HANDLER, {"order_id": 7})
    proxy.failures.clear()
    if not getattr(raised.value, "maybe", True):  # the manual says that nothing was stored
        program.submit(HANDLER, {"order_id": 7})
    assert stored(node) == [7] * tasks


def test_submit_many_goes_on_with_smaller_requests(node, proxy, program):
    proxy.body_bytes_max = 300_000
    program.submit_many(HANDLER, ORDERS)
    assert (stored(node), proxy.refused) == (list(range(60)), 3)


def test_a_task_above_the_limit_is_refused_with_the_cause(node, program):
    with pytest.raises(InvalidTask, match=r"a proxy .* HTTP 413: it limits the size of requests"):
        program.submit(HANDLER, {"order_id": 1, "note": "x" * 8_000_000})
    assert stored(node) == []


@pytest.mark.nightly
def test_the_requests_of_a_file_fit_the_default_limit_of_nginx(node, proxy, tmp_path):
    file = tmp_path / "orders.jsonl"
    file.write_bytes(b"\n".join(b'{"body": %b}' % each for each in BODIES))
    cluster = {"ONCEKEEPER_CLUSTER": f"http://{proxy.address}", "ONCEKEEPER_TOKEN": TOKEN}
    environment = {**os.environ, **cluster, "HOME": str(tmp_path)}
    subprocess.run(command("submit", HANDLER, "--file", str(file)), env=environment, check=True)
    assert (stored(node), proxy.refused) == (list(range(60)), 0)


def test_what_a_handler_has_submitted_is_stored_whole_and_once_or_the_proxy_is_named(node, proxy):
    worker = node.client(proxy.address)
    submits = [TaskBatch(ids=Ids(((10, 60),)), handler=HANDLER, queue="default", bodies=BODIES)]
    proxy.carries_websockets = False
    with pytest.raises(SubmitFailed, match="client_max_body_size"):
        worker.put_owned(submits, mark_of(1, HANDLER))
    proxy.carries_websockets = True
    assert [worker.put_owned(submits, mark_of(1, HANDLER)) for _ in range(2)] == [True, False]
    assert stored(node) == list(range(60))


def test_a_large_call_gets_the_nodes_own_refusal(node, proxy):
    worker = node.client(proxy.address)
    worker.submit(HANDLER, {"order_id": 1}, key="one", queue="default")
    with pytest.raises(KeyConflict):
        worker.submit(HANDLER, {"order_id": 2, "note": "x" * 2_000_000}, key="one", queue="default")


async def test_a_worker_says_what_the_proxy_lacks(node, proxy):
    node.gateway = SimpleNamespace(serve_worker=None)
    proxy.carries_websockets = False
    with pytest.raises(NotWelcome, match="must pass on the headers Upgrade and Connection"):
        await Dialer(TOKEN, None).connect(f"http://{proxy.address}")


@pytest.mark.parametrize(
    ("ciphers", "words"),
    [("DEFAULT", "HTTP 502: .* need https:// and TLS 1.3"), ("PSK", "it refuses our TLS")],
)
async def test_a_balancer_may_speak_tls_1_2_to_a_worker(tmp_path, ciphers, words):
    make_all(files := CertFiles(tmp_path / "certs"), "b" * 32, {"balancer": ("127.0.0.1",)})
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate("balancer"), files.key("balancer"))
    tls.maximum_version = ssl.TLSVersion.TLSv1_2
    tls.set_ciphers(ciphers)

    def serve():
        with suppress(OSError), tls.wrap_socket(server.accept()[0], server_side=True) as connection:
            connection.recv(65536)
            connection.sendall(b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as server:
        serving = asyncio.ensure_future(asyncio.to_thread(serve))
        dialer = Dialer(TOKEN, tls_context(str(files.authority)))
        with pytest.raises(LinkBroken, match=words):
            await dialer.connect(f"https://127.0.0.1:{server.getsockname()[1]}")
        await serving


def test_a_proxy_of_the_environment_is_named_where_a_user_expects_it_to_be_used():
    environment = {"HTTPS_PROXY": "http://ann:secret@proxy.example", "NO_PROXY": "near.example"}
    with mock.patch.dict(os.environ, environment, clear=True):
        said = [unused_proxy(f"{host}:443", True) for host in ("far.example", "near.example", "127.0.0.1")]
    assert [each.partition(":")[0] for each in said] == ["HTTPS_PROXY is not used", "", ""]
    assert "secret" not in said[0]
