"""A restored run starts steps again that it had started after the backup. None of them takes effect twice."""

import asyncio
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
import sqlalchemy as sa

from oncekeeper import App, checks, current_task
from oncekeeper.chaos.testing import memory_node
from oncekeeper.chaos.testing.memory_cluster import InMemoryCluster
from oncekeeper.chaos.testing.world import WorldAsNode, at_once
from oncekeeper.dedup.ids import parse_id
from oncekeeper.node.cluster.restored import RestoreNote
from oncekeeper.node.operations.ask_check import ask_check
from oncekeeper.node.operations.trust_runs import trust_runs
from oncekeeper.node.recovery.recovery import Recovery
from oncekeeper.node.recovery.task_recovery import WAS_PARKED
from oncekeeper.node.views.runs.troubled_runs import troubled_runs
from oncekeeper.raft.ledger.commands import DoubtRuns
from oncekeeper.worker.handlers import task_fields
from oncekeeper.worker.messages import Mode
from oncekeeper.workflows import receive
from tests.support.workflow_shop import Shop


@pytest.fixture
def cluster():
    with InMemoryCluster(nodes=1, partitions=2, start=datetime(2026, 1, 1, 0, 30, tzinfo=UTC)) as cluster:
        yield cluster


@pytest.fixture
def back_up(cluster, tmp_path):
    """Returns a function that takes a backup, and returns the function that restores it a minute later."""
    world = cluster._world

    async def run(work):
        return work(world.log)

    async def propose(commands):
        return SimpleNamespace(answers=world.propose(commands))

    def restore(ledger, log):
        cluster.kill("n1")
        cluster._members["n1"].marks.clear()
        world.now_ms += 60_000
        world.ledger.restore(ledger)
        world.log._database.deserialize(log)
        RestoreNote(tmp_path).write(world.wall_ms)
        recovery = Recovery(
            RestoreNote(tmp_path),
            SimpleNamespace(node_id="recovery", http="", peers={}, coordinate_only=False),
            world.ledger,
            SimpleNamespace(run=run),
            SimpleNamespace(propose=propose),
            1,
            cluster._schedules._driver.fire_for_recovery,
        )
        asyncio.run(recovery.run(world.wall_ms))
        cluster.start("n1")
        cluster.advance(2)

    def take():
        copies = world.ledger.snapshot(), world.log._database.serialize()
        return lambda: restore(*copies)

    return take


def with_step(shop, on_doubt):
    @shop.app.task(on_doubt=on_doubt)
    def unchecked(text: str) -> None:
        shop.done.append(text)

    return unchecked


def held(cluster):
    cluster.advance(30)
    (step,) = cluster.in_doubt()
    return step


def trust(cluster):
    return at_once(trust_runs(WorldAsNode(cluster._world), "ann"))


def restored_after_its_steps(cluster, back_up, shop, steps):
    run = shop.workflow(lambda: [receive("go"), steps()]).submit()
    cluster.advance(5)
    restore = back_up()
    run.send("go")
    run.result()
    restore()
    run.send("go")
    return run


@pytest.mark.parametrize("on_doubt", ["hold", "skip"])
def test_steps_without_a_check_wait_for_a_person(cluster, back_up, on_doubt):
    shop = Shop()
    step = with_step(shop, on_doubt)
    run = restored_after_its_steps(cluster, back_up, shop, lambda: [step("charge"), step("ship")])
    shop.done.remove("ship")  # as if the cluster had been lost before it
    first = held(cluster)
    assert shop.done == ["charge"]
    assert "oncekeeper workflow trust" in cluster.in_doubt()[first]
    cluster.resolve(first, executed=True)
    cluster.resolve(held(cluster), executed=False)
    run.result()
    assert shop.done == ["charge", "ship"]


def test_a_step_with_a_check_needs_no_person(cluster, back_up):
    shop = Shop()
    run = restored_after_its_steps(cluster, back_up, shop, lambda: [shop.do("charge"), shop.do("ship")])
    shop.done.remove("ship")
    assert (run.result(), shop.done) == ([None, ["CHARGE", "SHIP"]], ["charge", "ship"])


@pytest.mark.parametrize("how", ["task of its own", "child", "run of its own"])
def test_what_a_restored_run_starts_is_in_doubt_too(cluster, back_up, how):
    shop = Shop()
    step = with_step(shop, "hold")

    @shop.app.workflow
    def other(text: str) -> None:
        step(text)

    def start():
        if how == "child":
            other.submit("charge").result()
        else:
            (step if how == "task of its own" else other).options(submit_now=True).submit("charge")

    run = shop.workflow(lambda: [receive("go"), start()]).submit()
    cluster.advance(5)
    restore = back_up()
    run.send("go")
    cluster.advance(5)
    restore()
    run.send("go")
    held(cluster)
    assert shop.done == ["charge"]


