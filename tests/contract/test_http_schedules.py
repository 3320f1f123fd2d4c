"""Schedules over HTTP, against a real ledger."""

from __future__ import annotations

from typing import Any

import pytest

from oncekeeper.dedup.firing_ids import firing_id
from oncekeeper.dedup.ids import id_text, ids_of
from oncekeeper.message.envelope import time_text
from oncekeeper.node.views.cluster.metrics import gather
from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.commands import (
    Advance,
    Fire,
    Join,
    Launched,
    PutSchedule,
    RaiseVersion,
    Result,
    Timetable,
)
from tests.support.http_node import NOW_MS, Caller, FakeNode

EVERY_MINUTE = {"schedule": "* * * * *", "handler": "shop.charge", "body": {"order": 5}}


async def test_a_schedule_is_put_shown_paused_and_deleted(node: FakeNode, call: Caller) -> None:
    wanted = {**EVERY_MINUTE, "tz": "Europe/Berlin", "catch_up": "all", "by": "ann", "ttr_ms": 5000}
    put = await call.ask("PUT", "/v1/schedules/tick", json=wanted)
    assert put.status == 200
    shown = (await call.get("/v1/schedules/tick")).body
    assert shown == put.body
    assert {name: shown[name] for name in wanted} == wanted
    assert (shown["owner"], shown["paused"], shown["last"], shown["queue"]) == (
        "hand",
        False,
        None,
        "default",
    )
    assert shown["next"].endswith(":00.000Z")
    paused = await call.post("/v1/schedules/tick/pause", {"by": "bob"})
    assert (paused.body["paused"], paused.body["by"], paused.body["next"]) == (True, "bob", None)
    assert (await call.post("/v1/schedules/tick/resume")).body["paused"] is False
    rows = (await call.get("/v1/schedules")).body
    assert [row["name"] for row in rows["schedules"]] == ["tick"]
    gone = await call.ask("DELETE", "/v1/schedules/tick?by=ann")
    assert (gone.status, gone.body) == (200, {"name": "tick", "deleted": True})
    assert (await call.get("/v1/schedules")).body["schedules"] == []


@pytest.mark.parametrize(
    ("change", "field", "said"),
    [
        ({"schedule": "0 0 30 2 *"}, "schedule", "never fires"),
        ({"schedule": "now and then"}, "schedule", "five fields"),
        ({"schedule": "*/90 * * * *"}, "schedule", "does not fire every 90m"),
        ({"tz": "Mars/Base"}, "tz", "no known time zone"),
        ({"schedule": "every 5s", "tz": "UTC"}, "tz", "knows no zone"),
        ({"catch_up": "some"}, "catch_up", "must be one of none, latest, all"),
        ({"overlap": "never"}, "overlap", "must be one of allow, skip"),
        ({"overlap": "skip", "catch_up": "all"}, "overlap", "contradicts catch_up"),
        ({"handler": "shop.nothing"}, "handler", "is not registered"),
        ({"body": [1]}, "body", "must be a JSON object"),
        ({"queue": "a b"}, "queue", "must match"),
        ({"when": "* * * * *"}, "when", "unknown field"),
    ],
)
async def test_what_cannot_work_is_refused_with_field_and_rule(
    node: FakeNode, call: Caller, change: dict[str, Any], field: str, said: str
) -> None:
    answer = await call.ask("PUT", "/v1/schedules/tick", json={**EVERY_MINUTE, **change})
    assert (answer.status, answer.body["field"]) == (400, field), answer.body
    assert said in answer.body["error"]
    assert node.ledger.schedules == {}


async def test_a_body_that_the_handler_cannot_take_is_refused_when_it_is_put(
    node: FakeNode, call: Caller
) -> None:
    node.wrong_body = (0, "order: expected int, got str")
    answer = await call.ask("PUT", "/v1/schedules/tick", json=EVERY_MINUTE)
    assert (answer.status, answer.body["error"]) == (400, "body: order: expected int, got str")


async def test_what_the_code_declares_is_changed_there_but_may_be_paused_by_hand(
    node: FakeNode, call: Caller
) -> None:
    coded = Timetable("* * * * *", "", "shop.charge", "default", b"{}")
    node.apply(PutSchedule("shop.charge", coded, "code", "node n1", NOW_MS))
    for method in ("PUT", "DELETE"):
        body = {"json": EVERY_MINUTE} if method == "PUT" else {}
        answer = await call.ask(method, "/v1/schedules/shop.charge", **body)
        assert (answer.status, answer.body["outcome"]) == (409, "declared in code")
    assert (await call.post("/v1/schedules/shop.charge/pause")).body["paused"] is True


