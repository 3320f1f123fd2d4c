"""What differs between the machines of users: their Python, their user names, their processors, their links."""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from oncekeeper.cli.api import user_name
from oncekeeper.cli.preparing import as_named
from oncekeeper.connection.api_client import ApiClient
from oncekeeper.console.store import Store
from oncekeeper.errors import ClusterUnreachable
from oncekeeper.host.pidfds import open_process, signal_process
from oncekeeper.node.cluster.cores import usable_cores, usable_memory_bytes


def test_a_process_is_signalled_and_awaited_by_a_python_without_functions_for_it(monkeypatch):
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        process = open_process(child.pid)
        signal_process(process, signal.SIGKILL)
        ended = select.poll()
        ended.register(process, select.POLLIN)
        assert ended.poll(60_000)
    assert child.returncode == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        signal_process(process, signal.SIGKILL)
    os.close(process)


def test_a_user_without_a_name_is_called_by_number(monkeypatch):
    for variable in ("LOGNAME", "USER", "LNAME", "USERNAME"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setattr(os, "getuid", lambda: 1_000_650_000)
    assert user_name() == "uid-1000650000"


@pytest.mark.parametrize(
    ("cgroup", "files", "cores"),
    [
        ("", {}, 16),
        ("0::/", {"cpu.max": "max 100000"}, 16),
        ("0::/", {"cpu.max": "150000 100000"}, 2),
        ("0::/", {"cpu.max": "6400000 100000"}, 16),
        ("0::/a/b", {"a/b/cpu.max": "800000 100000", "a/cpu.max": "300000 100000"}, 3),
        ("2:cpu,cpuacct:/docker/x", {"cpu/cpu.cfs_quota_us": "50000", "cpu/cpu.cfs_period_us": "100000"}, 1),
        ("2:cpu,cpuacct:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 16),
    ],
)
def test_affinity_and_quotas_limit_the_cores(tmp_path, monkeypatch, cgroup, files, cores):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)))
    for name, text in {"../../../proc/self/cgroup": cgroup, **files}.items():
        path = Path(os.path.normpath(tmp_path / "sys/fs/cgroup" / name))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text and f"{text}\n")
    assert usable_cores(tmp_path) == cores


@pytest.mark.parametrize(
    ("cgroup", "file"), [("0::/a", "memory.max"), ("3:memory:/", "memory/memory.limit_in_bytes")]
)
def test_a_cgroup_limits_the_memory(tmp_path, cgroup, file):
    machine = usable_memory_bytes(tmp_path)
    for name, text in {"proc/self/cgroup": cgroup, f"sys/fs/cgroup/{file}": "4096"}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert usable_memory_bytes(tmp_path) == 4096 < machine


def test_a_link_to_the_application_stays_a_link(tmp_path, monkeypatch):
    (tmp_path / "releases" / "1").mkdir(parents=True)
    (current := tmp_path / "current").symlink_to("releases/1")
    monkeypatch.chdir(tmp_path)  # PWD names another directory, as when a program has changed to this one
    assert [as_named(Path("current")), as_named(None)] == [current, tmp_path]
    assert as_named(Path("current/..")) == tmp_path / "releases"
    monkeypatch.chdir(current)
    monkeypatch.setenv("PWD", str(current))
    assert as_named(None) == current


def test_a_node_that_is_slow_to_connect_is_asked_again_after_the_others(monkeypatch):
    class Node(BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n{}")

    tries = []
    connect = socket.create_connection

    def silent_or_real(address, timeout, *more):
        tries.append((address[0], timeout))
        if address[0] != "127.0.0.1":
            raise TimeoutError("timed out")
        return connect(address, 60, *more)

    monkeypatch.setattr(socket, "create_connection", silent_or_real)
    with HTTPServer(("127.0.0.1", 0), Node) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        nodes = ApiClient(["a:1", f"127.0.0.1:{server.server_port}"], "token")
        assert nodes.ask("GET", "/", timeout_s=60, connect_s=10) == {}
    with pytest.raises(ClusterUnreachable, match=r"\(b:1: timed out; c:1: timed out\)"):
        ApiClient(["b:1", "c:1"], "token").ask("GET", "/", timeout_s=60, connect_s=10)
    assert tries == [("a", 1), ("127.0.0.1", 1), ("b", 1), ("c", 1), ("b", 10), ("c", 10)]


def test_the_console_starts_if_its_file_cannot_be_made(tmp_path, caplog):
    store = Store(tmp_path / "gone" / "console.db")
    assert store.jobs() == []
    store.close()
    assert "end with this console" in caplog.text
