"""For a project's tests: ``submitted`` shows the tasks that a test has submitted, and ``run_tasks`` runs them.

Submits wait in the outbox of the test's database, so Django removes them after each test."""

from __future__ import annotations

import uuid
from datetime import UTC, datetime
from typing import Any

from django.utils import timezone

from oncekeeper.app import Task
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.databases import arguments_text
from oncekeeper.django.isolation import is_for_this_test, is_testing
from oncekeeper.django.project import app
from oncekeeper.errors import OncekeeperError, TaskFailed

__all__ = ["run_tasks", "submitted"]

_RUN = "run_tasks"  # in place of a cluster's id, in the mark that each call leaves
_last: dict[str, InMemoryCluster] = {}  # the cluster of the last call, by the id in its mark


def submitted(task: Task[..., Any]) -> list[dict[str, Any]]:
    """Returns the arguments, by name, of this handler's tasks that have not been run yet, the oldest first."""
    from oncekeeper.django.models import (
        OutboxTask,  # not at the top: conftest.py may import this module early
    )

    signature = task.handler.signature
    rows = [
        row
        for alias in _databases()
        for row in OutboxTask.objects.using(alias).filter(handler=task.name, refused=None).order_by("number")
    ]
    return [dict(signature.by_name(signature.decode(arguments_text(row.app, row.body)))) for row in rows]


def run_tasks(*, may_fail: bool = False) -> InMemoryCluster:
    """Runs the submitted tasks in the test's thread, and those that they submit. Delays and retries take no time,
    and schedules do not fire. Afterwards the tasks' handles have their results. All calls in one test use the same
    cluster, so keys and ``after`` work across them.

    Raises TaskFailed if a task was refused, became a dead letter, or is in doubt, unless ``may_fail`` is True.
    Returns the cluster in memory, which can tell what happened."""
    from oncekeeper.django.models import OutboxTask

    aliases = _databases()
    app.import_included()
    cluster = _cluster_of_test(aliases)
    earlier = cluster.dead_letters() | cluster.suspects()
    with cluster:
        cluster.use(app)
        cluster.run_until_idle()
    app.use(cluster.client)
    parked = cluster.dead_letters() | cluster.suspects()
    failures = [reason for task_id, reason in parked.items() if task_id not in earlier]
    for alias in aliases:
        failures += OutboxTask.objects.using(alias).exclude(refused=None).values_list("refused", flat=True)
    if failures and not may_fail:
        raise TaskFailed("\n".join(failures))
    return cluster


def _cluster_of_test(aliases: list[str]) -> InMemoryCluster:
    """Each call leaves a mark in the database. If the last one is gone, Django has begun another test."""
    from oncekeeper.django.models import EffectMark

    marks = EffectMark.objects.using(aliases[0])
    if marks.filter(cluster=_RUN, task_id__in=list(_last)).exists():
        (cluster,) = _last.values()
    else:
        cluster = InMemoryCluster(nodes=1, start=datetime.now(UTC), schedules=False)
    mark = marks.create(cluster=_RUN, task_id=uuid.uuid4().hex, fence=0, at=timezone.now(), partial=False)
    _last.clear()
    _last[mark.task_id] = cluster
    return cluster


def _databases() -> list[str]:
    if not is_testing():
        raise OncekeeperError("oncekeeper.django.testing is for tests: here it would take the real tasks")
    if not app.settings.databases:
        raise OncekeeperError("the project has no outbox: submit and run the tasks in an InMemoryCluster")
    if not (aliases := list(filter(is_for_this_test, app.settings.databases))):
        raise OncekeeperError(
            "this test has no database of its own: use django.test.TestCase, or pytest's mark django_db"
        )
    return aliases
