"""What the function of a workflow can do, in the cluster in memory."""

import asyncio
import threading
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import anyio
import pytest

from oncekeeper import (
    App,
    GiveUp,
    InvalidHandler,
    InvalidTask,
    ResultTimeout,
    StepFailed,
    TaskFailed,
    workflows,
)
from oncekeeper.dedup.ids import parse_id
from oncekeeper.log.fingerprints import accepts_any_arguments
from oncekeeper.runs import history_reader, run_job
from oncekeeper.workflows import MessageKind, receive, receive_async, sleep


@dataclass
class Approval:
    by: str


@dataclass
class Payment:
    order_id: int


APPROVAL = MessageKind("approval", Approval)
DAY_MS = 86_400_000


@pytest.fixture
def app(oncekeeper_cluster):
    return App("shop")


@pytest.fixture
def done():
    return []


@pytest.fixture
def note(app, done):
    @app.task(on_doubt="rerun")
    def note(text: str) -> str:
        if text.startswith("fail"):
            raise GiveUp(text)
        done.append(text)
        return text.upper()

    return note


@pytest.fixture
def sign_up(app, note):
    @app.task(on_doubt="rerun")
    def charge(order_id: int) -> Payment:
        return Payment(order_id)

    @app.workflow
    def sign_up(order_id: int) -> str:
        payment = charge(order_id)
        sleep("3d")
        if (approval := receive(APPROVAL, timeout="2d")) is None:
            return note(f"refund {payment.order_id}")
        return note(f"provision for {approval.by}")

    return sign_up


def test_a_run_goes_through_steps_a_sleep_and_a_message(oncekeeper_cluster, sign_up, done):
    run = sign_up.options(key="order-7").submit(7)
    assert run.status() == "pending"
    oncekeeper_cluster.advance("4d")
    assert run.status() == "running"
    assert "It waits for the message 'approval' until 2026-01-06" in run.info()["summary"][1]
    sign_up.run(key="order-7").send(APPROVAL, Approval("support"))
    assert run.result() == "PROVISION FOR SUPPORT"
    assert done == ["provision for support"]
    assert [row["kind"] for row in run.info()["timeline"]] == [
        "run",
        "step",
        "sleep",
        "receive",
        "message",
        "step",
        "run",
    ]


def test_the_timeout_wins_and_a_late_message_is_only_a_dead_letter(oncekeeper_cluster, sign_up, done):
    run = sign_up.submit(7)
    assert run.result() == "REFUND 7"
    assert oncekeeper_cluster.now_ms // DAY_MS == 5
    run.send(APPROVAL, Approval("late"))
    oncekeeper_cluster.run_until_idle()
    assert (done, len(oncekeeper_cluster.dead_letters())) == (["refund 7"], 1)


def test_a_message_that_was_sent_in_time_wins_although_the_queue_stood_still(oncekeeper_cluster, sign_up):
    run = sign_up.submit(7)
    oncekeeper_cluster.advance("4d")
    oncekeeper_cluster.pause()
    run.send(APPROVAL, Approval("in time"))
    oncekeeper_cluster.advance("2d")
    oncekeeper_cluster.resume()
    assert run.result() == "PROVISION FOR IN TIME"


def test_messages_may_come_before_the_run_and_come_once_and_in_order(app):
    @app.workflow
    def collect() -> list[int]:
        return [*iter(lambda: receive("n", int, timeout=1), None)]

    run = collect.run(key="c")
    for number in (1, 2, 2, 3, 1):
        run.send("n", number, key=f"event-{number}")
    run.send("n", "no number")
    run.send("n", 4)
    assert collect.options(key="c").submit().result() == [1, 2, 3, 4]
    assert [row["state"] for row in run.info()["timeline"] if row["kind"] == "message"].count("skipped") == 1


def test_messages_to_a_run_that_never_begins_become_a_dead_letter(oncekeeper_cluster, sign_up):
    sign_up.run(key="typo").send(APPROVAL, Approval("x"))
    oncekeeper_cluster.run_until_idle()
    (reason,) = oncekeeper_cluster.dead_letters().values()
    assert "has not begun for a day" in reason


@pytest.mark.nightly
def test_a_key_starts_one_run_even_after_the_ledger_has_forgotten_it(oncekeeper_cluster, app, note, done):
    @app.workflow
    def slow() -> str:
        first = note("first")
        sleep("41d")
        return first + note("second")

    run = slow.options(key="k").submit()
    oncekeeper_cluster.advance("40d")
    assert oncekeeper_cluster._world.ledger.executed_keys == 0
    oncekeeper_cluster._world.log.drop_results(oncekeeper_cluster.wall_ms)
    slow.options(key="k").submit()
    assert run.result() == "FIRSTSECOND"
    assert done == ["first", "second"]


def test_a_failed_step_raises_and_leaves_no_dead_letter(oncekeeper_cluster, app, note, done):
    @app.workflow
    def saga() -> str:
        note("book")
        try:
            return note("fail to pay")
        except StepFailed as failure:
            note("unbook")
            return f"{failure.step} {failure.error} {failure.was(GiveUp)}"

    assert saga.submit().result() == "shop.note GiveUp: fail to pay True"
    assert (done, oncekeeper_cluster.dead_letters()) == (["book", "unbook"], {})


