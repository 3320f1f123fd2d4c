"""A task owns what its handler submits: that exists when the handler has returned, and only once."""

from __future__ import annotations

import asyncio
import atexit
import pickle
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from multiprocessing.pool import ThreadPool
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec
import pytest

from oncekeeper import (
    AlreadyExecuted,
    App,
    CurrentTask,
    Found,
    InvalidHandler,
    KeyConflict,
    LogUnusable,
    SubmitFailed,
    current_task,
)
from oncekeeper.chaos.testing import InMemoryCluster, memory_node
from oncekeeper.chaos.testing.memory_client import InMemoryClient
from oncekeeper.chaos.testing.world import WorldAsNode
from oncekeeper.context import CALL, Holding, Phase, TaskHost, attempt_of, running_task
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.operations.rule import rule
from oncekeeper.raft.ledger.commands import Verdict
from oncekeeper.submits.held import Submit
from oncekeeper.submits.owner_here import owned_by
from oncekeeper.submits.route import route_of
from oncekeeper.worker import storing_threads
from oncekeeper.worker.attempts import hosts
from oncekeeper.worker.results import KeptResults
from tests.support.log_suite import run

app = App("shop")
early = App("early", submit_now=True)
runs: Counter[object] = Counter()
POOL = ThreadPoolExecutor(2)
THREADS = ThreadPool(2)
atexit.register(THREADS.terminate)


@app.task
def pack(item: str) -> None:
    runs[item] += 1


@app.task(on_doubt="rerun", retries=3, retry_delay=1)
def order(fails: int = 0) -> None:
    runs["orders"] += 1
    pack.submit(f"hat {runs['orders']}")  # other arguments in each attempt
    parts = pack.submit_many([("a",), ("b",)])
    pack.options(after=parts, delay="1h").submit("last")
    pack.options(key="order 1").submit("keyed")
    assert runs["a"] == 0
    if runs["orders"] <= fails:
        raise ConnectionError
    runs["ends"] += 1


@early.task(on_doubt="rerun", retries=1, retry_delay=1)
def hurry() -> None:
    runs["hurries"] += 1
    pack.submit("now")
    if runs["hurries"] == 1:
        raise ConnectionError


@pytest.fixture(autouse=True)
def clean() -> Iterator[None]:
    runs.clear()
    known = dict(app.handlers)
    yield
    app.handlers = known


def test_a_handler_that_raises_has_submitted_nothing(oncekeeper_cluster: InMemoryCluster) -> None:
    order.submit(fails=2)
    oncekeeper_cluster.run_until_idle()
    assert runs == {"orders": 3, "ends": 1, "hat 3": 1, "a": 1, "b": 1, "last": 1, "keyed": 1}


@pytest.mark.parametrize(
    ("at", "node", "attempts"), [('runs["ends"]', False, 2), ("end", False, 1), ("end", True, 1)]
)
def test_a_handler_whose_worker_dies_runs_again_only_if_it_has_not_returned(
    oncekeeper_cluster: InMemoryCluster, at: str, node: bool, attempts: int
) -> None:
    oncekeeper_cluster.crash(order, at, node=node)
    handle = order.submit()
    oncekeeper_cluster.run_until_idle()
    parts = dict.fromkeys((f"hat {attempts}", "a", "b", "last", "keyed"), 1)
    assert runs == {"orders": attempts, "ends": 1, **parts}
    assert handle.status() == "executed"


def test_an_application_can_submit_at_once_as_before(oncekeeper_cluster: InMemoryCluster) -> None:
    hurry.submit()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"hurries": 2, "now": 2}


def test_a_check_submits_what_the_handler_had_no_time_for(oncekeeper_cluster: InMemoryCluster) -> None:
    @app.task(on_doubt="check", name="charge")
    def charge() -> None:
        runs["charged"] += 1
        pack.submit("receipt")

    @charge.check
    def was_charged() -> bool:
        runs["checks"] += 1
        if runs["charged"]:
            pack.submit("receipt")
        return runs["charged"] > 0

    oncekeeper_cluster.crash(charge, 'pack.submit("receipt")')
    charge.submit()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"charged": 1, "checks": 1, "receipt": 1}
    oncekeeper_cluster.crash(charge, "end")
    charge.submit()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"charged": 2, "checks": 1, "receipt": 2}, "the log knows that the handler has returned"


