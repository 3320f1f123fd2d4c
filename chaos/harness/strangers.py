"""Strangers: clients that open many connections to the ports of nodes, and never prove that they belong to the
cluster.

    python -m oncekeeper.chaos.harness.strangers busy 500 https://127.0.0.1:8080 …

Each stranger connects, does what its kind does until the node closes the connection, and connects again at once.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import resource
import signal
import ssl
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

from oncekeeper.chaos.strike_and_heal import Fault
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.node.cluster.spawning import child_environment, die_with

PAUSE_S: Final = 0.005
SLOW_S: Final = 0.2
ARRIVE_S: Final = 5.0
GARBAGE: Final = bytes(range(256)) * 16


async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.read()


async def slow(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Sends the beginning of a TLS record, but never the rest."""
    for byte in (b"\x16", b"\x03", b"\x01", b"\x40", *[b"\x00"] * 10_000):
        writer.write(byte)
        await writer.drain()
        with suppress(TimeoutError):
            if not await asyncio.wait_for(reader.read(100), SLOW_S):
                return


async def busy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Sends requests that need no token, one after the other."""
    while not reader.at_eof():
        writer.write(b"GET /v1/health HTTP/1.1\r\nHost: localhost\r\n\r\n")
        if not await reader.read(4096):
            return


async def garbage(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(GARBAGE)
    await reader.read()


KINDS: Final[Mapping[str, Callable[..., Awaitable[None]]]] = {
    "silent": silent,
    "slow": slow,
    "busy": busy,
    "garbage": garbage,
}

BEFORE_TLS: Final = ("silent", "slow")


async def _come_again(kind: str, url: str, context: ssl.SSLContext, arrived: asyncio.Semaphore) -> None:
    parts = urlsplit(url)
    tls = context if parts.scheme == "https" else None
    while True:
        with suppress(OSError, asyncio.IncompleteReadError):
            reader, writer = await asyncio.open_connection(parts.hostname, parts.port, ssl=tls)
            arrived.release()
            try:
                await KINDS[kind](reader, writer)
            finally:
                writer.transport.abort()
        await asyncio.sleep(PAUSE_S)


async def _crowd(kind: str, count: int, urls: list[str], certificate: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if certificate:
        context.load_cert_chain(f"{certificate}.pem", f"{certificate}.key")
    arrived = asyncio.Semaphore(0)
    coming = [
        asyncio.create_task(_come_again(kind, urls[at % len(urls)], context, arrived)) for at in range(count)
    ]
    with suppress(TimeoutError):
        async with asyncio.timeout(ARRIVE_S):
            for _ in coming:
                await arrived.acquire()
    print("here", flush=True)
    await asyncio.gather(*coming)


def crowd(kind: str, count: int, cluster: ClusterDirectory, port: str, *nodes: str) -> Fault:
    """Starts ``count`` strangers, in a process of their own. They connect to the port "http" or "raft" of these
    nodes, or of all nodes.

    If the port uses TLS, strangers that send requests or garbage first do a TLS handshake, with a node's
    certificate.
    """
    nodes = nodes or tuple(cluster.peers)
    has_tls = (cluster.http_tls if port == "http" else cluster.tls) and kind not in BEFORE_TLS
    urls = [f"{'https' if has_tls else 'http'}://{getattr(cluster.peers[node], port)}" for node in nodes]
    command = [sys.executable, "-P", "-m", __name__, kind, str(count), *urls, "--die-with", str(os.getpid())]
    if has_tls:
        command += ["--certificate", str(cluster.certs_dir / nodes[0])]
    started: list[subprocess.Popen[bytes]] = []

    def strike() -> None:
        process = subprocess.Popen(
            command, env=child_environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
        )
        started.append(process)
        assert process.stdout is not None
        process.stdout.readline()  # wait until the strangers have connected

    def heal() -> None:
        while started:
            process = started.pop()
            process.kill()
            process.communicate()

    return Fault(f"{count} {kind} strangers at {port}", nodes, strike, heal)


def main() -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {__spec__.name if __spec__ else __name__}")
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("count", type=int)
    parser.add_argument("urls", nargs="+")
    parser.add_argument("--certificate", default="")
    parser.add_argument("--die-with", type=int, default=0)
    asked = parser.parse_args()
    if asked.die_with:
        die_with(asked.die_with, signal.SIGKILL)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    asyncio.run(_crowd(asked.kind, asked.count, asked.urls, asked.certificate))


if __name__ == "__main__":
    main()
