"""A user's tests. tests/contract/test_django.py runs them with each runner, and on each database."""

import asyncio
import multiprocessing
import threading
import time
import unittest
from contextlib import suppress

from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase

from oncekeeper import (
    AlreadyExecuted,
    App,
    Client,
    CurrentTask,
    InvalidTask,
    NoCluster,
    OncekeeperError,
    ResultTimeout,
    SubmitFailed,
    TaskFailed,
    checks,
    every,
)
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.django import app, task, workflow
from oncekeeper.django.models import EffectMark, OutboxTask
from oncekeeper.django.testing import run_tasks, submitted
from shop import tasks
from shop.models import Effect
from shop.tasks import note, notify

# The workers of --parallel import the tests again, when they already have their own databases.
if multiprocessing.parent_process() is None:
    with unittest.TestCase().assertRaisesRegex(SubmitFailed, "real database"):
        notify.submit("while the tests are imported, and the database is the real one")


@workflow
def greet(text: str) -> str:
    return notify(text)


class Workflows(TestCase):
    def test_a_run_has_the_projects_tasks_as_its_steps(self):
        run = greet.submit("hello")
        run_tasks()
        assert (greet.name, Effect.objects.filter(text="hello").count()) == ("django.shop.tests.greet", 1), (
            run
        )


@task(schedule=every("1m"))
def tick() -> None:
    note("tick")


@task(on_doubt=checks.django())
def writes_elsewhere(sql: str = "") -> None:
    with connections["other"].cursor() as cursor:
        cursor.execute("WITH a AS (SELECT (REPLACE ('a', 'a', 'b'))) SELECT * FROM a")
        if sql:
            cursor.execute(sql)
            return
    Effect.objects.using("other").create(text="twice?")


@task(on_doubt=checks.django("other", repeatable=["default"]))
def in_the_other() -> None:
    Effect.objects.using("other").create(text="other")
    note("may be repeated")
    notify.submit("from the other")


def effects(using="default"):
    return sorted(Effect.objects.using(using).values_list("text", flat=True))


def texts():
    return [each["text"] for each in submitted(notify)]


