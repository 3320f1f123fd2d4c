"""What steps emit, in the cluster in memory; and the thread that sends it in a real worker."""

import asyncio
import copy
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec import Raw
from msgspec.structs import replace

from oncekeeper import (
    App,
    ClusterUnreachable,
    Found,
    GiveUp,
    InvalidTask,
    OncekeeperError,
    Refused,
    Retry,
    TimeIsUp,
    current_task,
    workflows,
)
from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.chaos.testing.world import WorldAsNode, at_once
from oncekeeper.context import CurrentTask, enter
from oncekeeper.log.run_port import HistoryRecord
from oncekeeper.node.operations import store_items
from oncekeeper.node.views.runs import streams
from oncekeeper.runs import item_sender, unsent_items
from oncekeeper.runs.chunks import SentItems, StreamPosition, first_missing
from oncekeeper.runs.item_sender import ItemSender, StepItems
from oncekeeper.worker import storing_threads
from oncekeeper.worker.attempts import hosts
from oncekeeper.worker.handlers import calls_of
from oncekeeper.worker.setup import as_a_worker
from oncekeeper.workflows import emit


@pytest.fixture
def app(oncekeeper_cluster):
    return App("shop", absent_after=0)


def told(run, after=""):
    return [(item.value, item.is_first) for item in run.stream(after=after, notices=True)]


@pytest.mark.parametrize("window", [1, 64])
def test_items_of_steps_stand_between_those_of_the_function_and_each_cursor_goes_on(app, monkeypatch, window):
    monkeypatch.setattr(streams, "_CHUNKS_MAX", window)
    monkeypatch.setattr(streams, "WINDOW_MAX", window)
    monkeypatch.setattr(item_sender, "REQUEST_BYTES", 8)

    @app.task(on_doubt="rerun")
    def say(text: str) -> str:
        for letter in text:
            emit(letter)
        return current_task().id_text

    @app.task(on_doubt="rerun")
    async def say_async(text: str) -> str:
        emit(text[0])
        await asyncio.to_thread(emit, text[1])
        return current_task().id_text

    @app.workflow
    def talk(ids: list[str]) -> list[str]:
        emit("<")
        if not ids:
            talk.restart([say("abc"), say_async.submit("de").result()])
        ids = [*ids, say("f")]
        emit(">")
        return ids

    run = talk.submit([])
    live = [*run.stream(str)]
    one, two, three = run.result()
    assert "".join(value for _, value in live) == "<abcde<f>"
    assert [each.step for each in live] == ["", one, one, one, two, two, "", three, ""]
    assert copy.deepcopy(live[1]).step == one
    for at, after in enumerate(["", *(each.cursor for each in live)]):
        assert [each.value for each in run.stream(after=after)] == [each.value for each in live[at:]]


def test_each_attempt_marks_its_first_item_after_an_error_a_crash_and_a_retry(app, oncekeeper_cluster):
    ends = [None, GiveUp("no"), Retry("again")]

    @app.task(on_doubt="rerun")
    def say() -> None:
        emit("a")
        emit("b")
        if error := ends.pop():
            raise error

    @app.workflow
    def talk() -> None:
        say()

    oncekeeper_cluster.crash(say, at='emit("b")')
    run = talk.submit()
    whole = [("a", True), ("b", False)]
    assert told(run) == [("a", True), *whole, *whole]
    run.retry()
    assert told(run) == [("a", True), *whole, *whole, *whole]
    assert len({each.step for each in run.stream()}) == 1


@pytest.mark.parametrize("ledger_lags", [False, True])
def test_late_items_of_an_earlier_attempt_are_refused(app, oncekeeper_cluster, monkeypatch, ledger_lags):
    node = WorldAsNode(oncekeeper_cluster._world)
    late = []

    def store(sent):
        return at_once(store_items.store_items(node, [sent], 1))[0]

    @app.task(on_doubt="rerun")
    def say() -> None:
        task = current_task()
        emit(task.attempt)
        if task.attempt == 1:
            asking = SentItems(task.run_key, task.queue, task.fence)
            late.extend([asking, replace(asking, position=store(asking), first=1, values=[Raw(b"0")])])
            raise Retry("again")

    @app.workflow
    def talk() -> None:
        say()
        workflows.receive("never")

    run = talk.submit()
    oncekeeper_cluster.run_until_idle()
    assert store(late[0]) is None
    if ledger_lags:
        monkeypatch.setattr(store_items, "_is_last_attempt", lambda *_: True)
    assert (store(late[1]), told(run)) == (None, [(1, True), (2, True)])


