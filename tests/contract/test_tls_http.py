"""The HTTP API over TLS: who proves what to whom, before the token is said."""

from __future__ import annotations

import asyncio
import http.client
import ssl
from collections.abc import AsyncIterator, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.cli.api import Api
from oncekeeper.cli.output import CliError
from oncekeeper.client import Client
from oncekeeper.connection.api_client import ApiClient
from oncekeeper.connection.discovery import Cluster, tls_context
from oncekeeper.errors import ClusterUnreachable, NoCluster
from oncekeeper.node.api import PeerUnreachable
from oncekeeper.node.cluster.addresses import Address, PeerAddress
from oncekeeper.node.cluster.certs import issue
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.cluster.files import CertFiles
from oncekeeper.node.cluster.tls import NodeTls, load_tls
from oncekeeper.node.http.server import HttpServer
from oncekeeper.node.peers import PeerClient
from tests.support.http_node import TOKEN, FakeNode
from tests.support.tls_certs import CLUSTER, authority, issue_at, long_ago


@pytest.fixture
def files(tmp_path: Path) -> CertFiles:
    return authority(tmp_path / "certs")


def config(files: CertFiles, node: str) -> NodeConfig:
    peers = {
        name: PeerAddress(Address("127.0.0.1", 20_000 + at), Address("127.0.0.1", 21_000 + at), 22_000 + at)
        for at, name in enumerate(("n1", "n2", "n3"))
    }
    return NodeConfig(
        node_id=node,
        cluster_id=CLUSTER,
        cluster_dir=files.dir.parent,
        data_dir=files.dir.parent / node,
        peers=peers,
        raft=peers[node].raft,
        http=peers[node].http,
        wake=peers[node].wake,
        tls=True,
        http_tls=True,
        certs_dir=files.dir,
    )


def tls_of(files: CertFiles, node: str) -> NodeTls:
    loaded = load_tls(config(files, node))
    assert loaded is not None
    return loaded


@asynccontextmanager
async def serving(node: FakeNode, tls: NodeTls) -> AsyncIterator[int]:
    """Yields the port."""
    server = HttpServer(node, Address("127.0.0.1", 0), TOKEN, tls.hosts, tls)
    try:
        yield await server.start()
    finally:
        await server.stop()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[FakeNode]:
    made = FakeNode(tmp_path)
    yield made
    made.records.close()


async def ask(clients: Mapping[str, ssl.SSLContext] | None, port: int, name: str = "n1") -> Any:
    client = PeerClient({name: f"127.0.0.1:{port}"}, TOKEN, clients)
    try:
        return await client.ask(name, "GET", "/v1/node", timeout_ms=5000)
    finally:
        await client.close()


async def test_nodes_ask_each_other_and_the_refused_are_shown_by_reason(node: FakeNode, files: CertFiles):
    async with serving(node, tls_of(files, "n1")) as port:
        answer = await ask(tls_of(files, "n2").http_peers, port)
        assert (answer.status, answer.body["refused_http"]) == (200, {})
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /v1/health HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        assert b"200" not in await reader.read()
        writer.close()
        assert (await ask(tls_of(files, "n2").http_peers, port)).body["refused_http"] == {"plain_text": 1}


async def test_a_node_tells_its_token_to_no_other_node_than_it_asks(node: FakeNode, files: CertFiles):
    async with serving(node, tls_of(files, "n3")) as port:
        # n3's good certificate stands where n1 should.
        with pytest.raises(PeerUnreachable, match="wrong_id: asked n1, and n3 answered"):
            await ask(tls_of(files, "n2").http_peers, port)


@pytest.mark.parametrize(
    ("reason", "days", "cluster_id"), [("other_cluster", 800, "d" * 32), ("expired", 10, CLUSTER)]
)
async def test_a_node_that_shows_a_wrong_certificate_is_refused(
    node: FakeNode, files: CertFiles, reason: str, days: int, cluster_id: str
):
    theirs = tls_of(files, "n2").http_peers["n1"]
    issue_at(files, "n2", long_ago(), days, cluster_id)
    theirs.load_cert_chain(files.certificate("n2"), files.key("n2"))
    here = tls_of(files, "n1")
    async with serving(node, here) as port:
        with pytest.raises(PeerUnreachable):
            await ask({"n1": theirs}, port)
        assert set(here.http_refused) == {reason}  # the HTTP library tries a lost GET again