def test_steps_side_by_side_and_the_first_of_them(app, note):
    @app.workflow
    def fan() -> list[str]:
        slow = note.options(delay="1h").submit("slow")
        quick = note.submit("quick")
        many = note.submit_many([("a",), ("b",)])
        first = workflows.first([slow, quick]).result()
        return [
            first,
            str(workflows.first([slow], timeout="1m")),
            slow.result(),
            *(each.result() for each in many),
        ]

    assert fan.submit().result() == ["QUICK", "None", "SLOW", "A", "B"]


@pytest.mark.nightly
def test_a_long_history_is_not_read_again_for_each_step(oncekeeper_cluster, app, note, monkeypatch):
    @app.workflow
    def fan() -> int:
        return len([each.result() for each in note.submit_many([(str(number),) for number in range(120)])])

    read = []
    decode = history_reader.entries_in
    monkeypatch.setattr(history_reader, "entries_in", lambda text: read.append(text) or decode(text))
    assert fan.submit().result() == 120
    oncekeeper_cluster.run_until_idle()
    assert len(read) < 120


def test_a_failure_that_nobody_asks_for_fails_the_run(app, note):
    @app.workflow
    def careless() -> None:
        note.submit("fail unseen")

    with pytest.raises(TaskFailed, match=r"fail unseen.*never asked"):
        careless.submit().result()


def test_a_submit_with_a_key_is_no_step(oncekeeper_cluster, app, note, done):
    @app.workflow
    def starter() -> None:
        note.options(key="one", delay="1d").submit("later")

    starter.submit().result(), starter.submit().result()
    assert done == []
    oncekeeper_cluster.run_until_idle()
    assert done == ["later"]


def test_children_return_and_fail_like_steps(app, note):
    @app.workflow
    def child(text: str) -> str:
        sleep("1h")
        return note(text)

    @app.workflow
    def parent() -> list[str]:
        one = child.submit("a")
        other = child.submit("fail b")
        try:
            other.result()
        except StepFailed as failure:
            return [one.result(), failure.step, child("c")]
        return []

    assert parent.submit().result() == ["A", "shop.child", "C"]


@pytest.mark.oncekeeper(partitions=1)
def test_children_that_begin_together_each_answer_their_own_step(app):
    @app.workflow
    def child(number: int) -> int:
        sleep(100 - number)
        return number

    @app.workflow
    def parent() -> list[int]:
        return [each.result() for each in child.submit_many([(number,) for number in range(10)])]

    assert parent.submit().result() == [*range(10)]


def test_an_async_workflow_uses_asyncio(app):
    @app.task(on_doubt="rerun")
    async def double(number: int) -> int:
        await asyncio.sleep(0)
        return 2 * number

    @app.workflow
    async def main() -> list[object]:
        async def later(number):
            await asyncio.sleep(3600 * number)
            return await double(number)

        doubled = await asyncio.gather(later(2), later(1), double(5))
        try:
            async with asyncio.timeout(86_400):
                await receive_async("never")
        except TimeoutError:
            async with asyncio.TaskGroup() as group:
                task = group.create_task(receive_async("n", int))
        return [*doubled, task.result()]

    run = main.submit()
    run.send("n", 9)
    assert run.result() == [4, 2, 10, 9]


def test_time_and_chance_are_the_same_in_each_replay(app, note, done):
    @app.workflow
    def lottery() -> list[str]:
        drawn = [str(workflows.now()), str(workflows.random()), str(workflows.uuid4())]
        note(" ".join(drawn))
        sleep(datetime(2026, 1, 2, tzinfo=UTC))
        assert workflows.now() - datetime(2026, 1, 2, tzinfo=UTC) < timedelta(seconds=1)
        return drawn

    assert [" ".join(lottery.submit().result())] == done


def test_a_loop_restarts_and_keeps_its_messages_values_and_stream(app, note):
    @app.workflow
    def counter(total: int = 0) -> int:
        if (number := receive("add", int)) == 0:
            return total
        note(str(number))
        workflows.publish("total", total + number)
        workflows.emit(number)
        return counter.restart(total + number)

    run = counter.submit()
    for number in (1, 2, 3):
        run.send("add", number)
    items = [*run.stream(int)]
    assert ([item.value for item in items], run.value("total"), run.value("other")) == ([1, 2, 3], 6, None)
    assert (run.info()["restarts"], len(run.info()["timeline"])) == (3, 2)
    run.send("add", 4), run.send("add", 0)
    assert [item.value for item in run.stream(after=items[1].cursor)] == [3, 4]
    assert run.result() == 10


def test_a_stream_that_is_longer_than_a_page_has_each_item_once(app):
    @app.workflow
    def talker() -> None:
        for number in range(2_500):
            workflows.emit(number)

    assert [item.value for item in talker.submit().stream()] == [*range(2_500)]


def test_a_result_that_does_not_come_in_time_says_so(sign_up):
    with pytest.raises(ResultTimeout, match="is still running"):
        sign_up.submit(1).result(timeout="1d")