def test_late_items_are_taken_until_the_next_attempt_is_claimed(app, oncekeeper_cluster):
    """The ledger may still count that attempt, if its machine was frozen and reports it as finished."""
    node = WorldAsNode(oncekeeper_cluster._world)
    attempts = []

    @app.task(on_doubt="rerun", retry_delay="1h")
    def say() -> None:
        attempts.append(current_task())
        raise Retry("later")

    @app.workflow
    def talk() -> None:
        say()

    run = talk.submit()
    oncekeeper_cluster.advance("1s")
    (task,) = attempts
    asking = SentItems(task.run_key, task.queue, task.fence)
    (position,) = at_once(store_items.store_items(node, [asking], 1))
    at_once(store_items.store_items(node, [replace(asking, position=position, values=[Raw(b"7")])], 1))
    assert [bytes(each.value) for each in at_once(streams.run_stream(node, run.id, "")).items] == [b"7"]


def test_items_leave_no_gap_behind_chunks_that_the_log_has_lost(app, oncekeeper_cluster):
    @app.task(on_doubt="rerun")
    def say() -> list:
        task = current_task()
        node = WorldAsNode(oncekeeper_cluster._world)
        sent = SentItems(task.run_key, task.queue, task.fence, StreamPosition(1, 1), 1, [Raw(b"0")])
        return at_once(store_items.store_items(node, [sent], 1))

    @app.workflow
    def talk() -> list:
        return say()

    assert talk.submit().result() == [None]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_step_that_has_lost_items_keeps_its_result_and_says_so(
    app, oncekeeper_cluster, monkeypatch, is_async
):
    monkeypatch.setattr(store_items, "_is_last_attempt", lambda *_: False)

    def plain() -> str:
        emit("lost")
        return current_task().id_text

    async def coroutine() -> str:
        return plain()

    say = app.task(name="say", on_doubt="rerun")(coroutine if is_async else plain)

    @app.workflow
    def talk() -> str:
        return say.submit().result()

    step = talk.submit().result()
    assert "its stream ends after 0 items" in " ".join(oncekeeper_cluster.why(step))


def test_a_step_that_has_ended_keeps_its_items_through_an_outage_of_an_hour(app, monkeypatch):
    clock = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(item_sender, "time", clock)
    store = hosts[-1].item_sender._send

    def send(sent):
        clock.now_s += 60
        if clock.now_s < 3600:
            raise ClusterUnreachable("the log is away")
        return store(sent)

    hosts[-1].item_sender = ItemSender(send, has_thread=False)

    @app.task(on_doubt="rerun")
    def say() -> None:
        emit("a")
        emit("b")

    @app.workflow
    def talk() -> None:
        say()

    assert told(talk.submit()) == [("a", True), ("b", False)]


@pytest.mark.parametrize("has_disk", [True, False])
def test_a_coroutine_keeps_its_items_through_an_outage_or_readers_are_told(
    app, monkeypatch, tmp_path, has_disk
):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path if has_disk else tmp_path / "missing"))
    monkeypatch.setattr(item_sender, "REQUEST_BYTES", 4)
    monkeypatch.setattr(item_sender, "UNSENT_BYTES_MAX", 2)
    monkeypatch.setattr(unsent_items, "MEMORY_BYTES_MAX", 6)
    monkeypatch.setattr(item_sender, "STALL_S", 0)
    is_back = threading.Event()
    store = hosts[-1].item_sender._send

    def send(sent):
        is_back.wait()
        store(sent)  # its answer is lost, so the request comes again
        return store(sent)

    hosts[-1].item_sender = ItemSender(send)

    @app.task(on_doubt="rerun")
    async def say() -> None:
        for number in range(20):
            emit(number)
        is_back.set()

    @app.workflow
    def talk() -> None:
        say.submit().result()

    read = [(item.value, item.is_cut) for item in talk.submit().stream(notices=True)]
    assert read == [(number, False) for number in range(20 if has_disk else 7)] + [(None, True)] * (
        not has_disk
    )


