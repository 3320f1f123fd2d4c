"""HAProxy with one address in front of a cluster's nodes.

It never looks at their health, so it also sends connections to nodes that are dead or frozen.
"""

import os
import signal
import subprocess
from contextlib import contextmanager

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.connection.discovery import CA_VARIABLE, CLUSTER_VARIABLE
from oncekeeper.node.cluster.certs import make_all
from oncekeeper.node.cluster.files import CertFiles
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.cluster.spawning import die_with
from tests.support.programs import tool

_CONFIG = """global
    nbthread 1
    maxconn 400
    stats socket unix@socket
defaults
    mode {mode}
    retries 0
    timeout connect 5s
    timeout client 60s
    timeout server 60s
listen nodes
    bind {host}:{port} {bind}
    balance roundrobin
"""


@contextmanager
def balancer(cluster, folder, *, ends_tls, host="127.0.0.1", namespace="", weights=None):
    """Yields the variables by which a worker reaches it.

    ``ends_tls``: it has a certificate of another authority, and speaks HTTP. ``namespace``: the network in which it
    listens. ``weights``: how many connections each node gets in turn."""
    folder.mkdir()
    (port,) = free_ports(1)
    variables = {CLUSTER_VARIABLE: f"https://{host}:{port}"}
    bind = f"namespace {namespace}" if namespace else ""
    to_node = ""
    extra = ""
    if ends_tls:
        own = CertFiles(folder / "certs")
        make_all(own, "b" * 32, {"balancer": (host,)})
        (folder / "both.pem").write_text(
            own.certificate("balancer").read_text() + own.key("balancer").read_text()
        )
        bind += f" ssl crt {folder}/both.pem"
        to_node = f"ssl verify required ca-file {CertFiles(cluster.dir / cluster.certs_dir).authority}"
        extra = "    http-request set-header Host localhost\n"
        variables[CA_VARIABLE] = str(own.authority)
    mode = "http" if ends_tls else "tcp"
    config = _CONFIG.format(mode=mode, host=host, port=port, bind=bind) + extra
    for name, peer in cluster.peers.items():
        config += f"    server {name} {peer.http} weight {(weights or {}).get(name, 1)} {to_node}\n"
    (folder / "haproxy.cfg").write_text(config)
    parent = os.getpid()
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(
            [tool("get-haproxy"), "-db", "-f", "haproxy.cfg"],
            cwd=folder,
            stdout=log,
            stderr=log,
            preexec_fn=lambda: die_with(parent, signal.SIGKILL),
        )
    try:
        eventually("it listens", lambda: (folder / "socket").exists() or process.poll() is not None)
        assert process.poll() is None, (folder / "log").read_text()
        yield variables
    finally:
        process.kill()
        process.wait()