@pytest.mark.parametrize("with_node", [False, True])
def test_a_check_that_says_no_too_early_loses_nothing_that_the_handler_has_submitted(
    oncekeeper_cluster: InMemoryCluster, with_node: bool
) -> None:
    answers = [False, True]

    @app.task(on_doubt="check", name="charge")
    def charge() -> None:
        pack.submit("receipt")
        runs["charged"] += 1
        runs["answered"] += 1

    charge.check(lambda: answers.pop(0))
    oncekeeper_cluster.crash(charge, 'runs["answered"] += 1', node=with_node)
    handle = charge.submit()
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), answers) == ("executed", [])
    assert runs == {"charged": 1, "receipt": 1}


def test_a_late_check_that_finds_the_next_attempts_effect_stores_nothing_of_the_first(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    @app.task(on_doubt="check", name="charge")
    def charge() -> None:
        if current_task().attempt == 1:
            pack.submit("receipt for no charge")
        runs["charged"] += 1

    @charge.check
    def was_charged() -> bool:
        return runs["charged"] > 0

    oncekeeper_cluster.crash(charge, 'runs["charged"] += 1')
    with mock.patch.object(memory_node, "check_as_a_worker", wraps=memory_node.check_as_a_worker) as check:
        charge.submit()
        oncekeeper_cluster.run_until_idle()
    # A slow worker of the partition's former owner gets to the same check only now.
    assert check(*check.call_args.args) is True
    oncekeeper_cluster.run_until_idle()
    assert runs == {"charged": 1}


@app.task(retries=1, retry_delay=1)
def careful(fails: int) -> None:
    """Nobody but a person can say whether it took effect."""
    runs["careful"] += 1
    first = pack.submit("one")
    pack.options(after=first).submit("two")
    if runs["careful"] <= fails:
        raise ConnectionError
    runs["ends"] += 1


@pytest.mark.parametrize("executed", [False, True])
def test_what_a_dead_handler_submitted_is_stored_if_a_person_says_that_it_took_effect(
    oncekeeper_cluster: InMemoryCluster, executed: bool
) -> None:
    handle = careful.submit(1)
    oncekeeper_cluster.run()
    oncekeeper_cluster.crash(careful, 'runs["ends"]')
    oncekeeper_cluster.run_until_idle()
    assert runs == {"careful": 2}
    oncekeeper_cluster.rule(handle, executed=executed)
    oncekeeper_cluster.run_until_idle()
    assert (runs["one"], runs["two"], runs["careful"]) == (1, 1, 2 if executed else 3)


def test_a_mark_in_another_cluster_does_not_keep_tasks_from_our_own() -> None:
    """The first attempt has stored its tasks there, and then its worker died."""
    stored: list[tuple[str, Sequence[TaskBatch]]] = []

    def client(cluster_id: str, takes: bool) -> Any:
        def put_owned(batches: Sequence[TaskBatch], *_: object) -> bool:
            stored.append((cluster_id, batches))
            return takes

        return SimpleNamespace(cluster_id=cluster_id, has_marks=True, put_owned=put_owned)

    ours = client("ours", True)
    theirs = client("theirs", False)
    some = [run(1, 1)]
    more = [run(2, 1)]
    task = CurrentTask(1, "shop.order", fence=9, attempt=2)
    attempt_of(task).host = TaskHost(KeptResults(lambda: ours, {}))
    attempt_of(task).phase = Phase.RUNNING
    assert owned_by(task).hold([Submit(ours, some, [])])
    assert owned_by(task).hold([Submit(theirs, more, [])])
    owned_by(task).store()
    assert stored == [("theirs", more), ("ours", some)]


@app.task(on_doubt="rerun", retries=1, retry_delay=1)
def spread(how: str) -> None:
    runs["spreads"] += 1
    if how == "thread":
        thread = threading.Thread(target=pack.submit, args=(how,))
        thread.start()
        thread.join()
    elif how == "pool":
        with ThreadPoolExecutor() as pool:
            pool.submit(pack.submit, how).result()
    elif how == "threads":
        with ThreadPool(8) as threads:  # some of them end a little later
            threads.map(pack.submit, [how])
    elif how == "shared pool":
        POOL.submit(pack.submit, how).result()
    elif how == "shared threads":
        THREADS.apply(func=pack.submit, args=(how,))
    elif how == "callback":
        may_end = threading.Event()
        done = threading.Event()
        future = POOL.submit(may_end.wait, 30)
        future.add_done_callback(lambda _: pack.submit(how))
        future.add_done_callback(lambda _: done.set())
        may_end.set()
        assert done.wait(30)
    elif how == "loop":
        asyncio.run(_spread(how))
    elif how == "name":
        app.client.submit("shop.pack", {"item": how})
    else:
        with app.together():
            pack.submit(how)
    assert not runs[how]
    if runs["spreads"] == 1:
        raise ConnectionError


async def _spread(how: str) -> None:
    await pack.submit_async(how)


@pytest.mark.parametrize(
    "how", ["thread", "pool", "threads", "shared pool", "shared threads", "callback", "loop", "name", "block"]
)
def test_it_does_not_matter_how_the_handler_submits(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr("oncekeeper.submits.held._THREADS_END_S", 30.0)
    spread.submit(how)
    oncekeeper_cluster.run_until_idle()
    assert runs == {"spreads": 2, how: 1}


@app.task(on_doubt="rerun")
def fan_out() -> None:
    runs["fans"] += 1
    pack.submit("same")
    with suppress(ConnectionError), app.together():
        pack.submit("same")
        raise ConnectionError
    pack.submit_many([("same",), ("other",)])
    pack.options(key="mine").submit("keyed")


def test_a_log_without_marks_runs_what_two_attempts_submit_once(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So it is during an upgrade, and for the addresses of another cluster."""
    monkeypatch.setattr(InMemoryClient, "has_marks", False)
    oncekeeper_cluster.crash(fan_out, "end")
    fan_out.submit()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"fans": 2, "same": 2, "other": 1, "keyed": 1}


def test_with_strict_a_submit_that_cannot_be_held_back_is_refused(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(InMemoryClient, "has_marks", False)

    @app.task(name="fails_closed", strict=True)
    def fails_closed() -> None:
        with pytest.raises(SubmitFailed, match="cannot hold back"):
            pack.submit("receipt")
        pack.options(submit_now=True).submit("asked for")

    fails_closed.submit().result()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"asked for": 1}


def test_no_submit_gets_out_while_the_log_lacks_its_place_for_marks(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(InMemoryClient, "has_marks", False)
    monkeypatch.setattr(InMemoryClient, "_missing_for_marks", lambda _: "topic shop.result")

    @app.task(name="lacks_topic")
    def lacks_topic() -> None:
        with pytest.raises(SubmitFailed, match=r"topic shop\.result"):
            pack.submit("receipt")

    lacks_topic.submit().result()
    oncekeeper_cluster.run_until_idle()
    assert runs == {}


@pytest.mark.parametrize("cluster_id", ["theirs", ""])
def test_a_submit_for_another_cluster_that_is_not_held_back_is_refused_or_warned_of(
    cluster_id: str, caplog: pytest.LogCaptureFixture
) -> None:
    ours: Any = SimpleNamespace(cluster_id="ours")
    theirs: Any = SimpleNamespace(
        cluster_id=cluster_id, has_marks=bool(cluster_id), _ask_for_cluster_id=lambda: "theirs"
    )

    def is_held(holding: Holding, strict: bool) -> bool:
        task = CurrentTask(1, f"shop.order{cluster_id}", fence=9)
        vars(task)[CALL] = (SimpleNamespace(strict=strict),)
        attempt_of(task).host = TaskHost(KeptResults(lambda: ours, {}))
        attempt_of(task).holding = holding
        return route_of(owned_by(task), theirs).is_held

    assert (is_held(Holding.HELD, strict=True), caplog.messages) == (True, [])
    with pytest.raises(InvalidHandler, match="another cluster"):
        is_held(Holding.NOTED, strict=True)
    assert [is_held(Holding.NOTED, strict=False) for _ in range(2)] == [False, False]
    assert ["another cluster" in each for each in caplog.messages] == [True]


def test_a_thread_that_outlives_a_failed_handler_loses_nothing(oncekeeper_cluster: InMemoryCluster) -> None:
    """It may send what all handlers give it."""
    submitted = threading.Event()
    may_end = threading.Event()

    def send() -> None:
        pack.submit("sent")
        with ThreadPoolExecutor() as pool:
            pool.submit(pack.submit, "sent by a pool")
        submitted.set()
        may_end.wait(30)
        pack.submit("sent later")

    thread = threading.Thread(target=send)

    @app.task(retries=0, name="starts")
    def starts() -> None:
        thread.start()
        submitted.wait(30)
        raise ConnectionError

    starts.submit()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"sent": 1, "sent by a pool": 1}
    may_end.set()
    thread.join(30)
    oncekeeper_cluster.run_until_idle()
    assert runs == {"sent": 1, "sent by a pool": 1, "sent later": 1}


def test_a_call_in_a_pool_that_ends_after_its_handler_has_raised_submits_nothing(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    """So it is when ``pool.map`` raises the error of one call, while the others go on."""
    has_raised = threading.Event()
    calls = []

    def slow() -> None:
        assert has_raised.wait(30)
        pack.submit("slow")

    @app.task(name="impatient", retries=1, retry_delay=1)
    def impatient() -> None:
        calls.append(POOL.submit(slow))
        if current_task().attempt == 1:
            raise ConnectionError
        calls[-1].result()

    impatient.submit()
    oncekeeper_cluster.run()
    has_raised.set()
    calls[0].result()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"slow": 1}


def _in_thread(item: str) -> None:
    (thread := threading.Thread(target=pack.submit, args=(item,))).start()
    thread.join()


def _in_own_block(item: str) -> None:
    with app.together():
        pack.submit(item)


@pytest.mark.parametrize("raises", [False, True])
def test_threads_and_pools_are_a_part_of_a_block_outside_of_handlers(
    oncekeeper_cluster: InMemoryCluster, raises: bool
) -> None:
    has_ended = threading.Event()
    with suppress(ConnectionError), app.together() as block:
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(pack.submit, ["new pool"] * 2))
        POOL.submit(pack.submit, "shared pool").result()
        POOL.submit(_in_own_block, "own block").result()
        THREADS.map(pack.submit, ["shared threads"])
        _in_thread("thread")
        late = POOL.submit(lambda: has_ended.wait(30) and pack.submit("late"))
        oncekeeper_cluster.run_until_idle()
        assert (len(block), runs) == (6, {})
        if raises:
            raise ConnectionError
    has_ended.set()
    late.result()
    POOL.submit(pack.submit, "afterwards").result()
    oncekeeper_cluster.run_until_idle()
    others = dict.fromkeys(("shared pool", "own block", "shared threads", "thread", "late"), 1)
    assert runs == {"afterwards": 1, **({} if raises else {"new pool": 2, **others})}


def test_a_block_takes_nothing_that_others_hand_to_the_same_pool(oncekeeper_cluster: InMemoryCluster) -> None:
    may_go = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        other = threading.Thread(
            target=lambda: may_go.wait(30) and pool.submit(pack.submit, "other").result()
        )
        other.start()
        with suppress(ConnectionError), app.together():
            pool.submit(pack.submit, "own").result()  # starts the pool's thread
            may_go.set()
            other.join()
            raise ConnectionError
    oncekeeper_cluster.run_until_idle()
    assert runs == {"other": 1}


def test_one_key_with_other_arguments_is_refused_at_the_submit(oncekeeper_cluster: InMemoryCluster) -> None:
    @app.task(name="twice")
    def twice() -> None:
        pack.options(key="k").submit("one")
        with pytest.raises(KeyConflict, match="key 'k': nothing was stored"):
            pack.options(key="k").submit("two")

    twice.submit().result()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"one": 1}


@pytest.mark.parametrize("has_marks", [True, False])
@pytest.mark.parametrize("on_doubt", ["rerun", "hold"])
def test_a_handler_can_ask_about_its_own_tasks_and_no_later_attempt_doubles_them(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch, on_doubt: str, has_marks: bool
) -> None:
    """Its second attempt makes it a dead letter, and a person retries that. The last attempt asks nothing."""
    monkeypatch.setattr(InMemoryClient, "has_marks", has_marks)
    ids = []

    @app.task(name="asks", on_doubt=on_doubt, retries=1, retry_delay=0)
    def asks() -> None:
        runs["asks"] += 1
        parts = pack.submit_many([("same",), (f"new {runs['asks']}",), ("same",)])
        last = pack.options(after=parts).submit("last")
        never = pack.options(delay="1h").submit("never")
        ids.append([parts[0].id, parts[2].id, last.id, never.id])
        if runs["asks"] == 1:
            assert (last.status(), never.cancel()) == ("waiting", "cancelled")
        if runs["asks"] < 3:
            assert never.status() == "cancelled"
            raise ConnectionError

    handle = asks.submit()
    oncekeeper_cluster.run_until_idle()
    handle.retry()
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), ids) == ("executed", [ids[0]] * 3)
    del runs["new 2"]  # where it is stored at once
    assert runs == {"asks": 3, "same": 2, "new 1": 1, "new 3": 1, "last": 1}


@pytest.mark.parametrize("limit", ["TOGETHER_MAX", "BYTES_MAX"])
@pytest.mark.parametrize("has_marks", [True, False])
@pytest.mark.parametrize("dies", [False, True])
def test_a_handler_submits_more_than_it_can_hold_and_each_task_runs_once(
    oncekeeper_cluster: InMemoryCluster,
    monkeypatch: pytest.MonkeyPatch,
    limit: str,
    has_marks: bool,
    dies: bool,
) -> None:
    monkeypatch.setattr(InMemoryClient, "has_marks", has_marks)
    monkeypatch.setattr(f"oncekeeper.submits.owned.{limit}", 50)

    @app.task(name="many", on_doubt="rerun", retries=1, retry_delay=1)
    def many() -> None:
        numbers = range(120) if current_task().attempt == 1 else range(129, -1, -1)
        for at in range(0, len(numbers), 20):
            pack.submit_many((str(each),) for each in numbers[at : at + 20])
        if current_task().attempt == 1:
            raise ConnectionError

    if dies:
        oncekeeper_cluster.crash(many, "raise ConnectionError")
    many.submit()
    oncekeeper_cluster.run_until_idle()
    assert runs == {str(number): 1 for number in range(130)}


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("write", ["keep", "_append_once"])
def test_a_result_exists_whichever_write_is_the_last_one_of_a_worker(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch, write: str, is_async: bool
) -> None:
    def count() -> int:
        pack.submit("counted")
        return 7

    async def count_async() -> int:
        return count()

    counting: Any = app.task(name="count", on_doubt="rerun", keep_result=True)(
        count_async if is_async else count
    )

    @app.task(name="read")
    def read() -> None:
        runs["read"] = sum(current_task().after.results(counting))

    owner = KeptResults if write == "keep" else InMemoryClient
    written = getattr(owner, write)

    def write_and_end(*given: object) -> None:
        monkeypatch.undo()
        written(*given)
        raise OSError("the worker ends")

    monkeypatch.setattr(owner, write, write_and_end)
    read.options(after=counting.submit()).submit()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"counted": 1, "read": 7}


@pytest.mark.parametrize("is_async", [False, True])
def test_a_task_that_tells_of_a_failure_is_submitted_and_others_only_if_the_handler_returns(
    oncekeeper_cluster: InMemoryCluster, is_async: bool
) -> None:
    shop = App("other", retries=2, retry_delay=1, on_doubt="rerun")

    @shop.on_failure
    def tell(task: CurrentTask, error: Exception) -> None:
        pack.submit(f"{error} in attempt {task.attempt}")

    def call() -> None:
        pack.submit("own")
        if current_task().attempt == 1:
            raise ConnectionError("no line")

    async def call_async() -> None:
        call()

    @shop.middleware
    def connect(task: CurrentTask) -> Iterator[None]:
        pack.submit("before")
        if task.attempt == 2:
            raise ConnectionError("no database")
        yield
        pack.submit("after")

    (shop.task(call_async) if is_async else shop.task(call)).submit()
    oncekeeper_cluster.run_until_idle()
    told = {"no line in attempt 1": 1, "no database in attempt 2": 1}
    assert runs == {**told, "before": 1, "own": 1, "after": 1}


def test_submit_now_starts_the_task_while_the_handler_runs(oncekeeper_cluster: InMemoryCluster) -> None:
    @app.task(name="impatient", retries=0)
    def impatient() -> None:
        assert pack.options(submit_now=True).submit("one").status() == "waiting"
        with app.together(once=True, submit_now=True):
            two = pack.submit("two")
        assert two.status() == "waiting"
        assert current_task().attempt == 1
        raise ConnectionError

    impatient.submit()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"one": 1, "two": 1}


far = App("far")


@far.task
def report(what: str) -> None:
    runs[what] += 1


@contextmanager
def another_cluster() -> Iterator[InMemoryCluster]:
    """It runs the tasks of ``far``."""
    other = InMemoryCluster(nodes=1)
    name_cluster(other, "far")
    other.use(far)
    try:
        yield other
        other.run_until_idle()
    finally:
        other.close()


def name_cluster(cluster: InMemoryCluster, cluster_id: str) -> None:
    cluster.client.cluster = msgspec.structs.replace(cluster.client.cluster, cluster_id=cluster_id)


@pytest.mark.parametrize("on_doubt", ["rerun", "hold"])
def test_a_handler_submits_to_its_own_and_to_another_cluster(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch, on_doubt: str
) -> None:
    """Each of its first attempts ends at another moment."""
    name_cluster(oncekeeper_cluster, "home")

    @app.task(name="both", on_doubt=on_doubt, retries=2, retry_delay=0)
    def both() -> None:
        runs["both"] += 1
        pack.submit("near")
        other.client.submit("far.report", {"what": "far"})
        if runs["both"] == 1:
            raise ConnectionError

    def fail_once(client: InMemoryClient, batches: object, mark: object) -> bool:
        if client is oncekeeper_cluster.client:
            monkeypatch.undo()
            raise OSError("the worker ends before it has stored the rest")
        return append_once(client, batches, mark)  # type: ignore[arg-type]

    append_once = InMemoryClient._append_once
    monkeypatch.setattr(InMemoryClient, "_append_once", fail_once)
    with another_cluster() as other:
        handle = both.submit()
        oncekeeper_cluster.run_until_idle()
        if on_doubt == "hold":
            oncekeeper_cluster.rule(handle, executed=True)
            oncekeeper_cluster.run_until_idle()
    assert runs == {"both": 3 if on_doubt == "rerun" else 2, "near": 1, "far": 1}


def test_equal_tasks_of_two_clusters_stay_two_tasks_in_a_third_one() -> None:
    @app.task(name="tell")
    def tell() -> None:
        other.client.submit("far.report", {"what": "far"})

    with another_cluster() as other:
        for cluster_id in ("north", "south"):
            with InMemoryCluster(nodes=1) as cluster:
                name_cluster(cluster, cluster_id)
                assert tell.submit().id == "1"
                cluster.run_until_idle()
    assert runs == {"far": 2}


@pytest.mark.parametrize("dies", [False, True])
def test_a_result_is_found_again_if_the_worker_dies_after_it_has_stored_the_tasks(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch, dies: bool
) -> None:
    @app.task(name="count", on_doubt="check", keep_result=True)
    def count() -> int:
        runs["counts"] += 1
        pack.submit("counted")
        return 7

    @count.check
    def was_counted() -> Found | bool:
        pack.submit("counted")
        return runs["counts"] > 0 and Found(7)

    @app.task(name="read")
    def read() -> None:
        runs["read"] = sum(current_task().after.results(count))

    def fail_once(*_: object) -> None:
        monkeypatch.undo()
        raise OSError("the worker ends before it has stored the result")

    if dies:
        monkeypatch.setattr(KeptResults, "keep", fail_once)
    read.options(after=count.submit()).submit()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"counts": 1, "counted": 1, "read": 7}


def test_a_check_that_is_only_asked_for_the_result_submits_nothing(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    @app.task(name="count", on_doubt="check", keep_result=True)
    def count() -> int:
        pack.submit("counted")
        raise AlreadyExecuted("the bank knows this payment")

    @count.check
    def was_counted() -> Found:
        pack.submit("counted")
        return Found(7)

    count.submit()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"counted": 1}


@pytest.mark.parametrize("ends", ["as executed before", "after its mark"])
def test_the_error_of_a_check_that_is_only_asked_for_the_result_is_logged(
    oncekeeper_cluster: InMemoryCluster,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    ends: str,
) -> None:
    @app.task(name="count", on_doubt="check", keep_result=True)
    def count() -> int:
        pack.submit("counted")
        if ends == "as executed before":
            raise AlreadyExecuted("the bank knows this payment")
        return 7

    @count.check
    def was_counted() -> Found:
        raise LookupError("no such account")

    append_once = InMemoryClient._append_once

    def append_and_end(*given: Any) -> None:
        monkeypatch.undo()
        append_once(*given)
        raise OSError("the worker ends")

    if ends == "after its mark":
        monkeypatch.setattr(InMemoryClient, "_append_once", append_and_end)
    handle = count.submit()
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), runs) == ("executed", {"counted": 1})
    assert [line for line in caplog.messages if "check raised" in line] == [
        "its check raised, so its result may be lost, though it took effect: LookupError: no such account"
    ]


@pytest.mark.parametrize("dies", [False, True])
def test_tasks_do_not_expire_before_they_are_stored(oncekeeper_cluster: InMemoryCluster, dies: bool) -> None:
    @app.task(name="fresh", expires="1h")
    def fresh() -> None:
        runs["fresh"] += 1

    @app.task(name="slow")
    def slow() -> None:
        fresh.submit()
        fresh.options(delay="1m").submit()
        if not dies:
            oncekeeper_cluster._world.now_ms += 7_200_000
        runs["slow"] += 1

    if dies:
        oncekeeper_cluster.crash(slow, 'runs["slow"]')
        slow_task = slow.submit()
        oncekeeper_cluster.advance("2h")
        oncekeeper_cluster.rule(slow_task, executed=True)
    else:
        slow.submit()
    oncekeeper_cluster.run_until_idle()
    assert runs["fresh"] == 2


def test_a_handler_can_ask_about_a_task_that_was_submitted_before_with_the_same_key(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    @app.task(name="again")
    def again() -> str:
        return pack.options(key="once").submit("hat").status()

    pack.options(key="once").submit("hat")
    assert again.submit().result() == "executed"
    assert runs == {"hat": 1}


def test_a_thread_that_serves_all_handlers_does_not_take_them_for_the_one_that_started_it(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    """``id_text`` may be the key of a payment. So no answer is better than that of another task."""
    asked = SimpleQueue[bool]()
    told = SimpleQueue[CurrentTask | None]()

    def serve() -> None:
        while asked.get():
            told.put(running_task())

    thread = threading.Thread(target=serve)

    @app.task(name="use")
    def use() -> list[str | None]:
        if not thread.is_alive():
            thread.start()
        asked.put(True)
        return [each and each.id_text for each in (told.get(timeout=30), POOL.submit(running_task).result())]

    try:
        assert [use.submit().result() for _ in range(2)] == [["1", "1"], [None, "2"]]
        assert POOL.submit(running_task).result() is None
    finally:
        asked.put(False)


def test_a_running_task_is_still_plain_data(oncekeeper_cluster: InMemoryCluster) -> None:
    @app.task(name="copy")
    def copy() -> bool:
        pack.submit("hat")
        task = current_task()
        copied = pickle.loads(pickle.dumps(task))  # noqa: S301 - our own bytes
        return copied == task and msgspec.to_builtins(task)["id"] == task.id

    assert copy.submit().result() is True


def test_a_handler_that_submits_for_long_or_in_vain_is_told_so(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    @app.task(name="listen", retries=0)
    def listen() -> None:
        for _ in range(4):
            pack.submit("heard")
        raise ConnectionError

    monkeypatch.setattr("oncekeeper.submits.owned._LATE_S", -1.0)
    with caplog.at_level("INFO"):
        handle = listen.submit()
        oncekeeper_cluster.run_until_idle()
    late, dropped = caplog.messages
    assert late.startswith("shop.listen has been submitting tasks for more than")
    told = "dropped 4 tasks (shop.pack) that it had submitted, because they exist only if it succeeds"
    assert dropped == f"it raised, which {told}"
    assert f"ConnectionError. That {told}" in " ".join(handle.why()["story"])


@app.task(keep_result=True)
def settle() -> int:
    pack.submit("settled")
    return 7


def test_a_task_whose_handler_has_returned_has_time_until_the_log_can_be_reached(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a short outage would put all tasks in doubt whose handlers return meanwhile."""
    steward = mock.Mock()
    hosts[-1].steward = steward
    monkeypatch.setattr(InMemoryClient, "_append_once", mock.Mock(side_effect=[Unsent("an outage"), True]))
    monkeypatch.setattr(MemoryLog, "keep_results", mock.Mock(side_effect=[None, Unsent("an outage"), None]))
    assert settle.submit().result() == 7
    assert steward.extend.call_count == 2


@app.task(on_doubt="rerun", retries=2, retry_delay=0, retry_on=ConnectionError)
def call() -> None:
    runs["calls"] += 1
    if runs["calls"] == 1:
        raise ConnectionError


def test_an_outage_of_the_log_makes_no_dead_letters(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second attempt asks the log whether the first one has returned."""
    monkeypatch.setattr("oncekeeper.worker.results.OUTAGE_S", -1.0)
    monkeypatch.setattr(InMemoryClient, "with_log", mock.Mock(side_effect=[LogUnusable("an outage"), []]))
    handle = call.submit()
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), runs["calls"], oncekeeper_cluster.runs(handle)) == ("executed", 2, 3)


def test_a_task_is_not_submitted_if_another_one_got_its_key_while_the_handler_ran(
    oncekeeper_cluster: InMemoryCluster, caplog: pytest.LogCaptureFixture
) -> None:
    @app.task(name="late")
    def late() -> None:
        pack.options(key="k").submit("late")
        pack.submit("other")
        pack.options(key="k", submit_now=True).submit("first")

    late.submit()
    oncekeeper_cluster.run_until_idle()
    assert runs == {"first": 1, "other": 1}
    assert [text.partition(", because")[0] for text in caplog.messages] == [
        "a task was not submitted: key 'k': nothing was stored"
    ]


@app.task(on_doubt="rerun")
async def settle_async() -> None:
    await pack.submit_async("settled")


def test_async_tasks_have_time_while_others_keep_all_threads_that_store(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    steward = mock.Mock()
    may_end = threading.Event()
    steward.extend.side_effect = lambda *_: may_end.set()
    hosts[-1].steward = steward
    monkeypatch.setattr(storing_threads, "_POLL_S", 0.01)
    with ThreadPoolExecutor(1) as pool:
        monkeypatch.setattr(storing_threads, "_pool", [pool])
        pool.submit(may_end.wait, 30)
        assert settle_async.submit().result() is None
    assert steward.extend.called


def test_a_ruling_that_comes_too_late_submits_nothing(oncekeeper_cluster: InMemoryCluster) -> None:
    """Two people decide about the same task. The first one lets it run again, and so it must."""
    node = WorldAsNode(oncekeeper_cluster._world)
    oncekeeper_cluster.crash(careful, 'runs["ends"]')
    handle = careful.submit(0)
    oncekeeper_cluster.run_until_idle()
    seen = {handle.task_id: node.ledger.describe(handle.task_id).fence}
    for verdict, outcome in ((Verdict.NOT_EXECUTED, "ruled"), (Verdict.EXECUTED, "no suspect")):
        assert asyncio.run(rule(node, seen, verdict, "human:test")) == {handle.task_id: outcome}
    oncekeeper_cluster.run_until_idle()
    assert runs == {"careful": 2, "ends": 1, "one": 1, "two": 1}


def test_an_async_block_does_not_open_the_log_on_the_event_loop(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There it would hold up all coroutines, and could not wait for a log that is away."""
    app = App("shop")
    on_loop = []
    monkeypatch.setattr(
        InMemoryClient,
        "has_marks",
        property(lambda _: on_loop.append(asyncio._get_running_loop() is not None) or True),
    )

    @app.task(on_doubt="rerun")
    def child() -> None:
        pass

    @app.task(on_doubt="hold")
    async def parent() -> None:
        async with app.together():
            await child.submit_async()

    task = parent.submit()
    oncekeeper_cluster.run()
    assert oncekeeper_cluster.runs(task) == 1
    assert set(on_loop) == {False}