@pytest.mark.nightly
def test_many_items_take_few_records_and_none_of_the_history(app, oncekeeper_cluster):
    @app.task(on_doubt="rerun")
    def say(count: int) -> None:
        for number in range(count):
            emit(number)

    @app.workflow
    def talk(count: int) -> None:
        say(count)

    def records():
        return oncekeeper_cluster._world.log._rows("SELECT count(*) FROM aside WHERE kind = 'run'")[0][0]

    talk.submit(0).result()
    of_silent_run = records()
    run = talk.submit(12_000)
    assert [each.value for each in run.stream()] == [*range(12_000)]
    assert (records(), len(run.info()["timeline"])) == (2 * of_silent_run + 3, 3)  # a chunk, and two receipts


def test_emit_does_nothing_in_a_plain_task_a_plain_call_and_a_check(app, oncekeeper_cluster):
    @app.task(on_doubt="check", keep_result=True)
    def say() -> int:
        emit("said")
        return 1

    @say.check
    def has_said():
        emit("checked")
        return Found(1)

    @app.workflow
    def talk() -> int:
        return say()

    assert (say(), say.submit().result()) == (1, 1)
    oncekeeper_cluster.crash(say, at="return 1")
    assert told(talk.submit()) == [("said", True), (None, False)]  # the notice of a cut


def test_emit_raises_in_code_that_belongs_to_no_task(app):
    @app.task
    async def say(item: object) -> None:
        await asyncio.gather(asyncio.to_thread(emit, item))

    asyncio.run(say("said"))
    with pytest.raises(InvalidTask, match="item"):
        asyncio.run(say(object()))
    with pytest.raises(OncekeeperError, match="works only in"):
        emit("lost")


@pytest.mark.parametrize("low", [0, 7])
def test_the_end_of_a_row_is_found_with_few_queries(low):
    for length in (*range(low, 70), 1_000, 123_457):
        queries = []

        def find(ids, length=length, queries=queries):
            queries.append(ids)
            return [HistoryRecord(each, b"", 0) for each in ids if low <= int(each) < length]

        assert (first_missing(lambda number: b"%d" % number, low, find), len(queries) < 9) == (length, True)


# --- the sender's thread ----------------------------------------------------------------------------------------


def steps_of(send, count):
    host = SimpleNamespace(item_sender=ItemSender(send), on_items_trouble=mock.Mock())
    tasks = [CurrentTask(number, "say", 1, run_key=str(number)) for number in range(count)]
    return [(task, StepItems(task, host)) for task in tasks]


def test_steps_share_requests_and_wait_if_too_much_is_unsent(monkeypatch):
    monkeypatch.setattr(item_sender, "UNSENT_BYTES_MAX", 2_000)
    monkeypatch.setattr(item_sender, "_AGAIN_S", 0)
    stored = {str(number): [] for number in range(4)}
    requests = []

    def send(sent):
        requests.append(sum(len(each) for part in sent for each in part.values))
        for part in sent:
            stored[part.key][part.first :] = [int(bytes(each)) for each in part.values]
        if len(requests) % 3 == 0:
            raise ClusterUnreachable("the answer is lost")
        return [StreamPosition(0, 0)] * len(sent)

    def run(task, items):
        for number in range(3_000):
            items.emit(task, b"%d" % number)
        if items.close():
            items.wait(task)

    threads = [threading.Thread(target=run, args=each) for each in steps_of(send, 4)]
    for act in (threading.Thread.start, threading.Thread.join):
        for thread in threads:
            act(thread)
    assert [*stored.values()] == [[*range(3_000)]] * 4
    assert max(requests) <= 4 * 2_004


