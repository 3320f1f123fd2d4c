# ruff: noqa: PT009, PT027 - Django's test runner is unittest, and shows no values for a plain assert
from datetime import datetime, timedelta

from django.core.checks import run_checks
from django.tasks import default_task_backend as backend
from django.tasks import task
from django.tasks.exceptions import TaskException
from django.test import TestCase, override_settings

from oncekeeper import InvalidHandler, InvalidTask
from oncekeeper.django import app
from oncekeeper.django.backend import task_options
from oncekeeper.django.models import OutboxTask
from oncekeeper.django.testing import run_tasks

from . import views
from .behaviour import Behaviour


@task
def of_a_test():
    return 1


def rename(context, user_id):
    pass


class InMemory(Behaviour, TestCase):
    def ended(self, result):
        if not (result := backend.get_result(result.id)).is_finished:
            run_tasks(may_fail=True)
        return backend.get_result(result.id)

    def test_a_test_may_declare_a_task(self):
        self.assertEqual(self.ended(of_a_test.enqueue()).return_value, 1)

    def test_a_task_that_no_worker_would_know_is_refused(self):
        import loose

        self.assertRaisesMessage(TaskException, 'add "loose" to ONCEKEEPER["INCLUDE"]', loose.lost.enqueue)
        self.assertRaisesMessage(TaskException, "decorate it with @task", task(views.plain).enqueue)
        self.assertFalse(OutboxTask.objects.exists())

    def test_arguments_that_are_no_json_are_refused(self):
        self.assertRaises(TypeError, views.add.enqueue, object())

    def test_a_failure_stays_as_it_is_when_it_is_closed(self):
        result = self.ended(views.fail.enqueue("cups"))
        self.assertEqual(app.client.handle(result.id).close("no cups any more"), "cancelled")
        closed = backend.get_result(result.id)
        self.assertEqual((closed.status, closed.errors), ("FAILED", result.errors))

    def test_a_refused_row_is_a_failure(self):
        result = views.add.enqueue(1)
        OutboxTask.objects.update(refused="body: is too large")
        result.refresh()
        self.assertEqual((result.status, result.errors[0].traceback), ("FAILED", "body: is too large"))

    @override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo")
    def test_a_project_without_time_zones_gets_local_times(self):
        due = datetime.now().replace(microsecond=0) + timedelta(hours=1)
        result = self.ended(views.add.using(run_after=due).enqueue(1))
        self.assertEqual(result.task.run_after, due)
        self.assertTrue(result.enqueued_at < due <= result.started_at < due + timedelta(minutes=1))

    def test_unique_compares_only_the_arguments_of_the_function(self):
        results = [
            views.index.enqueue(7),
            views.index.enqueue(depth=1, document=7),
            views.index.enqueue(7, 2),
        ]
        first, second, other = (self.ended(each).return_value for each in results)
        self.assertEqual((sorted(self.items("index ")), first == second != other), (["7 1", "7 2"], True))

    def test_a_wrong_rule_for_values_is_refused(self):
        for per in ("user", "context", "args"):
            wrong = task_options(per=per, ordered=True)(rename)
            with self.assertRaisesMessage(InvalidHandler, f"no parameter {per}: name one of user_id"):
                task(takes_context=True)(wrong)
        with self.assertRaisesMessage(InvalidTask, "only in one queue"):
            views.post.using(queue_name="mail").enqueue("cups")

    def test_threads_limit_the_processes_of_all_values_together(self):
        for options in ({"ordered": True}, {"concurrency": 1}):
            handler = app._make("resize", lambda user: None, {"isolate": True, "per": "user", **options})
            self.assertEqual((handler.concurrency, handler.declared_rule.at_once), (app.settings.threads, 1))

    def test_wrong_options_are_named(self):
        self.assertRaisesMessage(InvalidHandler, "must stand below @task", task_options(retries=1), views.add)
        self.assertRaisesMessage(InvalidHandler, "takes no queue", task_options, queue="mail")
        self.assertRaisesMessage(InvalidHandler, "takes no overlap", task_options, overlap="skip")
        given = {"BACKEND": "oncekeeper.django.backend.OncekeeperBackend", "OPTIONS": {"retries": 1}}
        with override_settings(TASKS={"default": given}):
            self.assertIn("oncekeeper.E102", [each.id for each in run_checks()])