class InEachKindOfTest:
    databases = frozenset({"default", "other"})

    def test_a_task_exists_exactly_if_its_block_commits(self):
        notify.submit("at once")
        with transaction.atomic():
            notify.submit("committed")
            with suppress(KeyError), transaction.atomic():
                notify.submit_many([("savepoint 1",), ("savepoint 2",)])
                raise KeyError
            notify.submit_in(connection, "named")
        with suppress(KeyError), transaction.atomic():
            notify.submit("rolled back")
            raise KeyError
        assert (texts(), effects()) == (["at once", "committed", "named"], [])
        run_tasks()
        assert (texts(), effects()) == ([], ["at once", "committed", "named"])

    def test_options_and_handles_work(self):
        first = notify.options(delay="3h", priority=5).submit("first")
        many = notify.options(after=first).submit_many([("a",), ("b",), ("b",)], keys="abb")
        assert texts() == ["first", "a", "b", "b"]
        run_tasks()
        assert [first.result(), many[1].result()] == ["first", "b"]
        assert (effects(), Effect.objects.earliest("id").text) == (["a", "b", "first"], "first")

    def test_a_page_can_show_the_status_of_a_task_that_has_not_run(self):
        now = notify.options(key="in each test").submit("a")
        later = notify.options(delay="300d").submit("b")
        assert [app.handle(now.id).status(), later.status(), now.progress()] == ["waiting", "delayed", None]
        assert (now.info().arguments, texts()) == ({"text": "a"}, ["a", "b"])
        for ask in (now.result, now.cancel):
            with self.assertRaisesRegex(ResultTimeout, r"still in the outbox: call .*run_tasks\(\)"):
                ask()
        OutboxTask.objects.filter(due_ms__gt=0).delete()
        run_tasks()
        assert (app.handle(now.id).status(), effects()) == ("executed", ["a"])

    def test_keys_handles_and_chains_last_for_the_whole_test(self):
        first = tasks.plain.options(key="in each test too").submit("first")
        run_tasks()
        tasks.plain.options(key="in each test too").submit("first")
        notify.options(after=first).submit("second")
        run_tasks()
        assert (effects(), first.status()) == (["first", "second"], "executed")

    def test_a_signal_submits_a_task_of_another_application(self):
        note("tell")
        run_tasks()
        assert effects() == ["letter told", "tell"]

    def test_async_views_and_async_code_in_a_transaction_submit(self):
        async def inside():
            notify.submit("never")
            await notify.submit_async("never")
            await notify.submit_many_async([("never",)])

        async def on_this_thread():
            notify.submit("never")

        self.client.get("/awaits")
        self.client.get("/blocks")
        with suppress(KeyError), transaction.atomic():
            async_to_sync(inside)()
            asyncio.run(on_this_thread())
            raise KeyError
        assert texts() == ["awaited", "blocked"]

    async def test_an_async_test_submits_and_runs(self):
        await self.async_client.get("/awaits")
        handle = await tasks.waits.submit_async("async")
        assert await handle.status_async() == "waiting"
        await sync_to_async(run_tasks)()
        assert (await handle.result_async(), await handle.status_async()) == (None, "executed")
        assert await sync_to_async(effects)() == ["async", "awaited"]

    def test_an_async_handler_writes_to_the_database_of_the_test(self):
        note("before")
        tasks.waits.submit("async")
        run_tasks()
        assert effects() == ["async", "before"]

    def test_a_handlers_submits_follow_its_transactions(self):
        tasks.parent.submit()
        run_tasks()
        assert effects() == ["with the commit", "with the handler"]
        Effect.objects.all().delete()
        tasks.parent.submit(raises=True)
        run_tasks(may_fail=True)
        assert effects() == ["with the commit"]

    def test_a_handlers_ordered_task_does_not_overtake_one_from_its_transaction(self):
        for parent in (tasks.posts, tasks.posts_on_a_loop):
            Effect.objects.all().delete()
            parent.submit()
            run_tasks()
            assert effects() == ["0: in the transaction", "1: after it"], parent

    def test_a_task_that_fails_is_not_tried_again_and_fails_the_test(self):
        handle = tasks.fails.submit()
        assert run_tasks(may_fail=True).runs(handle) == 1
        tasks.fails.submit()
        with self.assertRaisesRegex(TaskFailed, "ValueError: as told"):
            run_tasks()

    def test_a_marked_handler_has_savepoints_and_on_commit(self):
        tasks.charge.submit("a")
        tasks.with_on_commit.submit("b")
        run_tasks()
        assert effects() == ["a: child", "a: first", "a: second", "b", "b: after the commit"]

    def test_a_transaction_that_cannot_commit_does_not_count_as_executed(self):
        tasks.hides_an_error.submit()
        with self.assertRaisesRegex(TaskFailed, "An error occurred in the current transaction"):
            run_tasks()
        assert effects() == []

    def test_each_database_has_its_own_transactions_and_marks(self):
        with suppress(KeyError), transaction.atomic("other"):
            notify.submit("never")
            raise KeyError
        with transaction.atomic("other"):
            in_the_other.submit()
        run_tasks()
        assert (effects(), effects("other")) == (["from the other", "may be repeated"], ["other"])
        writes_elsewhere.submit()
        with self.assertRaisesRegex(
            TaskFailed, "writes to the database 'other', which does not have its mark"
        ):
            run_tasks()
        writes_elsewhere.submit("WITH a AS (SELECT 'twice?')\nINSERT INTO shop_effect (text) SELECT * FROM a")
        run_tasks(may_fail=True)
        assert effects("other") == ["other"]

    def test_the_cluster_in_memory_runs_a_crashed_task_once(self):
        with InMemoryCluster() as cluster:
            cluster.crash(tasks.charge, "end")
            handle = tasks.charge.submit("a")
            cluster.run_until_idle()
            assert (cluster.status(handle), cluster.runs(handle)) == ("executed", 1)
        assert [each for each in effects() if each != "tick"] == ["a: child", "a: first", "a: second"]

    def test_what_cannot_work_says_why(self):
        with self.assertRaisesRegex(InvalidTask, "submit them in one transaction"):
            app.together()
        with self.assertRaisesRegex(InvalidTask, r'connections\["default"\], connections\["other"\]'):
            notify.submit_in(object(), "a")
        with self.assertRaisesRegex(InvalidTask, "text"):
            notify.submit(1)
        with self.assertRaisesRegex(InvalidTask, "text: has no JSON form: .*Effect.*; pass its pk"):
            notify.submit(note("a"))


