"""The list of remote workers, their metrics, and what a node takes from their answers about hanging tasks."""

import sys
from types import ModuleType

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.node.api import ReachedWorker
from oncekeeper.node.links import packed
from oncekeeper.node.pools.events import AtWork, AwaitedItems, Frozen, Lengthy
from oncekeeper.node.remote.sent_works import SentWorks
from oncekeeper.node.remote.worker_watch import ROUND_MS, WorkerWatch
from oncekeeper.node.views.cluster.metrics import gather
from oncekeeper.node.views.cluster.workers import CodeRow, WorkersSummary, list_workers
from oncekeeper.node.views.task.served_queues import unserved_queues
from oncekeeper.raft.ledger.commands import Enlist, Heartbeat, Leave, RaiseVersion
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Mode, Work
from oncekeeper.worker.remote_messages import AskAtWork, ToldAtWork
from oncekeeper.worker.source_digest import source_digest
from tests.support.http_node import FakeNode


@pytest.fixture
def node(tmp_path):
    made = FakeNode(tmp_path)
    while made.ledger.version < NEWEST:
        made.apply(RaiseVersion(made.ledger.version + 1, ()))
    yield made
    made.records.close()


def enlist(node, host, source="aaaa", queues=()):
    command = Enlist(f"{host}/0", 0, 15_000, 0, queues, bytes(16), b"x", (), host, "0.2.0", source)
    return node.apply(command)[0].session


async def test_each_worker_is_listed_until_its_lease_ends_and_counted_by_one_node(node):
    old, _, new, other = (enlist(node, *each) for each in (["a"], ["cut"], ["b", "bbbb"], ["c", "bbbb"]))
    node.reached = {
        old: ReachedWorker("n1", 0, is_draining=True),
        new: ReachedWorker("n1", 8, is_draining=False),
        other: ReachedWorker("n2", 8, is_draining=False),
    }
    answer = await list_workers(node)
    assert [(row.host, row.state, row.gateway) for row in answer.workers] == [
        ("c", "working", "n2"),
        ("b", "working", "n1"),
        ("cut", "out of reach", None),
        ("a", "draining", "n1"),
    ]
    versions = [CodeRow("bbbb", "0.2.0", 2, 0), CodeRow("aaaa", "0.2.0", 2, 0)]
    assert answer.summary == WorkersSummary(2, 1, 1, 0, 16, versions)

    node.apply(Leave(old))
    assert (await gather(node))["remote_workers"] == {
        ("working", "0.2.0", "bbbb"): 1,
        ("out_of_reach", "0.2.0", "aaaa"): 1,
    }


def test_a_queue_that_only_a_remote_worker_serves_is_served(node):
    node.apply(Heartbeat(node.join(), NEWEST, queues=("default",)))
    assert unserved_queues(node, {"mail", "video"}) == ["mail", "video"]
    enlist(node, "a", queues=("mail",))
    assert unserved_queues(node, {"mail", "video"}) == ["video"]
    enlist(node, "b")
    assert unserved_queues(node, {"mail", "video"}) == []


def test_a_queue_is_not_served_by_a_node_that_gets_no_partition(node):
    for name in "abcd":
        node.apply(Heartbeat(node.join(name), NEWEST, queues=(f"of-{name}",)))
    assert (node.identity.partitions, unserved_queues(node, {"of-c", "of-d"})) == (3, ["default", "of-d"])


def test_only_a_worker_with_old_tasks_is_asked_and_only_our_tasks_count(node):
    busy = enlist(node, "busy")
    _idle = enlist(node, "idle")
    sent = SentWorks()
    asked = []
    clock = iter(range(0, 1 << 30, ROUND_MS))
    watch = WorkerWatch(node.ledger, sent, lambda *message: asked.append(message), lambda: next(clock) + 1000)
    sent.add(busy, Work(1, Mode.RUN, "pay", Ids(((1, 2),)), 7, 1, 0, (b"{}", b"{}")))
    watch.added_to(AtWork())
    assert asked == []
    watch.added_to(AtWork())
    assert asked == [(busy, AskAtWork())]

    told = AtWork(
        overdue={"a lie": [1, 90]},
        lengthy=(Lengthy("pay", 2, 5000, 10), Lengthy("pay", 91, 5000, 10)),
        frozen=(
            Frozen(4, "held", 1, frozenset({2, 92}), (("send", 92),)),
            Frozen(5, "idle", 1, frozenset({1}), ()),
            Frozen(6, "idle", 1, frozenset({93}), ()),
        ),
        awaited_items=(AwaitedItems("a lie", 2, 1, "away"), AwaitedItems("pay", 94, 1, "away")),
    )
    watch.heard(busy, ToldAtWork(packed(told)))
    assert watch.added_to(AtWork()) == AtWork(
        frozenset({"pay"}),
        {"pay": [1]},
        (Lengthy("pay", 2, 5000, 10),),
        (),
        (
            Frozen(4, "held", 1, frozenset({2}), (("send", 92),), "busy/0"),
            Frozen(5, "idle", 1, frozenset({1}), (), "busy/0"),
        ),
        (AwaitedItems("pay", 2, 1, "away"),),
    )
    sent.remove(busy, 1)
    assert watch.added_to(AtWork()) == AtWork()


def test_the_digest_follows_the_source_and_not_its_place_or_libraries(tmp_path, monkeypatch):
    def digest(folder, helper, library):
        files = {"a_shop": "app = 1", "a_helper": helper, ".venv/site-packages/a_library": library}
        for name, text in files.items():
            path = tmp_path / folder / f"{name}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            module = ModuleType(path.stem)
            module.__file__ = str(path)
            monkeypatch.setitem(sys.modules, path.stem, module)
        return source_digest(str(tmp_path / folder), ["a_shop"])

    assert digest("one", "x = 1", "") == digest("two", "x = 1", "y = 2") != digest("three", "x = 2", "")
