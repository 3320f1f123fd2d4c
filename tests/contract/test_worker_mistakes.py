"""What `oncekeeper worker` says if its variables are missing or wrong."""

import asyncio
import ssl

import pytest

from oncekeeper import NoCluster
from oncekeeper.cli.worker import _by_addresses
from oncekeeper.node.agent.dialer import Dialer
from oncekeeper.node.links import LinkBroken


def test_without_variables_it_names_the_command_that_prints_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ONCEKEEPER_CLUSTER", raising=False)
    with pytest.raises(NoCluster, match=r"ONCEKEEPER_CLUSTER is not set.*cluster env --role worker"):
        _by_addresses()
    monkeypatch.setenv("\ufeffONCEKEEPER_CLUSTER", "https://a:1")  # the first line of a file from Windows
    monkeypatch.setenv("ONCEKEEPER_TOKEN", "t\r")
    assert _by_addresses() == {
        "ONCEKEEPER_CLUSTER": "https://a:1",
        "ONCEKEEPER_TOKEN": "t",
        "ONCEKEEPER_CA": "",
    }


@pytest.mark.parametrize(
    ("scheme", "answer", "words"),
    [
        ("http", b"", "does it speak https://"),
        ("https", b"HTTP/1.1 400 Bad Request\r\n\r\n", "does it speak http://"),
        ("https", b"", "ConnectionResetError"),  # an exception without a text
    ],
)
async def test_a_failed_handshake_names_its_likely_cause(scheme, answer, words):
    async def serve(reader, writer):
        await reader.read(65536)
        writer.write(answer)
        writer.close()

    dialer = Dialer("token", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if scheme == "https" else None)
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        with pytest.raises(LinkBroken, match=words):
            await dialer.connect(f"{scheme}://127.0.0.1:{server.sockets[0].getsockname()[1]}")
