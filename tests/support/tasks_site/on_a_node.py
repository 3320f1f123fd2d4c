# ruff: noqa: PT009, PT027 - Django's test runner is unittest, and shows no values for a plain assert
"""A web process with a submitter's token. It is no test for Oncekeeper, which keeps tests away from real nodes."""

import sys
import unittest
from pathlib import Path

import django

django.setup()

from django.tasks import default_task_backend as backend  # noqa: E402
from orders import views  # noqa: E402
from orders.behaviour import Behaviour  # noqa: E402

from oncekeeper import ResultLost  # noqa: E402
from oncekeeper.chaos.harness.waiting import eventually  # noqa: E402
from oncekeeper.django import app  # noqa: E402


class OnANode(Behaviour, unittest.TestCase):
    def ended(self, result):
        eventually(f"{result.task.name} has ended", lambda: backend.get_result(result.id).is_finished, 120)
        return backend.get_result(result.id)

    def test_a_running_task_names_its_node(self):
        result = views.wait_for.enqueue("go")
        eventually("it runs", lambda: result.refresh() or result.status == "RUNNING", 120)
        self.assertEqual((result.worker_ids, result.finished_at), (["n1"], None))
        self.assertIsNotNone(result.started_at)
        Path("go").touch()
        self.assertIsNone(self.ended(result).return_value)


class WhenWorkersDie(unittest.TestCase):
    def test_checks_settle_their_tasks_and_nothing_runs_twice(self):
        results = [
            each.enqueue(each.name) for each in (views.die_checked, views.die_with_a_strategy, views.die)
        ]
        for result in results[:2]:
            self.assertEqual((result := OnANode().ended(result)).status, "SUCCESSFUL")
            self.assertRaises(ResultLost, getattr, result, "return_value")
        eventually("it is in doubt", lambda: app.handle(results[2].id).status() == "suspect", 120)
        self.assertEqual(backend.get_result(results[2].id).status, "RUNNING")
        self.assertEqual([Path(each.task.name).read_text() for each in results], ["effect\n"] * 3)


unittest.main(argv=sys.argv)