def client_of(files: CertFiles, port: int, host: str = "127.0.0.1") -> Client:
    return Client(
        Cluster(directory=None, urls=(f"https://{host}:{port}",), token=TOKEN, ca=str(files.authority))
    )


async def test_clients_and_the_command_line_need_the_authority_and_no_certificate(
    node: FakeNode, files: CertFiles, monkeypatch: pytest.MonkeyPatch
):
    def use(port: int) -> None:
        for host in ("127.0.0.1", "localhost"):
            with client_of(files, port, host) as client:
                assert client.request("GET", "/v1/health")["ok"] is True
        monkeypatch.setenv("ONCEKEEPER_TOKEN", TOKEN)
        monkeypatch.setenv("ONCEKEEPER_CA", str(files.authority))
        from oncekeeper.cli.api import connect

        assert connect(f"https://127.0.0.1:{port}").get("/v1/health")["ok"] is True

    async with serving(node, tls_of(files, "n1")) as port:
        await asyncio.to_thread(use, port)


async def test_a_client_tells_its_token_to_nobody_without_a_certificate_of_the_cluster(
    node: FakeNode, files: CertFiles, tmp_path: Path
):
    """Somebody else's process has taken the port of a node that is down."""
    strangers = authority(tmp_path / "strangers")

    def use(port: int) -> None:
        with (
            client_of(files, port) as client,
            pytest.raises(ClusterUnreachable, match=r"certificate.*verify"),
        ):
            client.request("GET", "/v1/node")
        context = ssl.create_default_context(cafile=str(files.authority))
        with pytest.raises(CliError, match=r"must come from the cluster's ca\.pem"):
            Api([Address("127.0.0.1", port)], TOKEN, "c", context).get("/v1/node")

    async with serving(node, tls_of(strangers, "n1")) as port:
        await asyncio.to_thread(use, port)
    assert not node.counts.requests


async def test_a_certificate_is_good_only_for_the_hosts_that_it_names(node: FakeNode, files: CertFiles):
    issue(files, CLUSTER, "n1", ["db1.example"], replace=True)

    def use(port: int) -> None:
        context = ssl.create_default_context(cafile=str(files.authority))
        for name, good in (("db1.example", True), ("db2.example", False)):
            link = http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=10)
            link._tunnel_host = name  # type: ignore[attr-defined]  # the name that is verified; nothing is tunnelled
            link._tunnel = lambda: None  # type: ignore[attr-defined]
            try:
                link.request("GET", "/v1/health", headers={"Host": f"{name}:1"})
                assert good
                assert link.getresponse().status == 200
            except ssl.SSLCertVerificationError:
                assert not good
            finally:
                link.close()

    async with serving(node, tls_of(files, "n1")) as port:
        await asyncio.to_thread(use, port)


@pytest.mark.parametrize(("text", "named"), [
    (None, "No such file"), ("no certificate", "no certificate in PEM"),
])  # fmt: skip
def test_an_authority_file_that_is_none_is_named(text: str | None, named: str, tmp_path: Path):
    ca = tmp_path / "ca.pem"
    if text is not None:
        ca.write_text(text)
    client = Client(Cluster(directory=None, urls=("https://127.0.0.1:1",), token=TOKEN, ca=str(ca)))
    with pytest.raises(NoCluster, match=rf"ca\.pem: {named}"):
        client.request("GET", "/v1/health")


async def test_plain_clients_are_told_that_the_node_speaks_https(node: FakeNode, files: CertFiles):
    def use(port: int) -> None:
        with pytest.raises(CliError, match="does it speak https://"):
            Api([Address("127.0.0.1", port)], TOKEN, "c").get("/v1/health")

    async with serving(node, tls_of(files, "n1")) as port:
        await asyncio.to_thread(use, port)


@pytest.mark.parametrize("count", [1, 2])
async def test_a_busy_node_has_as_long_for_its_handshake_as_for_its_answer(
    node: FakeNode, files: CertFiles, count: int
):
    def ask(port: int) -> Any:
        addresses = [f"127.0.0.1:{port}", f"localhost:{port}"][:count]
        with closing(ApiClient(addresses, TOKEN, tls_context(str(files.authority)))) as api:
            return api.ask("GET", "/v1/health", timeout_s=60, connect_s=0.1)["ok"]

    async with serving(node, tls_of(files, "n1")) as port:
        with ThreadPoolExecutor(1) as pool:
            asked = pool.submit(ask, port)
            wait([asked], timeout=0.5)  # this keeps the node's event loop busy
            assert await asyncio.wrap_future(asked) is True
