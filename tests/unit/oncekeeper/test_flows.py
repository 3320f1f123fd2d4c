"""``after=parent.with_children`` in the test kit: the task starts when the whole flow was executed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from oncekeeper import App, Handle, InvalidTask, current_task
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.dedup.ids import Ids
from oncekeeper.log import children
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import after_texts, parents_in, parse_after
from oncekeeper.message.rows import decode_batch, encode_batch
from oncekeeper.message.wire import decode_task, encode_task
from oncekeeper.submits import owned_records


class Shop:
    def __init__(self, cluster: InMemoryCluster, **options: Any) -> None:
        self.cluster = cluster
        self.ran = list[str]()
        self.broken = set[str]()
        self.app = app = App("shop", on_doubt="rerun", retries=0, **options)

        @app.task(name="shop.step")
        def step(name: str) -> None:
            if name in self.broken:
                raise ValueError(name)
            self.ran.append(name)

        @app.task(name="shop.tree")
        def tree(depth: int) -> None:
            if depth:
                tree.submit_many([(depth - 1,)] * 2)
            else:
                step.options(delay="1h").submit("leaf")

        self.step = step
        self.tree = tree

    def end(self, after: Any, name: str = "end", **options: Any) -> Handle[None]:
        return self.step.options(after=after, **options).submit(name)

    def run(self) -> list[str]:
        self.cluster.advance("3h")
        return self.ran


@pytest.fixture
def cluster() -> Iterator[InMemoryCluster]:
    with InMemoryCluster() as made:
        yield made


@pytest.fixture
def shop(cluster: InMemoryCluster) -> Shop:
    return Shop(cluster)


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("submit_now", [False, True])
def test_it_starts_after_all_descendants(cluster: InMemoryCluster, is_late: bool, submit_now: bool) -> None:
    shop = Shop(cluster, submit_now=submit_now)
    root = shop.tree.submit(3)
    if is_late:
        cluster.run()
    shop.end(root.with_children)
    shop.end(root, "plain")
    assert shop.run() == ["plain", *["leaf"] * 8, "end"]


def test_a_list_may_mix_groups_flows_and_plain_handles(shop: Shop) -> None:
    roots = shop.tree.submit_many([(0,), (1,)])
    unrelated = shop.tree.options(delay="90m").submit(0)
    shop.end([roots.with_children, unrelated, shop.step.options(delay="2h").submit("slow")])
    assert shop.run() == [*["leaf"] * 3, "slow", "end", "leaf"]


def test_if_fails_applies_to_a_failure_at_any_depth(shop: Shop) -> None:
    @shop.app.task
    def root() -> None:
        shop.tree.submit(0)
        failing.submit()

    @shop.app.task
    def failing() -> None:
        shop.step.options(submit_now=True, delay="2h", key="alarm").submit("alarm")
        shop.step("failing")

    shop.broken.add("failing")
    flow = root.submit().with_children
    ends = [shop.end(flow, way, if_fails=way) for way in ("wait", "cancel", "run")]
    shop.cluster.advance("1m")
    assert [each.status() for each in ends] == ["waiting", "cancelled", "waiting"]
    assert shop.run() == ["leaf", "alarm", "run"]
    shop.broken.clear()
    shop.cluster.retry(*shop.cluster.dead_letters())
    assert shop.run()[3:] == ["failing", "wait"]


@pytest.mark.parametrize("way", ["asked about", "noted", "outbox"])
def test_children_count_on_whichever_way_they_are_stored(
    cluster: InMemoryCluster, tmp_path: Path, way: str
) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    shop = Shop(cluster, outbox=engine)
    child = shop.step.options(delay="1h")

    @shop.app.task(on_doubt="hold")
    def root() -> None:
        if way == "outbox":
            with engine.begin() as transaction:
                child.submit_in(transaction, "child")
            with engine.connect() as connection, connection.begin() as undone:
                child.submit_in(connection, "never")
                undone.rollback()
        elif way == "asked about":
            child.submit("child").status()
        else:
            child.submit("child")
        shop.ran.append("root")

    cluster.crash(root, at='append("root")')
    parent = root.submit()
    shop.end(parent.with_children)
    cluster.advance("1m")
    cluster.rule(parent, executed=True)
    assert shop.run() == ["child", "end"]
    engine.dispose()


def test_a_child_whose_key_existed_counts_and_a_circle_of_keys_ends(shop: Shop) -> None:
    @shop.app.task
    def ping(number: int) -> None:
        shop.step.options(key="shared").submit("shared")
        ping.options(key=f"ping {1 - number}").submit(1 - number)

    shop.step.options(key="shared", delay="1h").submit("shared")
    shop.end(ping.options(key="ping 0").submit(0).with_children)
    assert shop.run() == ["shared", "end"]


def test_dependents_inside_of_their_flow_wait_for_the_rest_and_others_wait_for_them(shop: Shop) -> None:
    @shop.app.task
    def root() -> None:
        own = shop.app.handle(current_task().id).with_children
        shop.end(shop.end(own, "inner"), "after inner", delay="2h")
        shop.end(own, "inner")
        shop.tree.submit(0)

    shop.end(root.submit().with_children, "outer")
    assert shop.run() == ["leaf", "inner", "inner", "after inner", "outer"]


@pytest.mark.parametrize("keys", ["ab", "ba", "bac"])
@pytest.mark.parametrize("delay", ["1s", "1h"], ids=["in memory", "in the store"])
@pytest.mark.parametrize("rule", [{}, {"per": "account", "ordered": True}], ids=["plain", "ordered"])
def test_of_one_batch_the_dependent_inside_of_the_flow_runs_first(
    keys: str, delay: str, rule: dict[str, Any]
) -> None:
    with InMemoryCluster(partitions=1) as cluster:
        shop = Shop(cluster)

        @shop.app.task(**rule)
        def close(account: int, name: str) -> None:
            shop.ran.append(name)

        @shop.app.task
        def root() -> None:
            close.options(key="a", after=shop.app.handle(current_task().id).with_children).submit(1, "a")

        flow = root.options(delay=delay).submit().with_children
        close.options(after=flow).submit_many([(1, key) for key in keys], keys=list(keys))
        assert shop.run() == sorted(keys)


@pytest.mark.parametrize("is_dead", [False, True])
def test_a_task_may_wait_for_a_final_step_that_is_submitted_deeper_in_the_flow(
    shop: Shop, is_dead: bool
) -> None:
    @shop.app.task
    def root() -> None:
        deep.submit(current_task().id, 1)
        follow.options(delay="1m").submit()

    @shop.app.task
    def deep(root_id: int, depth: int) -> None:
        if depth:
            deep.submit(root_id, depth - 1)
            return
        flow = shop.app.handle(root_id).with_children
        final.append(shop.end(flow, "final", if_fails="run", submit_now=True, delay="1h").id)
        shop.step.options(submit_now=True, delay="2h").submit("slow")
        if is_dead:
            raise ValueError("after its submits")

    @shop.app.task
    def follow() -> None:
        shop.end(shop.app.handle(final[0]), "after final")

    final = list[str]()
    root.submit()
    assert shop.run() == ["slow", "final", "after final"]


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("rule", [{"unique": "waiting"}, {"unique": "unfinished"}, {"debounce": "1s"}])
def test_a_merged_task_has_the_children_of_the_task_that_ran_for_it(
    shop: Shop, rule: dict[str, Any], is_nested: bool, is_late: bool
) -> None:
    @shop.app.task(**rule)
    def refresh() -> None:
        shop.tree.submit(0)

    @shop.app.task
    def root(key: str) -> None:
        refresh.options(key=key, delay="10s").submit()

    parents = [root.submit(key) for key in "ab"] if is_nested else refresh.submit_many([(), ()])
    if is_late:
        shop.cluster.advance("1m")
    for parent in parents:
        shop.end(parent.with_children)
    assert shop.run() == ["leaf", "end", "end"]


def test_a_task_that_was_merged_into_a_failed_one_has_its_children_and_can_be_retried_alone(
    shop: Shop,
) -> None:
    @shop.app.task(unique="waiting")
    def refresh() -> None:
        shop.step.options(submit_now=True, delay="1h", key="alarm").submit("alarm")
        shop.step("refresh")

    shop.broken.add("refresh")
    _, merged = refresh.submit_many([(), ()])
    for way in ("run", "wait"):
        shop.end(merged.with_children, way, if_fails=way)
    assert shop.run() == ["alarm", "run"]
    shop.broken.clear()
    merged.retry()
    assert shop.run()[2:] == ["refresh", "wait"]


def test_it_waits_if_an_older_release_has_stored_the_children(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as older:
        older.setattr(owned_records, "LISTED_MARK", b'"')
        older.setattr(children, "_lists", lambda *_: ())
        root = shop.tree.submit(0)
        shop.cluster.run()
    shop.end(root.with_children, if_fails="run")
    assert shop.run() == ["leaf"]


def test_a_message_keeps_the_order_and_the_flows_and_has_a_version_that_older_nodes_refuse() -> None:
    key = "k" + "ab" * 16
    after = parse_after([f"{key}.with_children", "7", "8-9.with_children", "3.with_children"])
    assert after_texts(after) == [f"{key}.with_children", "7-9", "3.with_children", "8-9.with_children"]
    assert parents_in(after) == Ids(((3, 1), (8, 2)), (b"\xab" * 16,))
    batch = TaskBatch(handler="f", ids=Ids(((20, 1),)), bodies=(b"{}",), after=after)
    assert decode_batch(encode_batch(batch)) == decode_task(encode_task(batch)) == batch
    assert encode_task(batch).startswith(b'{"v":4,')
    with pytest.raises(InvalidTask, match="must not name the task itself"):
        decode_task(b'{"handler": "f", "body": {}, "id": "4", "after": ["4.with_children"]}')
