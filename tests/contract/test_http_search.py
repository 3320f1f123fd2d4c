"""A search by argument, key or handler finds exactly the tasks that match, once each, on all its pages."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlencode

import pytest

from oncekeeper.dedup.ids import id_text, keyed_id
from oncekeeper.log.port import ParkedTask
from oncekeeper.log.sifting import has_needles
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.wire import encode_task
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.node.views.search import search_scan, search_text
from oncekeeper.node.views.search.search_terms import Terms
from oncekeeper.raft.ledger.commands import Result
from oncekeeper.worker.causes import cause_of_text
from tests.support.http_node import NOW_MS, Caller, FakeNode, one


def task(order_id: object, **more: object) -> dict[str, Any]:
    return {"handler": "shop.charge", "body": {"order_id": order_id}, **more}


async def pages(call: Caller, **query: object) -> list[dict[str, Any]]:
    found = [{"next": ""}]
    while (after := found[-1]["next"]) is not None:
        answer = await call.get(f"/v1/tasks?{urlencode({'limit': 1, **query, 'after': after})}")
        assert answer.status == 200, answer.body
        found.append(answer.body)
    return found[1:]


async def ids(call: Caller, **query: object) -> list[str]:
    return sorted(row["id"] for page in await pages(call, **query) for row in page["tasks"])


@pytest.mark.parametrize(
    ("text", "body", "matches"),
    [
        ("4711", '{"order_id": 4711}', True),
        ("4711", '{"order_id": 4711.0}', True),
        ("4711", '{"a": 47110, "b": 14711, "c": 0.4711, "d": "47110", "4711": 1}', False),
        ("4711", r'{"note": "order\n4711."}', True),
        ("4711", r'{"note": "\u20ac4711"}', True),
        ("order_id:4711", '{"args": [], "kwargs": {"order_id": "4711"}}', True),
        ("order_id:4711", '{"order_id": [1, 4711]}', True),
        ("order_id:4711", '{"order_id": 1, "old_order_id": 4711}', False),
        ("order_id:4711", '{"order_id": "4711-b"}', False),
        ("to.city:Bonn", '{"to": {"city": "Bonn"}}', True),
        ("to.city:Bonn", '{"from": {"city": "Bonn"}}', False),
        (".state:paid", '{"state": "paid"}', True),
        ("paid:true", '{"paid": true}', True),
        ("Müller", r'{"name": "Ida M\u00FCller"}', True),
        ("Müller", '{"name": "Müllerin"}', False),
        ("größe:東京", r'{"gr\u00f6\u00dfe": "\u6771京"}', True),
        ("東京", '{"city": "東京都"}', True),
        ("🙂", r'{"mood": "\ud83d\ude42"}', True),
        ("https://a.example/x?y=1", r'{"url": "https:\/\/a.example\/x?y\u003d1"}', True),
        ('name:"Ida Berg" 7', '{"name": "Ida Berg", "n": 7}', True),
        ('name:"Ida Berg" 8', '{"name": "Ida Berg", "n": 7}', False),
        ("harg 7", '{"n": 7}', True),
        ("default", "{}", False),
        ("*", '{"n": "a"}', False),
    ],
)
def test_a_term_matches_whole_values_however_json_spells_them(text: str, body: str, matches: bool) -> None:
    terms = Terms(text)
    batch = TaskBatch(handler="shop.charge", ids=one(1), bodies=(body.encode(),))
    assert (
        has_needles(encode_task(batch), terms.needles) and any(at == 0 for at in terms.positions(batch))
    ) == matches


async def test_a_search_finds_tasks_in_each_state_and_obeys_each_filter(node: FakeNode, call: Caller) -> None:
    tomorrow = (datetime.now(UTC) + timedelta(days=1)).isoformat()
    tasks = [task(4711)] * 4 + [task(4711, due=tomorrow), task(4711, queue="mail"), task(47110)]
    await call.post("/v1/tasks", {"tasks": tasks})
    await call.post("/v1/tasks", task(4711, after=["2"]))
    session = node.join()
    node.settle(session, one(1), Result.DONE)
    fence = node.settle(session, one(2), Result.DEAD)
    error = "ValueError: no card"
    head = one(2), "default", "shop.charge", "n1", fence, 1
    node.records.add_attempts(
        [Attempt(*head, NOW_MS, 0, NOW_MS, Ending.DEAD, None, error, cause=cause_of_text(error))]
    )
    node.log.park([ParkedTask("dead", 2, encode_task(node.log.find(2)[0].batch), error, NOW_MS)])
    node.claim(session, one(3))
    await call.post("/v1/tasks/4/cancel")
    await call.post("/v1/queues/mail/pause")
    node.log.append([node.log.find(1)[0].batch])  # as a retry does

    assert await ids(call, text="4711") == list("1234568")
    states = [
        "executed",
        "dead",
        "running",
        "cancelled",
        "delayed",
        "paused",
        "blocked",
        "waiting",
        "retrying",
        "suspect",
    ]
    assert ["".join(await ids(call, text="order_id:4711", state=each)) for each in states] == [
        *"1234568", "68", "", ""
    ]  # fmt: skip
    assert await ids(call, text="4711", queue="mail") == ["6"]
    assert await ids(call, text="4711", handler="shop.other") == []
    assert await ids(call, text="4711", error="NO CARD") == ["2"]
    assert await ids(call, text="4711", state="dead", cause=cause_of_text(error).id) == ["2"]
    assert await ids(call, text="4711", cause="v1:other") == []
    assert await ids(call, text="4711", since=tomorrow) == []
    assert await ids(call, text="4711", state="delayed", due_before=datetime.now(UTC).isoformat()) == []
    assert await ids(call, text="7") == ["7"]  # its id


async def test_a_key_is_found_in_any_queue_and_after_the_log_has_dropped_it(
    node: FakeNode, call: Caller
) -> None:
    keyed = [task(1, key="order:9"), task(2, key="order:9", queue="rare"), task(3, key="order:90")]
    await call.post("/v1/tasks", {"tasks": keyed})
    both = sorted(id_text(keyed_id(queue, "order:9")) for queue in ("default", "rare"))
    assert await ids(call, key="order:9") == await ids(call, text="order:9") == both
    assert await ids(call, key="order:9", text="order_id:2") == [id_text(keyed_id("rare", "order:9"))]

    ended = keyed_id("default", "order:9")
    node.settle(node.join(), one(ended), Result.DONE)
    node.log.commit(node.log.ends())
    node.log.retain(0, 1 << 45)
    (row,) = (await call.get("/v1/tasks?key=order:9")).body["tasks"]
    assert (row["id"], row["state"], row["key"], row["arguments"]) == (
        id_text(ended),
        "executed",
        "order:9",
        None,
    )


async def test_a_dead_letter_is_found_after_the_log_has_dropped_it(node: FakeNode, call: Caller) -> None:
    batch = TaskBatch(handler="shop.charge", ids=one(9), bodies=(rb'{"name":"M\u00fcller"}',))
    node.log.park([ParkedTask("dead", 9, encode_task(batch), "no card", NOW_MS)])
    for query in ("text=M%C3%BCller", "state=dead&arguments=1"):
        (row,) = (await call.get(f"/v1/tasks?{query}")).body["tasks"]
        assert (row["state"], row["arguments"], row["error"]) == ("dead", '{"name":"Müller"}', "no card")


async def test_a_bounded_search_says_how_far_it_looked_and_goes_on(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"TASKS_FIRST": 2, "TASKS_MAX": 2, "HITS_MAX": 2, "PARTITIONS_MAX": 3}.items():
        monkeypatch.setattr(search_scan, name, value)
    monkeypatch.setattr(search_text, "PAGE_S", 0)
    monkeypatch.setattr(search_text, "EMPTY_PAGE_S", 0)
    for number in range(1, 31):
        await call.post("/v1/tasks", task(number % 2))
    await call.post("/v1/tasks", {"tasks": [task(number % 2) for number in range(31, 51)]})

    found = await pages(call, text="order_id:1", limit=7)
    assert sorted(int(row["id"]) for page in found for row in page["tasks"]) == list(range(1, 51, 2))
    assert found[0]["searched"] == {"back_to": None, "summary": "Searched only a part of the tasks."}
    assert found[-1]["searched"]["summary"].endswith("executed and cancelled tasks for 24 hours.")


async def test_the_newest_task_comes_first_in_whichever_partition(node: FakeNode, call: Caller) -> None:
    for number in range(1, 21):
        node.log._clock_ms = lambda number=number: NOW_MS + number
        node.log.append([TaskBatch(handler="shop.charge", ids=one(number), bodies=(b'{"a":"b"}',))])
    found = await pages(call, text="a:b", limit=6)
    assert [int(row["id"]) for page in found for row in page["tasks"]] == list(range(20, 0, -1))
    assert datetime.fromisoformat(found[0]["searched"]["back_to"]).timestamp() == (NOW_MS + 14) / 1000


@pytest.mark.parametrize(
    "query",
    [
        "text=a&after=3.4",
        "text=a&after=scan.W3siMSI6IngifV0",
        "text=%20",
        "text=a&local=1",
        "text=" + "a+" * 11,
    ],
)
async def test_a_search_that_cannot_be_done_is_refused(call: Caller, query: str) -> None:
    assert (await call.get(f"/v1/tasks?{query}")).status == 400


async def test_a_search_that_finds_nothing_says_how_words_match(call: Caller) -> None:
    await call.post("/v1/tasks", task("Miller"))
    for text, is_told in ("miller", True), ("Mill", True), ("Miller", False):
        answer = (await call.get(f"/v1/tasks?text={text}")).body
        assert len(answer["tasks"]) == (0 if is_told else 1)
        assert ("Only whole words match, and case matters." in answer["searched"]["summary"]) == is_told
