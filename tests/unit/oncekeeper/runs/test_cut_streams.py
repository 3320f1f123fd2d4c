"""Readers get a notice wherever the items of a step may be incomplete, and nowhere else."""

import itertools
from functools import partial
from unittest import mock

import pytest
from msgspec import Raw

from oncekeeper import App, ClusterUnreachable, Found, GiveUp, Refused, Retry, current_task
from oncekeeper.chaos.testing.crashes import WorkerDied
from oncekeeper.chaos.testing.world import WorldAsNode, at_once
from oncekeeper.node.operations import store_items
from oncekeeper.node.views.runs import streams
from oncekeeper.runs import item_sender
from oncekeeper.runs.chunks import SentItems
from oncekeeper.worker.attempts import hosts
from oncekeeper.workflows import emit

CUT = "the notice"


@pytest.fixture
def app(oncekeeper_cluster):
    return App("shop", absent_after=0)


def told(run):
    """Also makes sure that a reader can go on from each cursor."""
    items = [*run.stream(str, notices=True)]
    for at, item in enumerate(items, 1):
        assert [*run.stream(str, after=item.cursor, notices=True)] == items[at:]
        assert (item.value is None) == item.is_cut
    return [CUT if item.is_cut else item.value for item in items]


def checked(app, function):
    """Returns a step that counts as executed if its worker dies."""
    step = app.task(name="say", on_doubt="check", retry_delay=0.01)(function)
    step.check(lambda *_, **__: Found(None))
    return step


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("window", [1, 64])
def test_a_step_whose_worker_has_died_gets_a_notice_before_what_follows(app, monkeypatch, is_async, window):
    monkeypatch.setattr(streams, "_CHUNKS_MAX", window)
    monkeypatch.setattr(streams, "WINDOW_MAX", window)

    def plain(text: str, dies: bool) -> None:
        for letter in text:
            emit(letter)
        if dies:
            raise WorkerDied

    async def coroutine(text: str, dies: bool) -> None:
        plain(text, dies)

    say = checked(app, coroutine if is_async else plain)

    @app.workflow
    def talk() -> None:
        for text, dies in [("ab", True), ("c", False), ("", True), ("d", True)]:
            say.submit(text, dies).result()
            emit(".")

    run = talk.submit()
    assert told(run) == ["a", "b", CUT, ".", "c", ".", ".", "d", CUT, "."]
    first, _, notice, *_ = run.stream(notices=True)
    assert (notice.step, notice.is_first) == (first.step, False)


def test_a_reader_that_asks_for_no_notices_gets_only_values_and_a_warning(app, caplog):
    def dies() -> None:
        emit("a")
        raise WorkerDied

    say = checked(app, dies)

    @app.workflow
    def talk() -> None:
        say.submit().result()
        emit(".")

    run = talk.submit()
    first, last = run.stream(str)
    assert (first.value, last.value) == ("a", ".")
    assert f"run {run.id}: its stream may lack the last items of step {first.step}" in caplog.messages


def test_each_of_several_steps_that_end_together_gets_one_notice(app):
    def dies(text: str) -> None:
        emit(text)
        raise WorkerDied

    say = checked(app, dies)

    @app.workflow
    def talk() -> None:
        for step in [say.submit(text) for text in "abcde"]:
            step.result()
        emit(".")

    run = talk.submit()
    assert sorted(told(run)) == [".", *"abcde", *[CUT] * 5]
    assert len({item.step for item in run.stream(notices=True) if item.is_cut}) == 5


@pytest.mark.parametrize("refused", ["b", "c", None])
def test_a_step_whose_items_a_node_refuses_gets_a_notice(app, monkeypatch, refused):
    monkeypatch.setattr(item_sender, "REQUEST_BYTES", 1)
    store = hosts[-1].item_sender._send

    def send(sent):
        if Raw(f'"{refused}"') in sent[0].values:
            raise Refused("too large", 413)
        return store(sent)

    hosts[-1].item_sender._send = send

    @app.task(on_doubt="rerun")
    def say() -> None:
        for letter in "abc":
            emit(letter)

    @app.workflow
    def talk() -> None:
        say()

    assert told(talk.submit()) == {"b": ["a", CUT], "c": ["a", "b", CUT], None: ["a", "b", "c"]}[refused]


