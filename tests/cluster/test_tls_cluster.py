"""Whole nodes over TLS: strangers are counted where people look, and an old directory goes over to it."""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.api import connect_directory
from oncekeeper.cli.program import run
from oncekeeper.node.cluster.config import load_config
from oncekeeper.node.cluster.directory import open_cluster
from oncekeeper.node.cluster.tls import load_tls
from oncekeeper.raft.messages import Hello, encode
from tests.support.real_cluster import RealCluster


@pytest.mark.nightly
def test_strangers_at_a_raft_port_are_counted_in_the_nodes_own_words(tmp_path: Path):
    with RealCluster(tmp_path) as cluster:
        cluster.up()
        raft = cluster.cluster.peers["n1"].raft
        assert cluster.api("n1").get("/v1/node")["refused"] == {}
        with socket.create_connection((raft.host, raft.port)) as plain:
            plain.sendall(encode(Hello(cluster.cluster.cluster_id, "n2", "voter", "n1", b"n" * 32)))
            assert plain.recv(100) == b""
        # n3's own good certificate, speaking as n2: what a node that was broken into could try.
        tls = load_tls(load_config(cluster.cluster.config_path("n3")))
        assert tls is not None
        with socket.create_connection((raft.host, raft.port)) as raw:
            shaken = tls.link_client.wrap_socket(raw)
            shaken.sendall(encode(Hello(cluster.cluster.cluster_id, "n2", "voter", "n1", b"n" * 32)))
            with contextlib.suppress(ssl.SSLError, ConnectionResetError):  # cut off, which is as good
                assert shaken.recv(100) == b""
        eventually(
            "both are counted",
            lambda: cluster.api("n1").get("/v1/node")["refused"] == {"plain_text": 1, "wrong_id": 1},
        )
        cluster.wait_up()


@pytest.mark.nightly
def test_an_old_directory_starts_without_tls_and_goes_over_by_one_command(tmp_path: Path):
    with RealCluster(tmp_path, nodes=1) as cluster:
        path = cluster.cluster.dir / "cluster.json"
        content = json.loads(path.read_text())
        for key in ("tls", "http_tls", "certs_dir"):
            del content[key]
        path.write_text(json.dumps(content))
        for file in (cluster.cluster.dir / "certs").iterdir():
            file.unlink()
        cluster.up()
        applied = connect_directory(cluster.cluster.dir).get("/v1/node")["applied_index"]
        cluster.kill("n1")
        assert run(["certs", "init", "--dir", str(cluster.cluster.dir)]) == 0
        assert open_cluster(cluster.cluster.dir).tls
        cluster.up()
        assert connect_directory(cluster.cluster.dir).get("/v1/node")["applied_index"] >= applied
