"""What `oncekeeper worker` says if its variables are missing or wrong."""

import asyncio
import json
import os
import socket
import ssl

import pytest

from oncekeeper import NoCluster
from oncekeeper.cli.worker import _by_addresses
from oncekeeper.node.agent.dialer import Dialer
from oncekeeper.node.links import LinkBroken
from tests.support.cli_shop import command, write_app
from tests.support.programs import run_program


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


@pytest.mark.parametrize(
    ("words", "cluster", "code", "said"),
    [
        (["worker", "mini:app"], "https://127.0.0.1:{port}", 1, "ca.pem"),
        (["run", "mini:app", "--health", "a:b"], "postgresql://127.0.0.1:{port}/x", 2, "health"),
    ],
    ids=["worker", "run"],
)
def test_with_json_a_fatal_error_is_a_line_of_json(tmp_path, words, cluster, code, said):
    write_app(tmp_path)
    (tmp_path / "ca.pem").write_text("no certificate")
    with socket.socket() as unanswered:
        unanswered.bind(("127.0.0.1", 0))
        url = cluster.format(port=unanswered.getsockname()[1])
        variables = os.environ | {
            "ONCEKEEPER_CLUSTER": url,
            "ONCEKEEPER_TOKEN": "t" * 64,
            "ONCEKEEPER_CA": "ca.pem",
        }
        ran = run_program(command(*words, "--json"), code, cwd=tmp_path, env=variables, timeout=30)
    *_, last = map(json.loads, ran.stderr.splitlines())
    assert list(last) == ["time", "level", "node", "logger", "message"]
    assert (last["level"], said in last["message"]) == ("error", True)
