# ruff: noqa: PT009, PT027 - Django's test runner is unittest, and shows no values for a plain assert
"""What Django's users expect of a backend. It is tested in memory, and on a real node."""

from datetime import timedelta

from asgiref.sync import async_to_sync
from django.db import transaction
from django.tasks import default_task_backend as backend
from django.tasks.exceptions import TaskResultDoesNotExist, TaskResultMismatch
from django.utils import timezone

from oncekeeper.django import app

from . import views
from .models import Order
from .signals import told
from .tasks import place


class Behaviour:
    def ended(self, result):
        """Returns the result when its task has ended, from ``get_result``."""
        raise NotImplementedError

    def test_a_result_has_the_call_the_value_and_the_times(self):
        first = views.add.using(priority=-5).enqueue(1, 2, 3, args={"a": (None,)})
        self.assertEqual((first.status, first.attempts, first.started_at), ("READY", 0, None))
        result = self.ended(first)
        self.assertEqual((result.status, result.errors, result.worker_ids), ("SUCCESSFUL", [], ["n1"]))
        self.assertEqual((result.args, result.kwargs), ([1, 2, 3], {"args": {"a": [None]}}))
        self.assertEqual((result.task, result.backend), (views.add.using(priority=-5), "default"))
        self.assertEqual(result.enqueued_at, first.enqueued_at)
        self.assertTrue(result.started_at == result.last_attempted_at <= result.finished_at)
        async_to_sync(first.arefresh)()
        self.assertEqual((first, first.return_value), (result, [6, {"args": {"a": [None]}}]))
        self.assertEqual(told(result), ["enqueued READY", "started RUNNING", "finished SUCCESSFUL"])

    def test_numbers_are_keys_where_the_hint_says_so(self):
        result = self.ended(views.restock.enqueue({1: 2}, shelves=[{7: "a"}]))
        self.assertEqual((result.args, result.return_value), ([{1: 2}], "({1: 2}, [{7: 'a'}])"))

    def test_a_failure_has_the_class_and_the_traceback_and_is_not_retried(self):
        result = self.ended(views.fail.enqueue("cups"))
        (error,) = result.errors
        self.assertEqual(
            (result.status, result.attempts, error.exception_class), ("FAILED", 1, views.OutOfStock)
        )
        self.assertIn("raise OutOfStock(item)", error.traceback)
        self.assertEqual(told(result)[-1], "finished FAILED orders.views.OutOfStock")

    def test_a_task_gets_its_context_and_its_retries(self):
        result = self.ended(views.second_try.using(priority=3, queue_name="mail").enqueue("cups"))
        self.assertEqual(result.return_value, [result.id, "RUNNING", ["cups"], 3, "mail"])
        self.assertEqual((result.attempts, [each.exception_class for each in result.errors]), (2, [KeyError]))

    def test_an_async_task_uses_the_database_and_enqueues(self):
        result = self.ended(async_to_sync(views.add_later.aenqueue)(1, b=2))
        child = async_to_sync(views.add.aget_result)(result.return_value)
        self.assertEqual((self.ended(child).return_value, result.task.queue_name), ([3, {}], "mail"))
        self.assertEqual(Order.objects.filter(item="async").count(), 1)

    def test_a_task_can_wait_for_what_another_enqueues_in_a_transaction(self):
        parent = views.place_later.enqueue("late child")
        flow = app.client.handle(parent.id).with_children
        counted = views.count_orders.options(after=flow).submit("late child")
        self.ended(parent)
        self.assertEqual(counted.result(60), 1)

    def test_a_deferred_task_does_not_start_early(self):
        due = (timezone.now() + timedelta(seconds=1.2)).replace(microsecond=0)
        result = self.ended(views.add.using(run_after=due).enqueue(1))
        self.assertGreaterEqual(result.started_at, due)

    def test_a_task_exists_exactly_if_its_transaction_commits(self):
        with transaction.atomic():
            undone = place.enqueue("undone")
            self.assertEqual(place.get_result(undone.id), undone)
            transaction.set_rollback(True)
        with transaction.atomic():
            kept = place.enqueue("kept")
        order = Order.objects.get(pk=self.ended(kept).return_value)
        self.assertEqual(list(Order.objects.filter(item__in=("kept", "undone"))), [order])
        self.assertRaises(TaskResultDoesNotExist, backend.get_result, undone.id)

    def test_a_task_of_another_backend_can_be_sent_here(self):
        result = self.ended(views.of_another_backend.using(backend="default", queue_name="mail").enqueue())
        self.assertEqual(result.return_value, "here")

    def test_a_wrong_id_has_no_result(self):
        for wrong in ("1", "", "k" + "0" * 32, "../why", 1):
            self.assertRaises(TaskResultDoesNotExist, backend.get_result, wrong)
        self.assertRaises(TaskResultMismatch, views.fail.get_result, views.add.enqueue(1).id)

    def items(self, beginning):
        found = Order.objects.filter(item__startswith=beginning).order_by("pk")
        return [each.item.removeprefix(beginning) for each in found]

    def test_an_account_keeps_its_order_however_it_is_passed(self):
        with transaction.atomic():
            views.post.enqueue("flaky")
            views.post.enqueue("second", "main")
            last = views.post.enqueue(account="main", entry="third")
        self.ended(last)
        self.assertEqual(self.items("main "), ["flaky", "flaky", "second", "third"])

    def test_a_merged_task_has_the_result_of_the_one_that_ran(self):
        with transaction.atomic():
            results = [views.render.enqueue(7, "old"), views.render.enqueue(text="new", document=7)]
        ended = [self.ended(each) for each in results]
        self.assertEqual(self.items("render "), ["7 new"])
        self.assertEqual(
            [(each.id, each.status, each.return_value) for each in ended],
            [(each.id, "SUCCESSFUL", "render 7 new") for each in results],
        )
