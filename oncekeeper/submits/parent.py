"""Names the *parent* of a task: the task whose handler has submitted it.

The name stands at the start of ``submitted_by``, as in "task 17 on web1:812 gunicorn". Every release keeps that
text, and it costs no further write. Any submitter can write any text there, so no node reads it from the log to
decide that a task may start, or has run. It tells the program that stores new tasks whose children they are
(``as_child``), and it keeps a unique task from being merged into its own parent.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from oncekeeper.context import attempt_of, running_task
from oncekeeper.log.children import child_of
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.parent_names import parent_of, parent_text

OUTBOX = "the outbox"
"""Stands in place of the parent if a row of the outbox has none."""
_of_rows = ContextVar("oncekeeper_parent_of_rows", default="")


def parent_here(cluster_id: str = "") -> str:
    """Returns the text that names the running task; "" outside of handlers. ``cluster_id``: the cluster that gets
    the new tasks, if it is known. Another cluster has other tasks with the same ids."""
    if of_rows := _of_rows.get():
        return of_rows
    if (task := running_task()) is None:
        return ""
    host = attempt_of(task).host
    home = "" if host is None else host.results.home
    return f"task {task.id_text}" if home in ("", cluster_id) else with_cluster(task.id_text, home)


def with_cluster(task: str, cluster_id: str) -> str:
    """Returns the text that names a parent together with its cluster."""
    return f"task {task} of cluster {cluster_id}"


def submitter(program: str, cluster_id: str) -> str:
    """Returns ``submitted_by`` for the tasks that are submitted here and now."""
    parent = parent_here(cluster_id)
    return f"{parent} on {program}" if parent else program


@contextmanager
def moving_rows(parent: str) -> Iterator[None]:
    """The tasks that the block submits are rows of the outbox, which have this parent."""
    token = _of_rows.set(parent_text(parent) or OUTBOX)
    try:
        yield
    finally:
        _of_rows.reset(token)


def as_child(batch: TaskBatch, cluster_id: str) -> TaskBatch:
    """Returns new tasks so that the log of this cluster lists them as children, if they have a parent there."""
    return child_of(parent_of(batch.submitted_by, cluster_id), batch)


def hides_parent(submitted_by: str) -> bool:
    """Whether a worker may have submitted the task without naming the parent, as those of older releases do. A
    worker is started by ``python -c``, and those releases call such a program "-c"."""
    return submitted_by.endswith(" -c") and not submitted_by.startswith(("task ", OUTBOX))