@pytest.mark.parametrize(("is_on_loop", "bytes_max"), [(False, 50), (True, 500), (True, 50)])
def test_emit_outlasts_an_outage_and_blocks_no_event_loop(monkeypatch, is_on_loop, bytes_max):
    """The outage ends when the step gets more time, which it needs only if it waits; or else at its end."""
    monkeypatch.setattr(item_sender, "UNSENT_BYTES_MAX", 10)
    monkeypatch.setattr(item_sender, "STALL_S", 0)
    monkeypatch.setattr(unsent_items, "MEMORY_BYTES_MAX", bytes_max)
    is_back = threading.Event()
    monkeypatch.setattr(CurrentTask, "extend", lambda *_: is_back.set())
    stored = []

    def send(sent):
        if not is_back.is_set():
            raise ClusterUnreachable("the log is away")
        stored.extend(int(bytes(value)) for part in sent for value in part.values)
        return [StreamPosition(0, 0)] * len(sent)

    ((task, items),) = steps_of(send, 1)

    def step():
        for number in range(100):
            items.emit(task, b"%d" % number)
        return is_back.is_set()

    async def coroutine():
        return step()

    has_waited = asyncio.run(coroutine()) if is_on_loop else step()
    items.close()
    items.wait(task)
    assert (has_waited, stored, items.loss) == (not is_on_loop, [*range(100)], "")


def test_after_an_outage_a_coroutine_waits_for_only_some_of_its_items_at_a_time(monkeypatch):
    monkeypatch.setattr(item_sender, "UNSENT_BYTES_MAX", 10)
    monkeypatch.setattr(item_sender, "REQUEST_BYTES", 2)
    monkeypatch.setattr(item_sender, "STALL_S", 3600)
    monkeypatch.setattr(item_sender, "lasting_thread", mock.Mock())
    monkeypatch.setattr(ItemSender, "wait_a_moment", lambda sender, *_: sender._send_some())
    ((task, items),) = steps_of(lambda sent: [StreamPosition(0, 0)] * len(sent), 1)
    for _ in range(1_000):
        items._host.item_sender.add(items, b"1")

    async def step():
        items.emit(task, b"1")

    asyncio.run(step())
    assert items.stored == 5


def test_a_step_goes_on_without_its_items_if_a_node_refuses_them(caplog):
    error = Refused("no such route", 404)

    def send(_):
        raise error

    ((task, items),) = steps_of(send, 1)
    items.emit(task, b"1")
    items.close()
    items.wait(task)
    assert f"the stream of step say (0) ends after 0 items: {error}" in caplog.text


@pytest.mark.parametrize("faulty", range(5))
@pytest.mark.parametrize("error", [Refused("not yours", 403), ClusterUnreachable("its chunk is damaged")])
def test_a_step_whose_items_fail_costs_no_other_step_its_items(monkeypatch, faulty, error):
    monkeypatch.setattr(item_sender, "lasting_thread", mock.Mock())
    monkeypatch.setattr(item_sender, "_AGAIN_S", 0)
    stored = []

    def send(sent):
        if any(part.key == str(faulty) for part in sent):
            raise error
        stored.extend(int(part.key) for part in sent if part.values)
        return [StreamPosition(0, 0)] * len(sent)

    steps = steps_of(send, 5)
    for task, items in steps:
        items.emit(task, b"1")
    for _ in range(40):
        items._host.item_sender._send_some()
    assert sorted(stored) == [number for number in range(5) if number != faulty]
    assert [task.id for task, items in steps if items.loss] == [faulty] * isinstance(error, Refused)


@pytest.mark.parametrize("end", [None, Refused("not yours", 403)])
def test_the_node_is_told_why_a_step_waits_and_when_that_is_over(monkeypatch, end):
    monkeypatch.setattr(item_sender, "lasting_thread", mock.Mock())
    monkeypatch.setattr(item_sender, "_AGAIN_S", 0)
    errors = [
        OSError("it does not wait yet"),
        OSError("away"),
        OSError("away"),
        end or [StreamPosition(0, 0)],
    ]
    ((task, items),) = steps_of(mock.Mock(side_effect=errors), 1)
    host = items._host
    items.emit(task, b"1")
    for _ in errors:
        host.item_sender._send_some()
        items.close()
    assert [call.args for call in host.on_items_trouble.mock_calls] == [
        (task.id, task.fence, "OSError: away"),
        (task.id, task.fence, ""),
    ]


