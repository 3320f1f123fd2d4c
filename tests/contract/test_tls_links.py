"""Raft links over real mutual TLS: who is let in, who is not, and what is counted."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.cluster.certs import issue
from oncekeeper.node.cluster.files import CertFiles
from oncekeeper.raft.messages import FRAME_BYTES_MAX, AppendEntries, Hello, Message, StaleTerm, encode
from oncekeeper.raft.transport.connection import ROLE
from oncekeeper.raft.transport.tls import client_context, server_context
from oncekeeper.raft.transport.transport import Transport
from tests.support import links
from tests.support.links import CLUSTER, NO_TIMERS, running, two
from tests.support.tls_certs import authority, contexts, issue_at, long_ago, to_come

pytestmark = pytest.mark.usefixtures("run")


def make(name: str, ports: dict[str, int], tls: dict[str, ssl.SSLContext], **more: Any) -> Transport:
    return links.make(name, ports, **tls, **more)[0]


def ups(*transports: Transport) -> int:
    """How many links were made, as both ends tell it."""
    return sum(event == "up" for each in transports for event, _ in each.receiver.events)  # type: ignore[attr-defined]


def heard(transport: Transport) -> list[Message]:
    return [message for _, message in transport.receiver.heard]  # type: ignore[attr-defined]


@contextlib.asynccontextmanager
async def path_to(port: int, on_data: Callable[[bytes], bytes]) -> AsyncIterator[int]:
    """A port that leads to the given one; all that passes there goes through ``on_data``."""

    async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        on_reader, on_writer = await asyncio.open_connection("127.0.0.1", port)

        async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with contextlib.suppress(ConnectionError):
                while data := await source.read(65_536):
                    sink.write(on_data(data))
            sink.close()

        await asyncio.gather(pump(reader, on_writer), pump(on_reader, writer))

    server = await asyncio.start_server(accepted, "127.0.0.1", 0)
    yield server.sockets[0].getsockname()[1]
    server.close()


@pytest.fixture
def files(tmp_path: Path) -> CertFiles:
    return authority(tmp_path / "certs")


async def test_frames_of_any_size_pass_both_ways_in_order(files: CertFiles):
    ports = two()
    one, other = (make(name, ports, contexts(files, name)) for name in ports)
    sizes = (1, 16_383, 16_384, 16_385, 300_000, FRAME_BYTES_MAX - 100)
    sent: list[Message] = [AppendEntries(1, 0, 0, 0, [(1, b"x" * size)], False) for size in sizes]
    async with running(one, other):
        await eventually_async("the link is up", lambda: one.has_room("n2") and other.has_room("n1"))
        for message in sent:
            assert one.send("n2", message)
            assert other.send("n1", message)
        await eventually_async(
            "all messages arrive", lambda: len(heard(one)) == len(heard(other)) == len(sent)
        )
        assert (heard(one), heard(other)) == (sent, sent)
        assert (one.refused, other.refused, one.strangers) == ({}, {}, 0)


async def test_nothing_of_what_is_said_can_be_read_on_the_path(files: CertFiles):
    ports = two()
    tapped: list[bytes] = []

    def tap(data: bytes) -> bytes:
        tapped.append(data)
        return data

    one = make("n1", ports, contexts(files, "n1"))
    async with path_to(ports["n1"], tap) as path:
        other = make("n2", ports | {"n1": path}, contexts(files, "n2"))
        async with running(one, other):
            await eventually_async("the link is up", lambda: other.has_room("n1"))
            other.send("n1", AppendEntries(1, 0, 0, 0, [(1, b"a secret of the user" * 10)], False))
            await eventually_async("the message arrives", lambda: heard(one))
    assert tapped
    assert b"a secret of" not in b"".join(tapped)
    assert CLUSTER.encode() not in b"".join(tapped)  # who we are is not told before the handshake either


def wrong(kind: str, node: str, tmp_path: Path, files: CertFiles) -> dict[str, ssl.SSLContext]:
    """What ``node`` shows to the others."""
    if kind == "plain_text":
        return {}
    if kind == "unknown_issuer":
        return contexts(authority(tmp_path / "other"), node, trusts=files)
    if kind == "expired":
        issue_at(files, node, long_ago(), days=10)
    if kind == "not_yet_valid":
        issue_at(files, node, to_come(), days=10)
    if kind == "other_cluster":
        issue_at(files, node, long_ago(), 800, cluster_id="d" * 32)
    return contexts(files, "n3" if kind == "wrong_id" else node)


@pytest.mark.parametrize(
    "kind", ["plain_text", "unknown_issuer", "expired", "not_yet_valid", "other_cluster", "wrong_id"]
)
async def test_a_dialler_without_its_own_good_certificate_is_refused_and_counted(
    kind: str, tmp_path: Path, files: CertFiles
):
    ports = two()
    one = make("n1", ports, contexts(files, "n1"))
    other = make("n2", ports, wrong(kind, "n2", tmp_path, files))
    async with running(one, other):
        await eventually_async("it is refused twice", lambda: one.refused[kind] >= 2)
    assert set(one.refused) == {kind}
    assert one.strangers >= 2
    assert ups(one, other) == 0


@pytest.mark.parametrize("kind", ["unknown_issuer", "expired", "other_cluster", "wrong_id"])
async def test_an_acceptor_without_its_own_good_certificate_hears_not_one_word(
    kind: str, tmp_path: Path, files: CertFiles
):
    ports = two()
    dialler = make("n2", ports, contexts(files, "n2"))
    acceptor = make("n1", ports, wrong(kind, "n1", tmp_path, files))
    async with running(acceptor, dialler):
        await eventually_async("it is refused twice", lambda: dialler.refused[kind] >= 2)
    assert set(dialler.refused) == {kind}
    assert dialler.strangers == 0  # it was us who dialled
    assert ups(dialler, acceptor) == 0


async def test_a_plain_acceptor_is_not_spoken_to(files: CertFiles):
    ports = two()
    heard = asyncio.Queue[bytes]()

    async def plain(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heard.put_nowait(await reader.read(1000))
        writer.write(encode(StaleTerm(1)))

    server = await asyncio.start_server(plain, "127.0.0.1", ports["n1"])
    other = make("n2", ports, contexts(files, "n2"))
    async with running(other):
        await eventually_async("it is refused", lambda: other.refused["plain_text"])
        first = await heard.get()
    server.close()
    assert first[0] == 22  # a TLS handshake, and so no Hello of ours
    assert CLUSTER.encode() not in first


async def test_a_certificate_alone_does_not_let_in_who_lacks_the_secret(files: CertFiles):
    ports = two()
    one = make("n1", ports, contexts(files, "n1"))
    other = make("n2", ports, contexts(files, "n2"), secret=b"t" * 32)
    async with running(one, other):
        await eventually_async("it is refused twice", lambda: other.refused["bad_secret"] >= 2)
        assert ups(one, other) == 0


async def test_a_client_without_certificate_or_of_an_old_tls_is_refused(files: CertFiles):
    ports = two()
    one = make("n1", ports, contexts(files, "n1"))
    bare = ssl.create_default_context(cafile=str(files.authority))
    old = contexts(files, "n2")["client_ssl"]
    old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_2
    async with running(one):
        for context, reason in ((bare, "no_certificate"), (old, "tls_failed")):
            with contextlib.suppress(OSError):
                reader, writer = await asyncio.open_connection(
                    "127.0.0.1", ports["n1"], ssl=context, server_hostname="127.0.0.1"
                )
                writer.write(encode(Hello(CLUSTER, "n2", ROLE, "n1", b"n" * 32)))
                assert await reader.read() == b""
            await eventually_async("it is refused", lambda reason=reason: one.refused[reason] == 1)


@pytest.mark.parametrize("cut_at", [0, 1, 5, 100, 600])
async def test_a_handshake_that_stops_midway_ends_in_time_and_is_counted(cut_at: int, files: CertFiles):
    ports = two()
    one = make("n1", ports, contexts(files, "n1"), timings=replace(NO_TIMERS, handshake_ms=1000, ping_ms=200))
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    shaking = contexts(files, "n2")["client_ssl"].wrap_bio(incoming, outgoing)
    with contextlib.suppress(ssl.SSLWantReadError):
        shaking.do_handshake()
    async with running(one):
        reader, writer = await asyncio.open_connection("127.0.0.1", ports["n1"])
        writer.write(outgoing.read()[:cut_at])
        with contextlib.suppress(ConnectionError):
            while await reader.read(1000):
                pass
        assert (dict(one.refused), one.strangers) == ({"too_slow": 1}, 1)
        writer.close()


async def test_a_bit_changed_on_the_path_ends_the_link_and_reaches_nobody(files: CertFiles):
    ports = two()
    flips = asyncio.Event()

    def tamper(data: bytes) -> bytes:
        if not flips.is_set():
            return data
        flips.clear()
        return data[:-1] + bytes([data[-1] ^ 1])

    one = make("n1", ports, contexts(files, "n1"))
    async with path_to(ports["n1"], tamper) as path:
        other = make("n2", ports | {"n1": path}, contexts(files, "n2"))
        async with running(one, other):
            # n1 counts the link only after the last message of the handshake. That one must arrive unchanged.
            await eventually_async("the link is up", lambda: ups(one) == 1 and other.has_room("n1"))
            flips.set()
            other.send("n1", StaleTerm(77))
            await eventually_async("the link is up again", lambda: ups(one) == 2)
            assert StaleTerm(77) not in heard(one)


async def test_a_node_takes_a_renewed_certificate_of_a_peer_without_a_restart_of_its_own(files: CertFiles):
    ports = two()
    one = make("n1", ports, contexts(files, "n1"))
    async with running(one):
        for turn in (1, 2):
            other = make("n2", ports, contexts(files, "n2"))
            async with running(other):
                await eventually_async("the link is up again", lambda turn=turn: ups(one) == turn)
            issue(files, CLUSTER, "n2", (), replace=True)


async def test_the_authority_can_be_changed_one_node_at_a_time(tmp_path: Path, files: CertFiles):
    new = authority(tmp_path / "new")
    both = tmp_path / "both.pem"
    both.write_text(files.authority.read_text() + new.authority.read_text())

    def seen(certs: CertFiles, node: str) -> dict[str, ssl.SSLContext]:
        paths = (both, certs.certificate(node), certs.key(node))
        return {"server_ssl": server_context(*paths), "client_ssl": client_context(*paths)}

    # As docs/operate/security.md says: first all believe both, then each is given a certificate of the new one.
    for one_has, other_has in ((files, files), (files, new), (new, new)):
        ports = two()
        one, other = make("n1", ports, seen(one_has, "n1")), make("n2", ports, seen(other_has, "n2"))
        async with running(one, other):
            await eventually_async("the link is up", lambda one=one: one.has_room("n2"))