async def test_firing_by_hand_runs_the_task_once_more_and_touches_no_times(
    node: FakeNode, call: Caller
) -> None:
    await call.ask("PUT", "/v1/schedules/tick", json=EVERY_MINUTE)
    await call.post("/v1/schedules/tick/pause")
    before = node.ledger.schedules["tick"]
    start = (await call.post("/v1/ids", {"count": 1})).body["start"]
    for _ in range(2):  # nobody knew whether the first came through
        fired = await call.post("/v1/schedules/tick/fire", {"id": str(start), "by": "ann"})
        assert (fired.status, fired.body) == (200, {"name": "tick", "id": str(start)})
    places = node.log.find(start)
    assert {place.batch.bodies for place in places} == {(b'{"order": 5}',)}
    assert places[0].batch.submitted_by == "schedule tick, fired by ann"
    other = await call.post("/v1/schedules/tick/fire")
    assert other.body["id"] != str(start)
    assert node.ledger.schedules["tick"] == before


async def test_what_is_not_there_is_not_found(node: FakeNode, call: Caller) -> None:
    for method, path in [
        ("GET", "tick"), ("DELETE", "tick"), ("POST", "tick/pause"), ("POST", "tick/resume"),
        ("POST", "tick/fire"),
    ]:  # fmt: skip
        answer = await call.ask(method, f"/v1/schedules/{path}")
        assert (answer.status, answer.body["error"]) == (404, "there is no schedule tick")
    assert (await call.get("/v1/schedules/a%20b")).status == 400


async def test_without_a_quorum_nothing_is_changed_and_the_list_is_said_to_be_old(
    node: FakeNode, call: Caller
) -> None:
    node.quorum = False
    assert (await call.get("/v1/schedules")).body == {"schedules": [], "stale": True}
    assert (await call.ask("PUT", "/v1/schedules/tick", json=EVERY_MINUTE)).status == 503


async def test_a_schedule_shows_when_it_fired_last_and_what_was_left_out(
    node: FakeNode, call: Caller
) -> None:
    node.apply(
        PutSchedule("tick", Timetable("every 1s", "", "shop.charge", "default", b"{}"), "hand", "me", NOW_MS)
    )
    revision = node.ledger.schedules["tick"].revision
    assert node.apply(Fire("tick", revision, NOW_MS + 5000, True, 4)) == (Done(),)
    shown = (await call.get("/v1/schedules/tick")).body
    assert (shown["last"], shown["next"]) == ("2026-05-28T20:26:45.000Z", "2026-05-28T20:26:46.000Z")
    assert (shown["fired"], shown["missed"]) == (1, 4)


async def test_a_change_with_an_old_revision_is_refused(node: FakeNode, call: Caller) -> None:
    async def put(revision: int, **change: str) -> Any:
        return await call.ask(
            "PUT", "/v1/schedules/tick", json={**EVERY_MINUTE, **change, "revision": revision}
        )

    first = (await put(0)).body["revision"]
    assert (await put(0)).status == 200  # the same request again
    assert (await put(0, schedule="@daily")).body["field"] == "name"
    second = (await put(first, schedule="@hourly", by="ann")).body["revision"]
    late = await put(first, schedule="@daily")
    assert (late.status, late.body["error"]) == (409, "schedule tick was changed meanwhile, by ann")
    assert (await call.ask("DELETE", f"/v1/schedules/tick?revision={first}")).status == 409
    assert node.ledger.schedules["tick"].timetable.when == "0 * * * *"
    assert (await call.ask("DELETE", f"/v1/schedules/tick?revision={second}")).status == 200
    assert (await put(second)).body["error"] == "schedule tick was deleted meanwhile"


