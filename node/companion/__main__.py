"""``python -m oncekeeper.node.companion SOCKET CLUSTER NAME``. Celery's worker starts it.

It forks. The child is the companion. The parent is its reaper: it kills tasks at their deadlines, also while the
companion is paused, and does its last duties if it dies. The reaper imports little, so that it stays small.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import threading
from pathlib import Path

from oncekeeper.connection.discovery import find_cluster
from oncekeeper.host.systems import boot_ns
from oncekeeper.node.companion.folders import journal_in, new_folder, remove_if_told
from oncekeeper.worker.lineage import Lineage, drop_inherited_mark
from oncekeeper.worker.tickets import TicketTable

LOOK_NS = 200_000_000


def guard(folder: Path, pipe: int) -> None:
    """Returns when the companion has ended, and no task runs. It writes to ``pipe`` when it has made its
    journal."""
    if not os.read(pipe, 1):
        return
    table = TicketTable(journal_in(folder))
    killed: set[Lineage] = set()
    wait_ns = 0
    while not select.select([pipe], [], [], wait_ns / 1e9)[0]:
        now_ns = boot_ns()
        wait_ns = LOOK_NS
        for holder, kill_at_ns in table.holders():
            if kill_at_ns > now_ns:
                wait_ns = min(wait_ns, kill_at_ns - now_ns)
            elif holder not in killed:
                killed.add(holder)
                threading.Thread(target=holder.kill, daemon=True).start()
    table.end_all()


def main(fd: int, url: str, name: str) -> None:
    # A service manager sends these to all processes. The worker needs its lease until its last task has ended.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, lambda *_: None)
    drop_inherited_mark()
    cluster = find_cluster(url)
    worker = os.getppid()
    try:
        folder, lock = new_folder(cluster)
    except OSError as error:
        sys.exit(f"error: a worker needs a folder for its work journal (TMPDIR): {error}")
    pipe, to_reaper = os.pipe()
    if not (companion := os.fork()):
        from oncekeeper.node.companion.companion import accompany

        os.setpgid(0, 0)  # so that the two are not paused together
        accompany(fd, cluster, name, folder, worker, lambda: os.write(to_reaper, b"\n"))
        os._exit(0)
    os.close(fd)
    os.close(to_reaper)
    guard(folder, pipe)
    has_failed = os.waitpid(companion, 0)[1]
    os.close(lock)
    if not remove_if_told(folder) and has_failed and not cluster.database:  # its node has died, too
        from oncekeeper.node.companion.left_journals import testify_soon

        testify_soon(cluster, folder)


if __name__ == "__main__":
    main(int(sys.argv[1]), *sys.argv[2:])