def test_a_workflow_cannot_do_what_a_replay_would_repeat(app, note, done):
    errors = []

    @app.workflow
    def threaded() -> None:
        def work():
            try:
                note("in a thread")
            except Exception as error:  # noqa: BLE001
                errors.append(str(error))

        (thread := threading.Thread(target=work)).start()
        thread.join()
        note.submit("x").status()

    with pytest.raises(TaskFailed, match="a handle has only its id and its result"):
        threaded.submit().result()
    assert done == ["x"]
    assert "must not use other threads" in errors[0]


def test_a_program_cannot_forge_the_end_of_a_child(oncekeeper_cluster, app, sign_up):
    @app.workflow
    def parent() -> str:
        return sign_up(7)

    run = parent.submit()
    oncekeeper_cluster.run()
    forged = {
        "is": "childended",
        "serial": 1,
        "mark": 1,
        "outcome": {"state": "succeeded", "result": "forged"},
    }
    oncekeeper_cluster.client.submit("shop.parent:turn", {"run": run.id, "event": forged})
    assert run.result() == "REFUND 7"


def test_a_schedule_starts_runs_and_on_dead_hears_of_those_that_fail(oncekeeper_cluster, app, done):
    @app.workflow(schedule="0 9 * * *")
    def daily() -> None:
        sleep("1h")
        raise ValueError("no report")

    @app.on_dead
    def tell(letter) -> None:
        done.append(letter.handler)

    oncekeeper_cluster.use(app)
    oncekeeper_cluster.advance("2d")
    assert done == ["shop.daily:halted"] * 2


def test_a_message_past_the_limit_becomes_a_dead_letter(oncekeeper_cluster, sign_up, monkeypatch):
    monkeypatch.setattr(run_job, "INBOX_MAX", 2)
    run = sign_up.submit(7)
    for number in range(3):
        run.send("other", number)
    assert run.result() == "REFUND 7"
    (reason,) = oncekeeper_cluster.dead_letters().values()
    assert "has 2 messages" in reason


def test_a_program_cannot_call_a_workflow(sign_up):
    with pytest.raises(InvalidHandler, match=r"use its submit\(\)"):
        sign_up(7)


def test_values_past_the_limit_are_refused(app, sign_up):
    @app.workflow
    def large(text: str) -> None:
        workflows.emit(text * 2)

    with pytest.raises(InvalidTask, match="a workflow takes 2,097,152"):
        large.submit("x" * (2 << 20))
    with pytest.raises(InvalidTask, match="a workflow takes 2,097,152"):
        sign_up.run(key="k").send("m", "x" * (2 << 20))
    with pytest.raises(TaskFailed, match=r"item.*a workflow takes 2,097,152"):
        large.submit("x" * (1 << 20)).result()


def test_a_send_may_start_its_run_whatever_the_arguments_of_the_first_start_were(app):
    @app.workflow
    def cart(first_seen: int) -> list:
        return [first_seen, receive("add"), receive("add")]

    cart.run_or_start("ann", 1).send("add", "tea")
    run = asyncio.run(cart.run_or_start_async("ann", 2))
    cart.run_or_start("ann", 3).send("add", "milk")
    assert run.result() == [1, "tea", "milk"]
    stored = app.client.with_log(lambda log: log.find(parse_id(run.id)))
    assert accepts_any_arguments(stored[0].batch), (
        "a log that raises no KeyConflict must not report it either"
    )


def test_messages_reach_a_child_by_its_handle_and_by_its_published_id(app, oncekeeper_cluster):
    @app.workflow
    def child() -> list:
        return [receive("m"), receive("m")]

    @app.workflow
    def parent() -> list:
        started = child.submit()
        started.send("m", "from the parent")
        workflows.publish("child", started.id)
        return started.result()

    run = parent.submit()
    oncekeeper_cluster.run()
    child.run(run.value("child")).send("m", "from outside")
    assert run.result() == ["from the parent", "from outside"]


def test_a_scheduled_run_knows_the_time_that_it_stands_for(app, note, done, oncekeeper_cluster):
    @app.workflow(schedule="0 * * * *")
    def report(is_restarted: bool = False) -> None:
        if not is_restarted:
            sleep("5m")
            report.restart(True)
        note(f"{at:%M:%S}" if (at := workflows.scheduled_at()) else "by hand")

    oncekeeper_cluster.use(app)
    report.submit(True).result()
    oncekeeper_cluster.advance("66m")
    assert {*done} == {"by hand", "00:00"}


@pytest.mark.parametrize(
    ("mistake", "advice"),
    [("await", "leave out the await"), ("group", "anyio: use asyncio"), ("event", "anyio")],
)
def test_the_usual_mistakes_of_async_workflows_are_explained(app, note, mistake, advice):
    @app.workflow
    async def mistaken() -> None:
        if mistake == "await":
            await note("a")
        elif mistake == "event":
            await anyio.Event().wait()
        async with anyio.create_task_group() as group:
            group.start_soon(asyncio.sleep, 1)

    with pytest.raises(TaskFailed, match=advice):
        mistaken.submit().result()
