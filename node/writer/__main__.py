"""Runs the shared writer: ``python -m oncekeeper.node.writer CLUSTER_DIRECTORY NODE_PID``.

Only a node starts it (node/writer/starter.py). Its standard input is the socket at which programs connect.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from pathlib import Path

from oncekeeper.connection.cluster_watch import ClusterWatch
from oncekeeper.connection.discovery import find_cluster
from oncekeeper.errors import NoCluster, OncekeeperError
from oncekeeper.host.systems import signal_at_end_of
from oncekeeper.log.plugins import plugin_of
from oncekeeper.node.writer.shared_writer import SharedWriter
from oncekeeper.storing.log_handle import LogHandle
from oncekeeper.storing.writer_protocol import address_of


def main(directory: Path, node: int) -> None:
    signal_at_end_of(node, signal.SIGKILL)
    if os.getppid() != node:
        return
    try:
        cluster = find_cluster(directory)
        assert cluster.log is not None
        listener = socket.socket(fileno=sys.stdin.fileno())
        if listener.getsockname() != address_of(directory, cluster.cluster_id).encode():
            raise NoCluster(f"{directory} has another cluster than when this node started")
        log = LogHandle(plugin_of(cluster.log.url), ClusterWatch(cluster))
        log.use(lambda _: None)  # programs go on by themselves while we open it
        SharedWriter(listener, directory, log).run()
        log.close()
    except (OncekeeperError, OSError) as error:
        sys.exit(f"the shared writer cannot go on: {error}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
