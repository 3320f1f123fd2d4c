"""A request goes to each node once, whatever other threads learn meanwhile, and every kind of answer is read."""

from __future__ import annotations

import socket
import threading
from contextlib import closing

import pytest

from oncekeeper.connection import api_client
from oncekeeper.connection.api_client import ApiClient, NoReply
from oncekeeper.errors import ClusterUnreachable, Refused
from tests.support.cli_server import serving


def test_a_healthy_node_is_not_skipped_when_another_thread_finds_it_first():
    def ask():
        return client.ask("GET", "/v1/status", timeout_s=60, connect_s=60)

    def fail(asked):
        if len(failing.asked) == 1:
            # While the first request waits here, another one goes on to the healthy node.
            others.append(ask())
        return 503, {"error": "no quorum"}

    others = []
    with (
        serving({"GET /v1/status": fail}) as failing,
        serving({"GET /v1/status": (200, {"ok": 1})}) as healthy,
    ):
        client = ApiClient([f"127.0.0.1:{node.port}" for node in (failing, healthy)], "token")
        assert (ask(), others) == ({"ok": 1}, [{"ok": 1}])
        client.close()


def submit_to(*ports, size=2):
    with closing(ApiClient([f"127.0.0.1:{port}" for port in ports], "token")) as client:
        return client.ask(
            "POST", "/v1/tasks", b" " * size, kind="application/x-ndjson", timeout_s=3600, connect_s=60
        )


@pytest.mark.parametrize("size", [2, 20 << 20], ids=["small", "more than the kernel takes"])
def test_a_submit_leaves_a_node_that_answers_nothing(monkeypatch, size):
    monkeypatch.setattr(api_client, "SILENT_S", 0.05)
    is_alive = ApiClient._is_alive
    with (
        socket.create_server(("127.0.0.1", 0)) as paused,
        serving({"POST /v1/tasks": (200, {"ok": 1})}) as well,
    ):
        monkeypatch.setattr(
            ApiClient, "_is_alive", lambda self, node: node in well.url or is_alive(self, node)
        )
        assert submit_to(paused.getsockname()[1], well.port, size=size) == {"ok": 1}


@pytest.mark.parametrize("is_alive", [True, False])
def test_a_submit_stays_with_a_slow_node_and_returns_to_a_silent_one(monkeypatch, is_alive):
    def store(_):
        was_probed.wait(60)
        return 200, {"ok": 1}

    def probe(_, node):
        was_probed.set()
        return is_alive or node in other.url

    was_probed = threading.Event()
    monkeypatch.setattr(api_client, "SILENT_S", 0.05)
    monkeypatch.setattr(ApiClient, "_is_alive", probe)
    monkeypatch.setattr(
        ApiClient, "_connect", lambda self, node, *_, real=ApiClient._connect: real(self, node, 60, 60)
    )
    with serving({"POST /v1/tasks": store}) as slow, serving({"POST /v1/tasks": (503, NO_QUORUM)}) as other:
        assert submit_to(slow.port, other.port) == {"ok": 1}
        assert len(other.asked) == (0 if is_alive else 1)


NO_QUORUM = {"error": "no quorum", "field": None}
FAILURES = [
    pytest.param((503, NO_QUORUM), False, id="a node's 503"),
    pytest.param((503, NO_QUORUM | {"unknown": False}), False, id="a node's 503 that says so"),
    pytest.param((503, NO_QUORUM | {"unknown": True}), True, id="a node's 503 that cannot tell"),
    pytest.param((504, NO_QUORUM | {"unknown": True}), True, id="a node's 504"),
    pytest.param((503, "upstream connect error"), True, id="a proxy's 503"),
    pytest.param((503, {"error": "upstream reset"}), True, id="a proxy's 503 as JSON"),
    pytest.param((502, "bad gateway"), True, id="a proxy's 502"),
]