@pytest.mark.parametrize("ends", [*itertools.product([WorkerDied, Retry], [WorkerDied, GiveUp, None])])
def test_only_the_last_attempt_counts_also_if_requests_come_again_and_late(app, monkeypatch, ends):
    store = hosts[-1].item_sender._send
    requests = []

    def send(sent):
        positions = store(sent)
        requests.append(sent)
        with mock.patch.object(store_items, "_is_last_attempt", return_value=True):  # its ledger lags
            for each in reversed(requests):
                store(each)
        if requests.count(sent) == 1:
            raise ClusterUnreachable("the answer is lost")
        return positions

    hosts[-1].item_sender._send = send

    @app.task(on_doubt="check", retry_delay=0.01)
    def say() -> None:
        emit(str(current_task().attempt))
        if error := ends[current_task().attempt - 1]:
            raise error("it ends so")

    @say.check
    def has_said():
        return current_task().attempt == 2 and ends[1] is WorkerDied

    @app.workflow
    def talk() -> None:
        say()

    assert told(talk.submit()) == ["1", "2", *[CUT] * (ends[1] is WorkerDied)]


def test_a_retry_whose_items_are_cut_does_not_change_what_came_before(app):
    ends = [WorkerDied, GiveUp("no")]

    def speak() -> None:
        emit("a")
        raise ends.pop()

    say = checked(app, speak)

    @app.workflow
    def talk() -> None:
        say()

    run = talk.submit()
    assert told(run) == ["a"]
    run.retry()
    assert told(run) == ["a", "a", CUT]


def test_a_run_that_ends_before_its_steps_ends_with_their_notices(app, oncekeeper_cluster):
    @app.task(on_doubt="rerun", retry_delay="1h")
    def say() -> None:
        task = current_task()
        node = WorldAsNode(oncekeeper_cluster._world)
        (position,) = at_once(
            store_items.store_items(node, [SentItems(task.run_key, task.queue, task.fence)], 1)
        )
        sent = SentItems(task.run_key, task.queue, task.fence, position, 0, [Raw(b'"a"')])
        at_once(store_items.store_items(node, [sent], 1))
        raise Retry("it stays open, and has not said that these are all")

    @app.workflow
    def talk() -> None:
        for step in [say.submit(), say.submit()]:
            step.result()

    run = talk.submit()
    oncekeeper_cluster.advance("1s")
    run.cancel(force=True)
    assert told(run) == ["a", "a", CUT, CUT]


def test_a_reader_gets_the_items_that_a_step_stores_while_it_looks_for_notices(
    app, oncekeeper_cluster, monkeypatch
):
    node = WorldAsNode(oncekeeper_cluster._world)
    late = []

    @app.task(on_doubt="rerun", retry_delay="1h")
    def say() -> None:
        task = current_task()
        sent = partial(SentItems, task.run_key, task.queue, task.fence)
        (position,) = at_once(store_items.store_items(node, [sent()], 1))
        (position,) = at_once(store_items.store_items(node, [sent(position, 0, [Raw(b'"a"')])], 1))
        late.append(sent(position, 1, [Raw(b'"b"')], is_last=True))
        raise Retry("it stays open")

    @app.workflow
    def talk() -> None:
        say()

    run = talk.submit()
    oncekeeper_cluster.advance("1s")
    run.cancel(force=True)
    history_of = streams.history_of

    async def after_late_items(*given):
        if late:
            await store_items.store_items(node, [late.pop()], 1)
        return await history_of(*given)

    monkeypatch.setattr(store_items, "_is_last_attempt", lambda *_: True)
    monkeypatch.setattr(streams, "history_of", after_late_items)
    assert [item.value for item in run.stream(notices=True)] == ["a", "b"]
