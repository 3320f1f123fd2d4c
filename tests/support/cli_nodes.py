"""Stand-ins for node processes: they hold the node's lock and do as they are told, and nothing else."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Callable

from oncekeeper.node.cluster.directory import ClusterDirectory

# The lock tells that a stand-in is up, so it must be ready for SIGTERM before it takes the lock.
HOLD = """
    import signal, sys
    from pathlib import Path
    from oncekeeper.node.cluster.locks import hold_lock
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    with hold_lock(Path(sys.argv[1]), "stand-in"):
"""
OBEDIENT = HOLD + "        signal.sigwait([signal.SIGTERM])\n"
STUBBORN = HOLD + "        while True: signal.pause()\n"
HOPELESS = "import sys; sys.exit(2)"


def stand_in(source: str) -> Callable[[ClusterDirectory, str, int], list[str]]:
    source = textwrap.dedent(source)
    return lambda cluster, node, die_with: [sys.executable, "-c", source, str(cluster.node_lock(node))]
