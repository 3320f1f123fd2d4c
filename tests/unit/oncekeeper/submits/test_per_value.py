"""Submits of tasks with a rule for each value, in the test kit, which runs the real coordinator."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from oncekeeper import (
    App,
    ClusterUnreachable,
    GiveUp,
    InvalidTask,
    Letter,
    Refused,
    Retry,
    UnknownSubmit,
    current_task,
)
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.connection import known_handlers
from oncekeeper.connection.known_handlers import KnownHandlers
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.partitioning import PER_TASKS_MAX, partition_of_key
from oncekeeper.node.operations import reschedule
from oncekeeper.schedules import every
from oncekeeper.submits import inherited
from oncekeeper.submits.options import Options
from oncekeeper.submits.unique import FirstIds, takes_first_id
from tests.support.log_suite import everything, keyed


@pytest.fixture
def shop(oncekeeper_cluster: InMemoryCluster) -> Any:
    app = App("shop")
    ran = []

    @app.task(per="account", ordered=True, keep_result=True)
    def book(account: int, number: int) -> int:
        if number < 0:
            raise GiveUp("overdrawn")
        ran.append((account, number))
        return number

    @app.task
    def total() -> list[int]:
        return current_task().after.results()

    @app.task(unique="waiting")
    def refresh(page: int, language: str = "en") -> None:
        ran.append(page)

    @app.task
    def parent() -> list[str]:
        return [refresh.submit(1).id, refresh.submit(1).id]

    oncekeeper_cluster.use(app)
    names = {"book": book, "total": total, "refresh": refresh, "parent": parent}
    return SimpleNamespace(app=app, ran=ran, cluster=oncekeeper_cluster, **names)


def rows_of(shop: Any) -> list[Any]:
    return [row.batch for rows in shop.app.client.with_log(everything).values() for row in rows]


def test_many_mixed_values_are_stored_in_few_rows_and_handles_keep_the_callers_order(shop):
    items = [(number % 3000, number) for number in range(10_000)]
    handles = shop.book.submit_many(items)
    rows = rows_of(shop)
    bodies = {task_id: body for row in rows for task_id, body in zip(row.ids, row.bodies, strict=True)}
    assert max(map(len, rows)) == PER_TASKS_MAX
    assert len(rows) <= 10_000 // PER_TASKS_MAX + 4 * shop.app.client.with_log(lambda log: log.partitions)
    assert [(each.task_id - 1) // 3000 for each in handles] == [number // 3000 for _, number in items], (
        "4 rounds"
    )
    assert [bodies[each.task_id] for each in handles] == [
        b'{"account":%d,"number":%d}' % each for each in items
    ]
    assert [handles[at] for at in (0, 4321, -1)] == [[*handles][at] for at in (0, 4321, -1)]
    assert shop.total.options(after=handles)._options.after.runs == ((1, 10_000),)


def test_the_tasks_of_a_submit_many_run_in_order_and_their_results_have_it(shop):
    handles = shop.book.submit_many((number % 7, number) for number in range(40))
    assert shop.total.options(after=handles).submit().result() == [*range(40)]
    assert sorted(shop.ran, key=lambda each: each[0]) == sorted(shop.ran)


def test_after_an_unknown_submit_the_same_bodies_get_the_same_ids(shop, monkeypatch):
    client = shop.app.client
    sent = []

    def lost(batches, ids, together=False):
        sent.append([(batch.ids, batch.bodies) for batch in batches])
        raise UnknownSubmit("no answer", ids)

    monkeypatch.setattr(client, "_post", lost)
    bodies = [b'{"account":%d,"number":0}' % account for account in range(20)]
    ids = None
    for _ in range(2):
        with pytest.raises(UnknownSubmit) as raised:
            client.store(shop.book.name, bodies, per=shop.book.handler.per, ids=ids)
        ids = raised.value.ids
    assert sent[0] == sent[1]


def test_a_marked_row_locks_the_partition_of_each_of_its_keys():
    """A second writer of one of these keys may store it elsewhere, and must still wait for the first."""
    log = MemoryLog(64)
    batch = msgspec.structs.replace(keyed(*"abcde"), per="account ordered=account")
    assert log._to_lock(log._assigned([batch])) >= {partition_of_key(key, 64) for key in batch.ids.keys}


def test_a_submit_right_after_a_retry_does_not_pass_the_retried_task(shop):
    first = shop.book.submit(1, 1)
    first.cancel()
    shop.cluster.run_until_idle()
    first.retry()
    shop.book.submit(1, 2)
    shop.cluster.run_until_idle()
    assert shop.ran == [(1, 1), (1, 2)]


def test_a_task_that_joins_its_line_during_a_reschedule_keeps_its_time(shop, monkeypatch):
    dead = shop.book.submit(1, -1)
    reminder = shop.book.options(delay=5).submit(1, 1)
    shop.cluster.run()
    take = reschedule._Hold.take

    async def take_late(hold):
        shop.cluster.advance(6)
        return await take(hold)

    monkeypatch.setattr(reschedule._Hold, "take", take_late)
    with pytest.raises(Refused):
        reminder.reschedule(delay="1d")
    shop.book.submit(1, 2)
    dead.close("overdrawn")
    shop.cluster.advance(10)
    assert shop.ran == [(1, 1), (1, 2)]


def test_a_dead_letter_holds_back_its_account_and_is_retried_in_the_same_partition(shop):
    dead = shop.book.submit(1, -1)
    held = shop.book.submit(1, 2)
    other = shop.book.submit(2, 3)
    shop.cluster.run_until_idle()
    dead.retry()
    shop.cluster.run_until_idle()
    assert [shop.cluster.runs(each) for each in (dead, held, other)] == [2, 0, 1]
    places = shop.app.client.with_log(lambda log: log.find(dead.task_id) + log.find(held.task_id))
    assert len({(each.partition, each.batch.per) for each in places}) == 1


def test_firings_and_notices_are_marked(shop):
    app = App("bank")

    @app.task(per="account", ordered=True, schedule=every("10s"))
    def interest(account: int = 1) -> None:
        raise GiveUp("closed")

    @app.task(name="on_dead", per="letter.handler", concurrency=1)
    def on_dead(letter: Letter) -> None: ...

    shop.cluster.use(app)
    shop.cluster.advance("11s")
    marks = {each.name: each.handler.per for each in (interest, on_dead)}
    assert {row.handler: row.per for row in rows_of(shop)} == marks


def test_a_submit_by_name_is_marked_and_cannot_leave_the_queue_of_its_order(shop):
    shop.app.client.submit(shop.book.name, {"account": 1, "number": 1}, queue="default")
    shop.app.client.submit_many(shop.book.name, [{"account": 1, "number": 2}])
    assert [row.per for row in rows_of(shop)] == [shop.book.handler.per] * 2
    with pytest.raises(InvalidTask, match="queue: must be 'default'"):
        shop.app.client.submit(shop.book.name, {"account": 1, "number": 3}, queue="fast")


def test_a_second_unique_submit_gets_the_first_handle_until_that_has_run(shop):
    first = shop.refresh.submit(1)
    again = [
        shop.refresh.submit(1, "en"),
        asyncio.run(shop.refresh.submit_async(page=1)),
        shop.app.client.submit(shop.refresh.name, {"page": 1}),
    ]
    assert [(each, each.was_new) for each in (first, *again)] == [(first, True)] + [(first, False)] * 3
    assert len(rows_of(shop)) == 1
    first.result()
    shop.refresh.submit(1).result()
    assert shop.ran == [1, 1]


def test_a_unique_task_with_a_key_or_a_wait_or_an_owner_is_stored_under_its_own_id(shop):
    first = shop.refresh.submit(1)
    others = [
        shop.refresh.options(**each).submit(1) for each in ({"key": "k"}, {"delay": 60}, {"after": first})
    ]
    with shop.app.together():
        others.append(shop.refresh.submit(1))
    assert len({each.id for each in (first, *others)} | {*shop.parent.submit().result()}) == 7


def unreachable(asked: list[object]) -> Any:
    def ask(*_: object, **__: object) -> Any:
        asked.append(1)
        raise ClusterUnreachable("all nodes are down")

    return ask


def test_a_unique_submit_does_not_wait_again_for_nodes_that_have_not_answered():
    firsts = FirstIds(unreachable(asked := []))
    assert (firsts.find("shop.refresh", b"{}"), firsts.find("shop.refresh", b"{}", 7), len(asked)) == (
        None,
        None,
        1,
    )


def test_a_client_keeps_the_rules_that_it_has_learnt_while_no_node_answers(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(known_handlers, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    known, down = KnownHandlers(), unreachable(asked := [])
    answer = {"handlers": [{"name": "shop.book", "queue": "default", "per": "a ordered=a"}]}
    found = []
    for clock.now_s, ask in ((0, down), (1, down), (6, lambda: answer), (60, down), (70, down), (71, down)):
        found.append(known.rule_of("shop.book", ask))
    assert (found, len(asked)) == (["", ""] + ["a ordered=a"] * 4, 2)


@pytest.mark.parametrize("submit_now", [False, True])
def test_an_unfinished_handler_can_submit_its_own_successor(oncekeeper_cluster, submit_now):
    app = App("feeds")
    pages = []

    @app.task(per="feed", unique="unfinished", on_doubt="rerun")
    def read(feed: int, page: int) -> None:
        pages.append(page)
        if page < 9:
            read.options(submit_now=submit_now).submit(feed, page + 1)

    oncekeeper_cluster.submit(read, 1, 0)
    oncekeeper_cluster.run_until_idle()
    assert pages == [*range(10)]


def test_a_task_that_has_begun_does_not_wait_again_for_an_earlier_one_that_is_retried(oncekeeper_cluster):
    app = App("bank")
    ran = []

    @app.task(per="account", ordered=True, if_dead="run")
    def charge(account: int) -> None:
        ran.append("charge")
        if len(ran) == 1:
            raise GiveUp("declined")

    @app.task(per="account", ordered=True)
    def settle(account: int) -> None:
        ran.append("settle")
        if len(ran) == 2:
            raise Retry("busy", after=60)

    first = oncekeeper_cluster.submit(charge, 7)
    second = settle.options(after=first, if_fails="run").submit(7)
    oncekeeper_cluster.advance(1)
    assert ran == ["charge", "settle"]
    first.retry()
    oncekeeper_cluster.run_until_idle()
    assert (ran[2:], first.status(), second.status()) == (["settle", "charge"], "executed", "executed")


@pytest.mark.parametrize("delay_s", [1, 60])
@pytest.mark.parametrize(("apart_s", "runs"), [(0, 1), (0.5, 2)])
def test_delayed_unique_tasks_are_merged_only_if_they_are_due_together(
    oncekeeper_cluster: InMemoryCluster, delay_s: int, apart_s: float, runs: int
) -> None:
    """A task that was merged into an earlier one would run before its time."""
    calls: list[int] = []

    @App("shop").task(unique="waiting")
    def refresh(page_id: int) -> None:
        calls.append(page_id)

    for _ in range(2):
        oncekeeper_cluster.submit(refresh.options(delay=delay_s), 1)
        oncekeeper_cluster.advance(apart_s)
    oncekeeper_cluster.advance(2 * delay_s)
    assert calls == [1] * runs


@pytest.mark.parametrize("kind", [ThreadPoolExecutor, ThreadPool])
def test_a_unique_submit_in_a_pool_that_no_handler_or_block_uses_may_get_the_first_id(kind: Any) -> None:
    @App("pages").task(per="page", unique="unfinished")
    def refresh(page: int) -> None: ...

    inherited.pass_on()  # as the first block of a program does
    with kind(1) as pool:
        assert list(pool.map(lambda per: takes_first_id(per, Options()), [refresh.handler.per])) == [True]