def test_a_run_that_a_schedule_catches_up_on_is_in_doubt(cluster, back_up):
    shop = Shop()
    step = with_step(shop, "hold")

    @shop.app.workflow(schedule="0 * * * *")
    def hourly() -> None:
        step("bill")

    cluster.use(shop.app)
    restore = back_up()
    cluster.advance("31m")
    cluster._world.now_ms += -cluster.wall_ms % 1_000  # so the run's second is not before the restore
    restore()
    held(cluster)
    assert shop.done == ["bill"]


@pytest.fixture
def books(tmp_path):
    """An application whose step ``book`` has checks.sql, and a function that returns what it has written."""
    engine = sa.create_engine(f"sqlite:///{tmp_path}/books.db")
    app = App("books")

    def sql(statement, **values):
        with engine.begin() as connection:
            result = connection.execute(sa.text(statement), values)
            return list(result.scalars()) if result.returns_rows else None

    @app.task(on_doubt=checks.sql(engine), queue="books")
    def book(text: str) -> None:
        sql("INSERT INTO books VALUES (:text)", text=text)

    sql("CREATE TABLE books (text)")
    yield SimpleNamespace(app=app, book=book, written=lambda: sql("SELECT text FROM books"))
    engine.dispose()


def test_a_step_with_marks_waits_for_a_person_because_it_may_have_had_another_id(cluster, back_up, books):
    @books.app.workflow(schedule="0 * * * *")
    def hourly() -> None:
        books.book("bill")

    cluster.use(books.app)
    restore = back_up()
    cluster.advance("31m")
    restore()
    cluster.advance(30)
    assert books.written() == ["bill"]
    step = held(cluster)
    assert "oncekeeper workflow trust" in cluster.in_doubt()[step]
    task_id = parse_id(step)
    fences = {task_id: cluster._world.ledger.describe(task_id).fence}
    said = asyncio.run(ask_check(WorldAsNode(cluster._world), fences, "ann"))
    assert "may have had another id" in said[task_id]


@pytest.mark.parametrize("field", ["task_id", "text"])
def test_a_ready_made_check_needs_a_person_only_if_it_looks_for_the_id(cluster, back_up, tmp_path, field):
    app = App("files")
    done = []

    @app.task(on_doubt=checks.file(f"{tmp_path}/{{{field}}}"))
    def write(text: str) -> None:
        done.append(text)
        (tmp_path / (text if field == "text" else current_task().id_text)).touch()

    @app.workflow(schedule="0 * * * *")
    def hourly() -> None:
        write("bill")

    cluster.use(app)
    restore = back_up()
    cluster.advance("31m")
    restore()
    cluster.advance(30)
    assert (done, len(cluster.in_doubt())) == (["bill"], field == "task_id")


def test_a_step_is_not_left_out_for_the_mark_of_one_that_had_its_id(cluster, back_up, books):
    @books.app.workflow
    def flow() -> None:
        books.book(receive("go"))
        books.book("last")

    run = flow.submit()
    cluster.advance(5)
    restore = back_up()
    run.send("go", "charge")
    run.result()
    restore()
    run.send("go", "refund")
    held(cluster)
    assert books.written() == ["charge", "last"]


def test_a_step_with_marks_that_was_made_between_two_restores_waits_for_a_person(cluster, back_up, books):
    @books.app.workflow(schedule="0 * * * *")
    def hourly() -> None:
        books.book("bill")

    cluster.use(books.app)
    cluster.pause("books")
    restore = back_up()
    cluster.resume("books")
    cluster.advance("31m")
    restore()
    cluster.advance(30)
    back_up()()
    cluster.resume("books")
    cluster.advance(30)
    assert (books.written(), len(cluster.in_doubt())) == (["bill"], 1)


def test_a_check_by_id_is_not_asked_again_about_a_step_that_a_second_recovery_holds(cluster, back_up, books):
    @books.app.workflow(schedule="0 * * * *")
    def hourly() -> None:
        books.book("bill")

    cluster.use(books.app)
    cluster.pause("books")
    restore = back_up()
    cluster.resume("books")
    cluster.advance("31m")
    restore()
    ledger = cluster._world.ledger
    older = ledger.snapshot()
    cluster.resume("books")
    task_id = parse_id(held(cluster))
    ledger.restore(older)
    back_up()()
    standing = ledger.describe(task_id)
    assert standing.held_reason == WAS_PARKED
    said = asyncio.run(ask_check(WorldAsNode(cluster._world), {task_id: standing.fence}, "ann"))
    assert "may have had another id" in said[task_id]