class InTestCase(InEachKindOfTest, TestCase):
    pass


class InOneDatabase(TestCase):
    def test_a_database_that_the_test_does_not_name_is_left_alone(self):
        notify.submit("a")
        run_tasks()
        assert effects() == ["a"]


class InTransactionTestCase(InEachKindOfTest, TransactionTestCase):
    databases = frozenset({"default", "other", "without"})

    def test_a_database_without_an_outbox_submits_after_its_commit(self):
        with transaction.atomic("without"):
            notify.submit("committed")
            with suppress(KeyError), transaction.atomic("without"):
                notify.submit("savepoint")
                raise KeyError
            assert texts() == []
        assert texts() == ["committed"]

    def test_a_task_whose_on_commit_fails_keeps_its_effect_and_does_not_repeat_it(self):
        with InMemoryCluster(schedules=False) as cluster:
            handle = cluster.submit(tasks.with_on_commit, "raises")
            cluster.run_until_idle()
            cluster.retry(handle)
            cluster.run_until_idle()
            assert "its functions of on_commit did not all end" in cluster.dead_letters()[handle.id]
        assert effects() == ["raises", "raises: after the commit"]

    def test_a_task_in_doubt_waits_for_a_person_if_the_marks_are_lost(self):
        with InMemoryCluster(schedules=False) as cluster:
            cluster.crash(notify, at="end", node=True)
            handle = cluster.submit(notify, "a")
            cluster.run()
            EffectMark.objects.all().delete()
            cluster.run_until_idle()
            assert "made, emptied or restored" in cluster.suspects()[handle.id]
            cluster.crash(notify, at="start")
            cluster.submit(notify, "b").result()
        assert effects() == ["a", "b"]

    def test_the_check_waits_for_a_late_commit(self):
        if connection.vendor != "postgresql":
            self.skipTest("SQLite rolls back when the worker dies")
        marks = notify.handler.strategy
        answers = []
        for number, commits in enumerate((True, False)):
            task = CurrentTask(number, notify.name, 1)
            check = threading.Thread(target=lambda task=task: answers.append(marks.took_effect(task, {})))
            with suppress(KeyError), marks.recording(task):
                check.start()
                until = time.monotonic() + 60
                while not is_waited_for():
                    assert time.monotonic() < until
                if not commits:
                    raise KeyError
            check.join()
        assert answers == [True, False]
        with self.assertRaises(AlreadyExecuted), marks.recording(CurrentTask(0, notify.name, 2)):
            self.fail("the handler must not start")

    def test_a_plain_submit_works_on_an_event_loop_of_its_own(self):
        async def submit():
            notify.submit("a")

        asyncio.run(submit())
        assert texts() == ["a"]


def is_waited_for():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        )
        return cursor.fetchall()


class WithoutDatabase(SimpleTestCase):
    def test_nothing_reaches_the_real_cluster(self):
        app.use(None)
        for act in (Client, lambda: app.client, App("other").task(name="f")(lambda: None).submit):
            with self.assertRaisesRegex(NoCluster, "a test must not use the real cluster"):
                act()
        with self.assertRaisesRegex(CommandError, "a test must not use the real cluster"):
            call_command("oncekeeper", "status")


class OnlyUnittest(unittest.TestCase):
    """If only these tests run, Django makes no database for them, and forbids nothing."""

    def test_nothing_reaches_the_real_database(self):
        if not connection.settings_dict["NAME"].endswith("/db.sqlite3"):
            self.skipTest("other tests have asked for a database")
        with self.assertRaisesRegex(SubmitFailed, "a test must not use the real database 'default'"):
            notify.submit("a")
        with self.assertRaisesRegex(OncekeeperError, "this test has no database of its own"):
            run_tasks()
        with InMemoryCluster() as cluster:
            cluster.use(app)
            cluster.run()