def test_async_steps_that_wait_for_their_items_hold_up_no_result(monkeypatch):
    monkeypatch.setattr(storing_threads, "_pool", [ThreadPoolExecutor(2)])
    app = App("shop")
    is_back = threading.Event()
    kept = set()

    @app.task(on_doubt="check", keep_result=True)
    async def say(is_silent: bool) -> int:
        if not is_silent:
            emit("said")
        return 1

    @say.check
    def has_said():
        return False

    def send(sent):
        is_back.wait()
        return [StreamPosition(0, 0)] * len(sent)

    async def run(number, body):
        calls = calls_of(say.handler)
        enter(task := CurrentTask(number, "shop.say", 1, run_key=str(number)))
        return await calls.run(task, calls.decode(body))

    async def work():
        steps = [asyncio.create_task(run(number, b'{"is_silent": false}')) for number in (1, 2)]
        try:
            await eventually_async("their results come before their items", lambda: kept == {1, 2})
            assert await asyncio.wait_for(run(3, b'{"is_silent": true}'), 10) == 1
            assert [each.done() for each in steps] == [False, False]
        finally:
            is_back.set()
        assert await asyncio.gather(*steps) == [1, 1]

    with as_a_worker(SimpleNamespace(keep=lambda task, _: kept.add(task.id))) as host:
        host.item_sender = ItemSender(send)
        asyncio.run(work())


class SlowCluster:
    """A step with a time limit of 30 s, and its sender. The clock moves only while the step waits, and the cluster
    then answers every ``answer_s`` seconds."""

    def __init__(self, monkeypatch, answer_s):
        self.answer_s = answer_s
        self.now_s = 0
        self.answered_s = 0
        self.limit_s = 30
        self.stored = 0
        monkeypatch.setattr(item_sender, "UNSENT_BYTES_MAX", 10)
        monkeypatch.setattr(item_sender, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        monkeypatch.setattr(item_sender, "lasting_thread", mock.Mock())
        monkeypatch.setattr(ItemSender, "wait_a_moment", lambda sender, *_: self.pass_a_second(sender))
        monkeypatch.setattr(CurrentTask, "extend", lambda _, duration_s: self.extend(duration_s))
        self.task = CurrentTask(1, "say", 1, ttr_ms=30_000, run_key="1")
        self.items = StepItems(self.task, SimpleNamespace(item_sender=ItemSender(self.send)))

    def send(self, sent):
        self.stored += sum(len(part.values) for part in sent)
        return [StreamPosition(0, 0)] * len(sent)

    def extend(self, duration_s):
        self.limit_s = max(self.limit_s, self.now_s + duration_s)

    def pass_a_second(self, sender):
        self.now_s += 1
        if self.now_s > self.limit_s:
            raise TimeIsUp
        if self.now_s >= self.answered_s + self.answer_s:
            self.answered_s = self.now_s
            sender._send_some()

    def emit(self, count):
        for _ in range(count):
            self.items.emit(self.task, b"1")


def test_a_step_that_emits_without_end_reaches_its_time_limit_on_a_slow_cluster(monkeypatch):
    cluster = SlowCluster(monkeypatch, answer_s=3)
    with pytest.raises(TimeIsUp):
        cluster.emit(20_000)
    assert 600 < cluster.now_s < 640


@pytest.mark.parametrize(("count", "requests"), [(5, 1), (11, 3)], ids=["at its end", "in emit"])
def test_a_step_that_waits_for_its_items_has_time_until_an_outage_is_over(monkeypatch, count, requests):
    """After a wait in ``emit``, the step still asks for a new position, and then tells its end."""
    cluster = SlowCluster(monkeypatch, answer_s=3600)
    cluster.items.position = StreamPosition(0, 0)
    cluster.emit(count)
    if cluster.items.close():
        cluster.items.wait(cluster.task)
    assert (cluster.now_s, cluster.stored) == (3600 * requests, count)
