"""A workflow catches the errors of its steps by their classes, if they are StepErrors."""

import asyncio
from dataclasses import dataclass

import pytest

from oncekeeper import App, GiveUp, StepFailed, TaskFailed, workflows
from oncekeeper.runs import step_errors
from oncekeeper.worker.results import KeptResults
from tests.support.step_reports import disturb_reports


class CardDeclined(workflows.StepError):
    pass


@dataclass
class CardExpired(CardDeclined):
    year: int
    state: str = "expired"


class BankIsAway(workflows.StepError, OSError):
    pass


class Plain(GiveUp):
    pass


@pytest.fixture
def app(oncekeeper_cluster):
    return App("shop")


@pytest.fixture
def errors():
    return []


@pytest.fixture
def charge(app, errors):
    @app.task(on_doubt="rerun", retries=0)
    def charge() -> str:
        if errors:
            raise errors.pop()
        return "paid"

    return charge


@pytest.mark.parametrize("way", ["step", "child", "child that undoes", "group"])
def test_a_subclass_is_caught_with_its_data_also_in_a_replay(app, charge, errors, way):
    @app.task(on_doubt="rerun")
    def book() -> None: ...

    @book.undo(on_doubt="rerun")
    def unbook() -> None: ...

    @app.workflow
    def child(undoes: bool) -> str:
        if undoes:
            book()
        return charge()

    @app.workflow
    async def pay() -> list:
        try:
            handle = child.submit(way != "child") if "child" in way else charge.submit()
            if way == "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(handle.result_async())
            await handle.result_async()
        except* CardDeclined as group:
            (error,) = group.exceptions
            seen = [error.year, error.state, isinstance(error, CardExpired), error.was(CardExpired)]
        await asyncio.sleep(1)
        return seen

    errors.append(CardExpired(2020))
    assert pay.submit().result() == [2020, "expired", True, True]


@pytest.mark.parametrize(
    ("error", "caught"),
    [
        (Plain("no"), "StepFailed"),
        (ValueError("no"), "StepFailed"),
        (workflows.StepError("no"), "StepError"),
        (BankIsAway("no"), "BankIsAway"),
    ],
)
def test_other_errors_are_only_a_step_failed(app, charge, errors, error, caught):
    @app.workflow
    def pay() -> str:
        try:
            return charge()
        except Plain, ValueError:
            return "caught by its class"
        except StepFailed as failure:
            return type(failure).__name__

    errors.append(error)
    assert pay.submit().result() == caught


def test_data_that_cannot_travel_is_left_out_and_a_lost_class_gives_way_to_its_base(
    app, charge, errors, monkeypatch
):
    @app.workflow
    def pay() -> list:
        step = charge.submit()
        workflows.receive("go")
        try:
            return step.result()
        except CardDeclined as error:
            return [type(error).__name__, sorted({"year", "socket", "page", "_key"} & {*vars(error)})]

    errors.append(error := CardExpired(2020))
    vars(error).update(socket=object(), page="x" * 5_000, _key="secret")
    run = pay.submit()
    assert [*run.stream()] == []
    monkeypatch.delitem(step_errors._known, f"{__name__}.CardExpired")
    run.send("go")
    assert run.result() == ["CardDeclined", ["year"]]


def test_a_retry_repeats_the_step_whose_error_was_not_caught(app, charge, errors):
    @app.workflow
    def pay() -> str:
        return charge()

    errors.append(CardDeclined("no funds"))
    run = pay.submit()
    with pytest.raises(TaskFailed, match=r"step shop.charge has failed: CardDeclined: no funds"):
        run.result()
    run.retry()
    assert run.result() == "paid"


def die_at_each_end(cluster):
    """Kills the node of each attempt before it has settled that, and starts it again with its work journal."""
    disturb_reports(cluster, lambda: "the node dies before")
    for _ in range(3):
        cluster.advance(10)
        for node in [name for name, is_alive in cluster.nodes.items() if not is_alive]:
            cluster.start(node)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("error", "seen"),
    [
        (CardExpired(2020), ["CardExpired", True, 2020]),
        (Plain("no"), ["StepFailed", True, None]),
        (KeyError("no"), ["StepFailed", True, None]),
    ],
)
def test_an_error_outlasts_the_node_of_its_step(app, error, seen, is_async, oncekeeper_cluster):
    def plain() -> None:
        raise error

    async def coroutine() -> None:
        raise error

    step = app.task(retries=0)(coroutine if is_async else plain)

    @app.workflow
    def pay() -> list:
        try:
            return step.submit().result()
        except StepFailed as failure:
            return [type(failure).__name__, failure.was(type(error)), getattr(failure, "year", None)]

    run = pay.submit()
    die_at_each_end(oncekeeper_cluster)
    assert run.result() == seen


def test_an_error_from_before_a_retry_does_not_count(app, errors, oncekeeper_cluster, monkeypatch):
    @app.task
    def charge() -> str:
        raise errors.pop()

    @app.workflow
    def pay() -> str:
        return charge()

    errors += [Plain("second"), CardDeclined("first")]
    run = pay.submit()
    oncekeeper_cluster.run_until_idle()
    monkeypatch.setattr(KeptResults, "keep_error", lambda *_: None)  # as a worker of release 0.3.0
    run.retry()
    die_at_each_end(oncekeeper_cluster)
    assert (run.status(), errors) == ("failed", [])
    assert run.info()["error"].endswith("the error was lost with the node")
