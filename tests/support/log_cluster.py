"""A cluster as a client sees it: a data directory with an embedded log, and nodes that answer from a script."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from oncekeeper.connection.discovery import http_token
from oncekeeper.log.embedded.log import open_log
from oncekeeper.node.cluster.free_ports import free_ports
from tests.support.cli_server import Asked, start_server

SECRET = bytes(range(32))
TOKEN = http_token(SECRET)
CLUSTER_ID = "c" * 32

Answer = tuple[int, object]
Route = Callable[["ScriptedNode", str, bytes, Mapping[str, str]], Answer | None]


class ScriptedNode:
    """A node whose answers are given by ``route``; None closes the connection without one."""

    def __init__(self, route: Route) -> None:
        self.calls: list[tuple[str, str]] = []
        self.tasks: list[dict[str, Any]] = []
        self.next_id = 1
        self.lock = threading.Lock()

        def answer(asked: Asked) -> Answer | None:
            url = urlsplit(asked.path)
            self.calls.append((asked.method, url.path))
            query = {name: values[0] for name, values in parse_qs(url.query).items()}
            if asked.token != f"Bearer {TOKEN}":
                return 401, {"error": "a token is wanted", "field": None}
            return route(self, f"{asked.method} {url.path}", asked.body, query)

        self._server = start_server(answer)
        self.address = f"127.0.0.1:{self._server.server_address[1]}"
        self.url = f"http://{self.address}"

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


def working(node: ScriptedNode, call: str, body: bytes, query: Mapping[str, str]) -> Answer | None:
    """What a healthy node answers to the calls of a submitter."""
    if call == "POST /v1/ids":
        count = json.loads(body)["count"]
        with node.lock:
            start = node.next_id
            node.next_id = node.next_id + count
        return 200, {"start": start, "count": count}
    if call == "POST /v1/tasks":
        tasks = [json.loads(line) for line in body.splitlines()]
        node.tasks += tasks
        return 200, {"ids": [task["id"] for task in tasks], "duplicates": 0}
    if call == "GET /v1/handlers":
        return 200, {"app": "shop:app", "handlers": [{"name": "shop.charge", "queue": "mail"}]}
    return 404, {"error": f"no route {call}", "field": None}


def closed_port() -> int:
    """A port on which nobody listens."""
    return free_ports(1)[0]


def data_directory(
    path: Path, addresses: list[str], wake_ports: list[int] | None = None, cluster_id: str = CLUSTER_ID
) -> Path:
    """A data directory as ``cluster up`` makes it, as far as a client looks."""
    path.mkdir(parents=True, exist_ok=True)
    ports = wake_ports or [0] * len(addresses)
    nodes = {
        f"n{number}": {"raft": "127.0.0.1:1", "http": address, "wake": port}
        for number, (address, port) in enumerate(zip(addresses, ports, strict=True), 1)
    }
    (path / "cluster.json").write_text(
        json.dumps(
            {"format": 1, "cluster_id": cluster_id, "log": "embedded", "partitions": 4, "nodes": nodes}
        )
    )
    (path / "secret").write_text(SECRET.hex() + "\n")
    open_log(path, create=True, partitions=4, cluster_id=cluster_id).close()
    return path


def answering(*answers: Answer) -> tuple[Route, list[str]]:
    """A node that gives these answers in turn, the last one again and again; and the calls that it got."""
    left = list(answers)
    seen = []

    def route(node: ScriptedNode, call: str, body: bytes, query: Mapping[str, str]) -> Answer | None:
        seen.append(call)
        return left.pop(0) if len(left) > 1 else left[0]

    return route, seen