def test_an_old_task_does_not_age_the_others_that_a_recovery_claims_with_it(cluster, back_up, monkeypatch):
    app = App("mail")
    told = []

    def make_task(work, at):
        told.append(work.claimed_ms)
        return task_fields(work, at)

    @app.task(on_doubt="check", queue="mail")
    def send() -> None:
        pass

    send.check(lambda: True)
    cluster.use(app)
    cluster.pause("mail")
    submits_ms = []
    for _ in range(3):
        submits_ms.append(cluster._world.wall_ms)
        send.submit()
        cluster.advance(60)
    monkeypatch.setattr(memory_node, "task_fields", make_task)
    back_up()()
    cluster.resume("mail")
    cluster.advance(30)
    assert sorted(told) == submits_ms


def test_the_check_of_a_firing_that_is_caught_up_on_is_told_how_old_its_attempt_may_be(
    cluster, back_up, monkeypatch
):
    shop = Shop()
    told = []

    def make_task(work, at):
        told.append((work.mode, work.covers_older, work.claimed_ms == work.scheduled_ms))
        return task_fields(work, at)

    @shop.app.task(schedule="0 * * * *", on_doubt="check")
    def hourly() -> None:
        pass

    hourly.check(lambda: True)
    cluster.use(shop.app)
    restore = back_up()
    cluster.advance("31m")
    monkeypatch.setattr(memory_node, "task_fields", make_task)
    restore()
    cluster.advance(30)
    assert told == [(Mode.CHECK, True, True)]


def test_a_run_that_is_submitted_after_the_restore_is_not_in_doubt(cluster, back_up):
    shop = Shop()
    step = with_step(shop, "hold")
    flow = shop.workflow(lambda: step("charge"))
    back_up()()
    flow.submit().result()
    assert shop.done == ["charge"]


def test_of_steps_that_are_claimed_together_only_those_of_older_runs_are_in_doubt(cluster, back_up):
    shop = Shop()

    @shop.app.task(queue="slow")
    def charge(text: str) -> None:
        shop.done.append(text)

    @shop.app.workflow
    def flow(text: str) -> None:
        receive("go")
        charge(text)

    older = flow.submit("older")
    cluster.advance(5)
    back_up()()
    cluster.pause("slow")
    for run in (flow.submit("first"), older, flow.submit("last")):
        run.send("go")
        cluster.run()
    cluster.resume("slow")
    held(cluster)
    assert sorted(shop.done) == ["first", "last"]


def test_once_a_person_trusts_the_runs_their_further_steps_start_until_the_next_restore(cluster, back_up):
    shop = Shop()
    step = with_step(shop, "skip")
    run = shop.workflow(lambda: [receive("go"), step("a"), step("b"), receive("go"), step("c")]).submit()
    cluster.advance(5)
    back_up()()
    run.send("go")
    first = held(cluster)
    assert [trust(cluster), trust(cluster)] == [True, False]
    assert (held(cluster), shop.done) == (first, [])
    cluster.resolve(first, executed=False)
    cluster.advance(5)
    assert shop.done == ["a", "b"]
    back_up()()
    run.send("go")
    held(cluster)
    assert shop.done == ["a", "b"]


def test_a_step_that_is_claimed_just_before_the_trust_is_not_skipped(cluster, monkeypatch):
    shop = Shop()
    step = with_step(shop, "skip")
    world = cluster._world
    world.propose((DoubtRuns(world.wall_ms + 1),))
    propose = world.propose

    def trust_after_a_doubt(commands):
        answers = propose(commands)
        if world.ledger.counts().suspect:
            monkeypatch.setattr(world, "propose", propose)
            trust(cluster)
        return answers

    monkeypatch.setattr(world, "propose", trust_after_a_doubt)
    shop.workflow(lambda: step("charge")).submit()
    held(cluster)
    assert not trust(cluster)


def test_attention_names_the_trust_only_while_a_restored_run_is_open_and_lacks_it(cluster, back_up):
    def names_trust():
        needs = at_once(troubled_runs(WorldAsNode(cluster._world), cluster._world.wall_ms)).needs
        return ["oncekeeper workflow trust" in each.detail for each in needs]

    flow = Shop().workflow(lambda: receive("go"))
    first = flow.submit()
    cluster.advance(5)
    back_up()()
    flow.submit()
    assert names_trust() == [True]
    first.send("go")
    first.result()
    assert names_trust() == []
    back_up()()
    assert names_trust() == [True]
    trust(cluster)
    assert names_trust() == []


def test_a_restored_step_that_is_resolved_without_its_result_says_so(cluster, back_up):
    shop = Shop()

    @shop.app.task
    def pay() -> str:
        return "paid"

    run = restored_after_its_steps(cluster, back_up, shop, pay)
    cluster._world.attempts.clear()  # as if the nodes' histories were lost, too
    cluster.resolve(held(cluster), executed=True)
    cluster.advance(30)
    assert "is not known (it was resolved without one, " in run.info()["error"]