async def test_a_stored_line_that_is_refused_for_new_schedules_fires_and_can_be_put_again(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = {**EVERY_MINUTE, "schedule": "*/90 * * * *"}
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("oncekeeper.schedules.step_mistake", lambda line: None)
        assert (await call.ask("PUT", "/v1/schedules/tick", json=wanted)).status == 200
    again = await call.ask("PUT", "/v1/schedules/tick", json=wanted | {"body": {"order": 6}})
    assert (again.status, again.body["body"], again.body["next"][-11:]) == (200, {"order": 6}, ":00:00.000Z")


async def test_the_next_times_are_told_before_there_is_a_schedule(call: Caller) -> None:
    async def times(**query: str) -> Any:
        return (await call.get("/v1/schedule-times", params=query)).body

    yearly = (await times(schedule="0 3 1 1 *", tz="Europe/Berlin"))["next"]
    assert [(int(at[:4]) - int(yearly[0][:4]), at[4:]) for at in yearly] == [
        (years, "-01-01T02:00:00.000Z") for years in range(5)
    ]
    assert "does not fire every 90m" in (await times(schedule="*/90 * * * *"))["warning"]
    wrong = await times(schedule="@daily", tz="Mars/Base")
    assert (wrong["next"], wrong["field"]) == ([], "tz")


async def test_the_last_runs_are_the_times_that_have_fired(node: FakeNode, call: Caller) -> None:
    put = (await call.ask("PUT", "/v1/schedules/tick", json=EVERY_MINUTE)).body
    first_ms = (node.ledger.schedules["tick"].since_ms // 60_000 + 1) * 60_000
    executed, missed, dead, coming = (first_ms + minutes * 60_000 for minutes in range(4))
    node.apply(
        *(Fire("tick", put["revision"], at, at != missed, int(at == missed)) for at in (executed, missed))
    )
    node.apply(*(Fire("tick", put["revision"], at, True, 0) for at in (dead, coming)))
    session = node.join()
    for at_ms, result in ((executed, Result.DONE), (dead, Result.DEAD)):
        node.apply(Launched("tick", at_ms))
        node.settle(session, ids_of([firing_id("tick", at_ms)]), result)
    runs = (await call.get("/v1/schedules/tick/runs")).body
    assert [(run["id"], run["at"], run["state_name"]) for run in runs["last"]] == [
        (id_text(firing_id("tick", at_ms)), time_text(at_ms), state)
        for at_ms, state in ((coming, "waiting"), (dead, "dead letter"), (executed, "executed"))
    ]
    assert runs["next"] == [time_text(coming + minutes * 60_000) for minutes in range(1, 6)]
    await call.post("/v1/schedules/tick/pause")
    assert (await call.get("/v1/schedules/tick/runs")).body["next"] == []


async def test_overlap_is_refused_while_an_older_node_runs(node: FakeNode, call: Caller) -> None:
    node.apply(Join("n2", 1, 4000, speaks=5))
    answer = await call.ask("PUT", "/v1/schedules/tick", json={**EVERY_MINUTE, "overlap": "skip"})
    assert (answer.status, answer.body["field"], dict(node.ledger.schedules)) == (409, "overlap", {})


async def test_a_schedule_behind_a_lost_task_is_shown_and_goes_on_when_that_is_cancelled(
    node: FakeNode, call: Caller
) -> None:
    for version in range(2, 7):
        node.apply(RaiseVersion(version, ()))
    put = await call.ask("PUT", "/v1/schedules/tick", json={**EVERY_MINUTE, "overlap": "skip"})
    first_ms = (node.ledger.schedules["tick"].since_ms // 60_000 + 1) * 60_000
    times = range(first_ms, first_ms + 100 * 60_000, 60_000)
    lost = id_text(firing_id("tick", first_ms))
    node.apply(*(Fire("tick", put.body["revision"], at_ms) for at_ms in times[:-1]))
    assert [run["id"] for run in (await call.get("/v1/schedules/tick/runs")).body["last"]] == [lost]
    node.apply(Launched("tick", first_ms))

    async def needs() -> list[tuple[str, str]]:
        found = (await call.get("/v1/attention")).body["needs"]
        return [(need["title"], need["command"]) for need in found if need["kind"] == "schedule"]

    shown = (await call.get("/v1/schedules/tick")).body
    fields = ("overlap", "fired", "last", "skipped", "last_skipped", "skipped_behind")
    expected = ("skip", 1, time_text(first_ms), 98, time_text(times[-2]), lost)
    assert tuple(shown[name] for name in fields) == expected
    assert await needs() == []
    node.apply(*[Advance("t", 1000)] * 601)
    title = "Schedule tick does not fire, because its last task has not ended"
    assert await needs() == [(title, f"oncekeeper why {lost}")]
    metrics = await gather(node)
    assert (metrics["schedule_skipped_total"], metrics["schedule_held_seconds"]) == (
        {"tick": 98},
        {"tick": 601},
    )
    assert (await call.post("/v1/schedules/tick/fire")).status == 200

    assert (await call.post(f"/v1/tasks/{lost}/cancel")).status == 200
    assert await needs() == []
    node.apply(Fire("tick", put.body["revision"], times[-1]))
    assert list(node.ledger.firings) == [("tick", times[-1])]
