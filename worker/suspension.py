"""Lets a handler that waits in ``submit`` outlast an outage of the database (docs/internals/pauses.md).

Its thread stands in our code, so it needs no deadline. It marks its task as suspended in the work journal, and
goes on only when the node has cleared the mark. The node does so if it has a lease again, and the task's claim is
still open.
"""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

from oncekeeper.context import CurrentTask, attempt_of
from oncekeeper.worker.deadlines import SUSPENDED
from oncekeeper.worker.lineage import may_have_children
from oncekeeper.worker.work_journal import WorkerJournal

POLL_S = 0.2


def suspend(journal: WorkerJournal, task: CurrentTask) -> bool:
    """As ``TaskHost.suspend``."""
    if journal.has_lease or not _runs_alone(task) or (mark := journal.exemption(task.fence, task.id)) is None:
        return False
    try:
        mark[0] = SUSPENDED
        while mark[0]:
            task.extend(task.ttr_ms / 1000)
            time.sleep(POLL_S)
    finally:
        mark[0] = 0  # an error that was thrown into this thread lets the handler's code run
    return True


def _runs_alone(task: CurrentTask) -> bool:
    """Whether nothing of the task goes on while this thread waits. A transaction would hold its locks."""
    attempt = attempt_of(task)
    has_transaction = attempt.owned is not None and attempt.owned.transactions
    return attempt.only_thread == threading.get_ident() and not (has_transaction or _may_have_programs())


def _may_have_programs() -> bool:
    """A program whose parent has ended is a child of the reaper."""
    reaper = os.getppid()
    try:
        of_reaper = Path(f"/proc/{reaper}/task/{reaper}/children").read_bytes().split()
    except OSError:
        return True
    return of_reaper != [b"%d" % os.getpid()] or may_have_children()