@pytest.mark.parametrize(("failure", "is_unknown"), FAILURES)
def test_only_a_nodes_own_answer_says_that_a_request_was_not_carried_out(failure, is_unknown):
    lost = []
    with (
        serving({"POST /v1/tasks": failure}) as node,
        closing(ApiClient([f"127.0.0.1:{node.port}"], "token")) as client,
        pytest.raises(ClusterUnreachable) as raised,
    ):
        client.ask("POST", "/v1/tasks", b"{}", timeout_s=60, connect_s=60, on_lost=lost.append)
    assert (raised.value.maybe, bool(lost)) == (is_unknown, is_unknown)


@pytest.mark.parametrize(("failure", "is_unknown"), FAILURES)
def test_a_refusal_says_if_an_earlier_try_may_have_caused_it(failure, is_unknown):
    route = "POST /v1/tasks/1/retry"
    with (
        serving({route: failure}) as first,
        serving({route: (409, {"error": "not dead"})}) as second,
    ):
        client = ApiClient([f"127.0.0.1:{node.port}" for node in (first, second)], "token")
        with pytest.raises(Refused, match="not dead") as refused:
            client.ask(*route.split(), timeout_s=60, connect_s=60)
        client.close()
    assert refused.value.answer.get("unknown", False) is is_unknown
    assert ("may have been carried out" in str(refused.value)) is is_unknown


def answered_with(*pieces):
    """Returns what the client makes of an answer that comes in these pieces, and if it keeps the connection."""

    def serve():
        with server.accept()[0] as end:
            end.recv(65536)
            for piece in pieces:
                end.sendall(piece)

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        node = f"127.0.0.1:{server.getsockname()[1]}"
        with closing(ApiClient([node], "token")) as client:
            reply = client.ask_one(node, "POST", "/v1/tasks", b"{}", timeout_s=60, connect_s=60)
            return reply, bool(client._idle[node])


OK = b"HTTP/1.1 200 OK\r\n"
LONG = b"x" * 100_000


@pytest.mark.parametrize(
    ("pieces", "content", "is_kept"),
    [
        ([OK + b"Content-Length: 2\r\n\r\n{}"], b"{}", True),
        ([OK, b"content-length: 2\r\nConnection: keep-alive\r\n\r", b"\n{", b"}"], b"{}", True),
        ([OK + b"Content-Length: 100000\r\n\r\n", LONG], LONG, True),
        ([OK + b"Content-Length: 2\r\nConnection: close\r\n\r\n{}"], b"{}", False),
        ([OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\n{\r\n1\r\n}\r\n0\r\n\r\n"], b"{}", True),
        ([b"HTTP/1.1 100 Continue\r\n\r\n" + OK + b"Content-Length: 2\r\n\r\n{}"], b"{}", True),
        ([b"HTTP/1.0 200 OK\r\n\r\n{}"], b"{}", False),
    ],
    ids=["plain", "in pieces", "long", "closed", "chunked", "continued", "without length"],
)
def test_answers_of_nodes_and_of_proxies_are_read(pieces, content, is_kept):
    assert answered_with(*pieces) == ((200, content), is_kept)


@pytest.mark.parametrize("answer", [b"", OK + b"Content-Length: 2\r\n\r\n{", b"SSH-2.0\r\n"])
def test_after_a_broken_answer_the_request_may_have_been_carried_out(answer):
    with pytest.raises(NoReply) as raised:
        answered_with(answer)
    assert raised.value.was_sent


@pytest.mark.parametrize(("token", "path"), [("token", "/a b"), ("token", "/a\r\nb: c"), ("a\r\nb: c", "/")])
def test_a_path_or_token_that_would_break_the_request_is_not_sent(token, path):
    with serving({}) as node, pytest.raises(ClusterUnreachable, match="ASCII") as raised:
        ApiClient([f"127.0.0.1:{node.port}"], token).ask("GET", path, timeout_s=60, connect_s=60)
    assert (raised.value.maybe, node.asked) == (False, [])
