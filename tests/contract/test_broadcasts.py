"""Broadcasts through the nodes' real HTTP servers, and kombu's mailbox and Celery's events on top of them."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any, get_args

import pytest
from celery import Celery
from kombu.exceptions import EncodeError
from msgspec.structs import replace

from oncekeeper import Client, Refused
from oncekeeper.celery import clients, control
from oncekeeper.celery.broadcasts import BroadcastReader, Parcel, publish
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.connection.discovery import ROLES, Cluster, role_token
from oncekeeper.message.broadcasts import BYTES_MAX, KEPT_S, Broadcast, Topic, address_of
from oncekeeper.node.cluster.addresses import Address
from oncekeeper.node.http import server
from oncekeeper.node.http.routes import ROUTES
from oncekeeper.node.operations import broadcast_relay
from oncekeeper.node.peers import PeerClient
from tests.support.http_node import TOKEN, Caller, FakeNode

WAIT_S = 20


class CoordinatingNode(FakeNode):
    @property
    def identity(self) -> Any:
        return replace(super().identity, coordinate_only=True)


class Nodes:
    """The nodes a and b, and one of an earlier release."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._addresses: dict[str, str] = {}
        self._peers = PeerClient(self._addresses, TOKEN)
        self._servers: dict[str, server.HttpServer] = {}
        self._to_close: list[Any] = []
        self.known_by: dict[str, dict[str, None]] = {}
        for name in (names := ("a", "b", "old")):
            (folder / name).mkdir()
            node: Any = CoordinatingNode(folder / name)
            node.peers = self.known_by[name] = dict.fromkeys({*names} - {name})
            node.ask_peer = self._peers.ask
            if name == "old":
                monkeypatch.setattr(
                    server, "ROUTES", [each for each in ROUTES if "/broker/" not in each.path]
                )
            self._servers[name] = server.HttpServer(node, Address("127.0.0.1", 0), TOKEN)
            self._addresses[name] = f"127.0.0.1:{self._run(self._servers[name].start())}"
            self._to_close.append(node.records)

    def _run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def client(self, *names: str, role: str = "worker") -> Client:
        urls = tuple(f"http://{self._addresses[name]}" for name in names)
        self._to_close.append(
            client := Client(Cluster(directory=None, urls=urls, token=role_token(TOKEN, role)))
        )
        return client

    def app(self, name: str, role: str) -> Celery:
        self._monkeypatch.setitem(
            clients._clients, url := f"oncekeeper://{role}", self.client(name, role=role)
        )
        return Celery(broker=url, set_as_current=False)

    def stop(self, name: str) -> None:
        self._run(self._servers.pop(name).stop())

    def close(self) -> None:
        for name in list(self._servers):
            self.stop(name)
        self._run(self._peers.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        for each in self._to_close:
            each.close()


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    made = Nodes(tmp_path, monkeypatch)
    yield made
    made.close()


def tagged(tag: object, topic: Topic = "events", to: str = "", size: int = 0) -> Broadcast:
    return Parcel(str(tag), "", "", "", "", "{}", bytes(size)).broadcast(topic, to)


def tags_until(reader: BroadcastReader, last: str) -> list[str]:
    tags: list[str] = []
    while last not in tags:
        more = reader.read(WAIT_S)
        assert more, tags
        tags += (parcel.tag for _, parcel in more)
    return tags


def test_a_listener_gets_each_broadcast_once_and_in_order_when_its_node_goes(nodes: Nodes):
    sender = nodes.client("old", "b")
    reader = BroadcastReader(nodes.client("old", "a", "b"), ["events"])
    for first in (0, 900):
        publish(sender, [tagged(n) for n in range(first, first + 900)])
    heard = tags_until(reader, "0")
    nodes.stop("a")
    publish(sender, [tagged(1799), Broadcast("events", b"no parcel"), tagged(1800)])
    assert heard + tags_until(reader, "1800") == [str(n) for n in range(1801)]


@pytest.mark.parametrize("origin_stops", [False, True])
def test_a_node_that_joins_gets_the_earlier_broadcasts_without_a_further_one(
    nodes: Nodes, origin_stops: bool
):
    """On PostgreSQL alone, a Celery worker replaces its node whenever its queues change."""
    del nodes.known_by["a"]["b"]
    publish(nodes.client("a"), [tagged("reply", "replies", address_of("mine"))])
    nodes.known_by["a"]["b"] = None
    if origin_stops:
        nodes.stop("a")
    assert tags_until(BroadcastReader(nodes.client("b"), ["replies"], "mine"), "reply") == ["reply"]


def test_a_new_listener_gets_no_earlier_command(nodes: Nodes):
    publish(client := nodes.client("a"), [tagged("shutdown", "commands")])
    reader = BroadcastReader(client, ["commands"])
    reader.skip_earlier()
    publish(client, [tagged("later", "commands")])
    assert tags_until(reader, "later") == ["later"]


def test_only_the_asker_reads_a_reply(nodes: Nodes):
    publish(client := nodes.client("a"), [tagged("reply", "replies", address_of("mine"))])
    heard = [
        len(BroadcastReader(client, ["replies"], each).read(0)) for each in ("", address_of("mine"), "mine")
    ]
    assert heard == [0, 0, 1]


def test_a_full_topic_drops_only_its_own_oldest_and_all_expire(nodes: Nodes, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(broadcast_relay, "TOPIC_BYTES_MAX", 25_000)
    reader = BroadcastReader(client := nodes.client("a"), ["commands", "events"])
    publish(client, [tagged("command", "commands"), *(tagged(n, size=10_000) for n in range(5))])
    assert tags_until(reader, "4") == ["command", "3", "4"]
    monkeypatch.setattr(broadcast_relay, "KEPT_S", 0)
    asked = {"topics": ["commands", "events"], "after": {}}
    eventually(
        "all expire",
        lambda: not client.request("POST", "/v1/broker/listen", json=asked)["messages"],
        KEPT_S / 2,
    )


def test_the_largest_broadcast_reaches_another_node(nodes: Nodes):
    reader = BroadcastReader(nodes.client("b"), ["events"])
    publish(nodes.client("a"), [tagged("large", size=BYTES_MAX - 200)])
    assert tags_until(reader, "large") == ["large"]
    with pytest.raises(EncodeError, match="the most is 4194304"):
        tagged("larger", size=BYTES_MAX)


async def test_these_are_the_topics_of_each_role(call: Caller):
    async def topics(token: str, verb: str) -> str:
        def body(topic: str) -> Any:
            return {"topics": [topic]} if verb == "listen" else {"messages": [{"topic": topic, "data": ""}]}

        answers = {
            each: await call.post(f"/v1/broker/{verb}", body(each), token=token) for each in get_args(Topic)
        }
        return " ".join(each for each, answer in answers.items() if answer.status == 200)

    tokens = {role: role_token(TOKEN, role) for role in ROLES} | {
        "mail": role_token(TOKEN, "worker", ["mail"])
    }
    found = {
        role: (await topics(token, "publish"), await topics(token, "listen"))
        for role, token in tokens.items()
    }
    assert found == dict.fromkeys(("metrics", "pull", "deploy"), ("", "")) | {
        "submit": ("probes revokes events", "replies"),
        "view": ("probes questions", "replies heartbeats events"),
        "operate": ("probes revokes questions commands events", "replies heartbeats events"),
        "mail": (
            "probes revokes replies heartbeats events",
            "probes revokes questions commands replies heartbeats",
        ),
        "worker": (" ".join(get_args(Topic)),) * 2,
    }


def test_a_submitter_can_ping_a_worker_and_cannot_shut_it_down(nodes: Nodes, monkeypatch: pytest.MonkeyPatch):
    worker = nodes.app("a", "worker")
    submitter = nodes.app("b", "submit")
    done: list[str] = []
    handlers = {name: lambda _, name=name: done.append(name) for name in ("ping", "shutdown")}
    with worker.connection() as connection:
        worker.control.mailbox.Node("w", channel=connection.channel(), handlers=handlers).listen()
        with pytest.raises(Refused, match="sending commands needs operate"):
            submitter.control.shutdown()
        with monkeypatch.context() as patched:
            patched.setattr(control, "topic_of", lambda _: "probes")
            submitter.control.shutdown()
        connection.drain_events(timeout=WAIT_S)
        (thread := threading.Thread(target=connection.drain_events, kwargs={"timeout": WAIT_S})).start()
        assert submitter.control.ping(["w"], WAIT_S) == [{"w": None}]
        thread.join()
    assert done == ["ping"]


def test_a_monitor_gets_the_events_of_its_routing_key_and_a_submitter_gets_none(nodes: Nodes):
    worker = nodes.app("a", "worker")
    monitor = nodes.app("b", "view")
    submitter = nodes.app("b", "submit")
    heard: list[Any] = []
    with monitor.connection() as connection, worker.events.default_dispatcher() as events:
        receiver = monitor.events.Receiver(connection, {"*": heard.append}, "task.#")
        with receiver.consumer_context() as (listening, _, _):
            events.send("worker-online")
            events.send("task-started", uuid="7")
            while not heard:
                listening.drain_events(timeout=WAIT_S)
    assert [(each["type"], each["uuid"]) for each in heard] == [("task-started", "7")]
    with submitter.connection() as connection, pytest.raises(Refused, match="needs view"):
        submitter.events.Receiver(connection).capture(timeout=1)
