"""Acts on all tasks that a search finds. An HTTP client plays the browser, and the nodes' API is faked."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import pytest
from aiohttp import CookieJar
from aiohttp.test_utils import TestClient, TestServer

from oncekeeper.console import store
from oncekeeper.console.access import Person, Signer
from oncekeeper.console.bulk import PIECE
from oncekeeper.console.node_client import NodeClient
from oncekeeper.console.server import ConsoleServer
from tests.contract.test_console import ANSWERS, TOKEN, Browser, post, sign_in
from tests.support.cli_server import Asked, serving
from tests.support.key_files import ONE, TWO, key_ring

ANN = Person("ann")
FIND = {"state": "dead", "cause": "v1:aa"}
RETRY = {"act": "retry", "title": "refused", "line": "state:dead cause:v1:aa", "find": FIND}


class Cluster:
    """Dead tasks 1 to ``count``. Those that were retried are counted."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.pieces: list[list[str]] = []
        self.by: set[str] = set()
        self.gate = threading.Semaphore(1_000_000)  # a test may let pieces through one by one
        self.status = 200
        self.unknown: list[int] = []
        self.answers: dict[str, Any] = ANSWERS | {
            "GET /v1/tasks": self.find,
            "POST /v1/tasks/retry": self.retry,
            "POST /v1/tasks/states": self.states,
        }

    def states(self, asked: Asked) -> tuple[int, Any]:
        return 200, {"states": {"waiting": len(json.loads(asked.body)["ids"])}}

    def find(self, asked: Asked) -> tuple[int, Any]:
        query = dict(parse_qsl(asked.path.partition("?")[2]))
        first = int(query.pop("after", 0))
        assert query == FIND | {"limit": str(PIECE)} or "cause" not in query, query
        last = min(self.count, first + PIECE)
        tasks = [{"id": str(n + 1), "state": "dead", "handler": "shop.charge"} for n in range(first, last)]
        return 200, {"tasks": tasks, "next": str(last) if last < self.count else None, "unreachable": []}

    def retry(self, asked: Asked) -> tuple[int, Any]:
        assert self.gate.acquire(timeout=30)
        if self.status != 200:
            self.unknown += [504] * (self.status == 504)
            return self.status, {"error": "there is no quorum", "field": None}
        body = json.loads(asked.body)
        self.pieces.append(body["ids"])
        self.by.add(body["by"])
        gone = [
            {"id": each, "error": f"the message of {each} is gone"}
            for each in body["ids"]
            if each in ("3", "4")
        ]
        return 200, {"done": len(body["ids"]) - len(gone), "refused": gone}


@asynccontextmanager
async def browsing(
    cluster: Cluster, file: Path | None = None, person: Person = ANN
) -> AsyncIterator[Browser]:
    """Signs a person in to a new console, which keeps its data in this file."""
    with serving(cluster.answers) as node:
        nodes = NodeClient([node.url.removeprefix("http://")], TOKEN, None)
        app = ConsoleServer(nodes, Signer(TOKEN), "/srv/data", "", file).app()
        async with TestClient(TestServer(app), cookie_jar=CookieJar(unsafe=True)) as browser:
            await sign_in(browser, person)
            yield browser


async def job_in(browser: Browser, number: int, *states: str) -> dict[str, Any]:
    """Waits until the job is in one of these states, and returns it."""
    while True:
        async with browser.get(f"/v1/bulk/{number}") as answer:
            found: dict[str, Any] = await answer.json()
        if found["job"]["state"] in states:
            return found
        await asyncio.sleep(0.01)


async def test_a_look_says_how_many_and_which_and_changes_nothing_until_it_is_started() -> None:
    cluster = Cluster(2 * PIECE + 5)
    async with browsing(cluster) as browser:
        _, answer = await post(browser, "/v1/bulk", RETRY)
        number = answer["job"]["id"]
        ready = (await job_in(browser, number, "ready"))["job"]
        assert (ready["matches"], ready["handlers"]) == (2 * PIECE + 5, {"shop.charge": 2 * PIECE + 5})
        assert [row["id"] for row in ready["first"][:2]] == ["1", "2"]
        assert cluster.pieces == []

        assert (await post(browser, f"/v1/bulk/{number}/start"))[0] == 200
        done = await job_in(browser, number, "done")
        assert [len(piece) for piece in cluster.pieces] == [PIECE, PIECE, 5]
        assert (done["job"]["done"], done["job"]["handled"]) == (2 * PIECE + 3, 2 * PIECE + 5)
        assert done["job"]["refused"] == {"the message of <n> is gone": 2}
        assert done["states"] == {"waiting": 2 * PIECE + 5}
        assert cluster.by == {"ann"}
        assert (await post(browser, f"/v1/bulk/{number}/start"))[0] == 409

        async with browser.get("/v1/activity") as activity:
            act, _ = (await activity.json())["acts"]  # before it, ann has signed in
        assert (act["who"], act["what"], act["target"], act["tasks"]) == (
            "ann",
            "retry",
            "refused",
            2 * PIECE + 5,
        )


async def test_a_job_can_be_stopped_and_goes_on_in_the_next_console_with_the_piece_that_it_was_at(
    tmp_path: Path,
) -> None:
    cluster = Cluster(4 * PIECE)
    cluster.gate = threading.Semaphore(1)
    async with browsing(cluster, tmp_path / "console.db") as browser:
        await post(browser, "/v1/bulk", RETRY)
        await job_in(browser, 1, "ready")
        await post(browser, "/v1/bulk/1/start")
        while not (job := await job_in(browser, 1, "running"))["job"]["handled"]:
            pass
        assert job["job"]["handled"] == PIECE
        assert (await post(browser, "/v1/bulk/1/stop"))[0] == 200
        cluster.gate.release()  # the piece that is under way
        while (job := await job_in(browser, 1, "stopped"))["job"]["handled"] < 2 * PIECE:
            pass
        await post(browser, "/v1/bulk/1/start")
        cluster.gate.release()
        while (job := await job_in(browser, 1, "running"))["job"]["handled"] < 3 * PIECE:
            pass
    async with browsing(cluster, tmp_path / "console.db", Person("bob", may_act=False)) as browser:
        cluster.gate.release(2)
        done = await job_in(browser, 1, "done")
        assert done["job"]["handled"] == 4 * PIECE
        assert {task for piece in cluster.pieces for task in piece} == {str(n + 1) for n in range(4 * PIECE)}
    assert (tmp_path / "console.db").stat().st_mode & 0o777 == 0o600


async def test_while_no_node_can_act_a_job_says_so_and_waits() -> None:
    cluster = Cluster(5)
    cluster.status = 503
    async with browsing(cluster) as browser:
        await post(browser, "/v1/bulk", RETRY)
        await job_in(browser, 1, "ready")
        await post(browser, "/v1/bulk/1/start", {"rate": 100})
        while not (job := await job_in(browser, 1, "running"))["job"]["trouble"]:
            pass
        assert job["job"]["trouble"] == "there is no quorum. It goes on when a node answers."
        cluster.status = 504  # the node does not know what came of it
        while not cluster.unknown:
            await asyncio.sleep(0.01)
        cluster.status = 200
        job = await job_in(browser, 1, "done")
        assert job["job"]["done"] == 3
        lost = "An answer was lost, so this may have happened before: the message of <n> is gone"
        assert job["job"]["refused"] == {lost: 2}


async def test_a_search_that_the_nodes_refuse_and_fields_that_are_none_are_named() -> None:
    cluster = Cluster(5)
    cluster.answers["GET /v1/tasks"] = (400, {"error": "since: must be a time", "field": "since"})
    async with browsing(cluster) as browser:
        await post(browser, "/v1/bulk", RETRY)
        assert (await job_in(browser, 1, "failed"))["job"]["trouble"] == "since: must be a time"
        for wrong, field in (
            ({"find": {"limit": "9"}}, "find"),
            ({"act": "cancel"}, "find"),
            ({"act": "x"}, "body"),
        ):
            status, answer = await post(browser, "/v1/bulk", RETRY | wrong)
            assert (status, answer["field"]) == (400, field)
        assert (await post(browser, "/v1/bulk/77/start"))[0] == 404


async def test_a_job_takes_no_more_tasks_than_it_can_hold_and_is_forgotten_after_a_week(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("oncekeeper.console.bulk.TASKS_MAX", PIECE)
    monkeypatch.setattr("oncekeeper.console.bulk.KEEP_MS", -1)
    async with browsing(Cluster(PIECE + 1)) as browser:
        await post(browser, "/v1/bulk", RETRY)
        job = (await job_in(browser, 1, "ready"))["job"]
        assert (job["matches"], job["more"]) == (PIECE, True)
        await post(browser, "/v1/bulk", RETRY)
        async with browser.get("/v1/bulk/1") as answer:
            assert answer.status == 404
        await job_in(browser, 2, "ready")


async def test_who_may_only_look_sees_jobs_and_saved_searches_and_changes_none(tmp_path: Path) -> None:
    async with browsing(Cluster(2), tmp_path / "console.db") as browser:
        view = {"name": "the bank", "line": "state:dead refused"}
        assert await post(browser, "/v1/views", view) == (200, {"views": [view | {"by": "ann"}]})
        status, answer = await post(browser, "/v1/views", view | {"line": "state:dead"})
        assert (status, answer["field"]) == (409, "name")
        await post(browser, "/v1/bulk", RETRY)
        await job_in(browser, 1, "ready")
    async with browsing(Cluster(2), tmp_path / "console.db", Person("bob", may_act=False)) as browser:
        await job_in(browser, 1, "ready")
        for path in ("/v1/bulk", "/v1/bulk/1/start", "/v1/bulk/1/stop", "/v1/views"):
            assert (await post(browser, path, RETRY))[0] == 403
        async with browser.get("/v1/views") as answer:
            assert [view["name"] for view in (await answer.json())["views"]] == ["the bank"]
    async with browsing(Cluster(2), tmp_path / "console.db") as browser:
        assert await post(browser, "/v1/views", {"name": "the bank"}) == (200, {"views": []})


async def test_a_note_on_a_cause_is_there_for_everybody_until_somebody_empties_it(tmp_path: Path) -> None:
    note = {"cause": "v1:aa", "title": "refused", "text": " the bank\nis closed "}

    async def notes(browser: Browser) -> dict[str, list[str]]:
        async with browser.get("/v1/notes") as answer:
            found = (await answer.json())["notes"]
        return {cause: [each["text"], each["by"]] for cause, each in found.items()}

    async with browsing(Cluster(2), tmp_path / "console.db") as browser:
        assert (await post(browser, "/v1/notes", note))[0] == 200
    async with browsing(Cluster(2), tmp_path / "console.db", Person("bob", may_act=False)) as browser:
        assert await notes(browser) == {"v1:aa": ["the bank is closed", "ann"]}
        assert (await post(browser, "/v1/notes", note))[0] == 403
    async with browsing(Cluster(2), tmp_path / "console.db", Person("carl")) as browser:
        await post(browser, "/v1/notes", note | {"text": "it is open again"})
        assert await notes(browser) == {"v1:aa": ["it is open again", "carl"]}
        await post(browser, "/v1/notes", note | {"text": ""})
        assert await notes(browser) == {}


async def test_each_act_of_a_person_is_told_and_refused_ones_that_changed_nothing_are_not() -> None:
    cluster = Cluster(2)
    cluster.answers |= {
        "POST /v1/ids": (200, {"start": 77, "count": 1}),
        "POST /v1/tasks": (200, {"ids": ["77"]}),
        "POST /v1/queues/mail/pause": (200, {}),
        "POST /v1/partitions/skip": (200, {}),
        "POST /v1/tasks/5/cancel": (409, {"error": "it is running", "field": None}),
        "POST /v1/tasks/6/cancel": (404, {"error": "no task 6 is known", "field": None}),
    }
    async with browsing(cluster) as browser:
        await post(browser, "/v1/tasks", {"handler": "shop.charge", "body": {}})
        await post(browser, "/v1/queues/mail/pause")
        await post(browser, "/v1/partitions/skip", {"partition": 3})
        await post(browser, "/v1/tasks/retry", {"ids": ["1", "2"]})
        await post(browser, "/v1/tasks/5/cancel")
        await post(browser, "/v1/tasks/6/cancel")
        async with browser.get("/v1/activity") as answer:
            acts = (await answer.json())["acts"]
        assert [(act["what"], act["target"], act["tasks"], act["outcome"]) for act in reversed(acts)] == [
            ("sign in", "with a link", 0, ""),
            ("submit", "task shop.charge", 1, ""),
            ("pause", "queue mail", 0, ""),
            ("skip", "partition 3", 0, ""),
            ("retry", "tasks", 2, ""),
            ("cancel", "task 5", 1, "it is running"),
        ]
        assert {act["who"] for act in acts} == {"ann"}


def test_somebody_who_is_refused_again_and_again_pushes_out_no_act_of_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store, "ACTS_MAX", 3)
    kept = store.Store(None)
    for number in range(9):
        kept.add_activity(store.Activity(number, "ann", "cancel" if number % 2 else store.SIGN_IN, "", 0, ""))
    for number in range(10, 99):
        kept.add_activity(store.Activity(number, "eve", store.SIGN_IN, "", 0, "eve is in no group"))
    assert [act.at_ms for act in kept.acts(9, 9)] == [98, 97, 96, 8, 7, 6, 5, 4, 3]
    assert [act.at_ms for act in kept.acts(2, 1)] == [98, 8, 7, 5]


async def test_a_damaged_file_is_set_aside(tmp_path: Path) -> None:
    file = tmp_path / "console.db"
    file.write_bytes(b"no database at all" * 100)
    async with browsing(Cluster(2), file) as browser, browser.get("/v1/activity") as answer:
        known = await answer.json()
        assert (known["jobs"], [act["what"] for act in known["acts"]]) == ([], ["sign in"])
    assert file.with_name("console.db.damaged").exists()


def test_if_the_cluster_encrypts_the_file_shows_no_text_of_tasks(tmp_path: Path) -> None:
    file = tmp_path / "console.db"
    secret = "card 4242"
    kept = store.Store(file, key_ring(tmp_path / "one", ONE))
    job = store.BulkJob(
        act="retry",
        line=secret,
        find={"error": secret},
        by="ann",
        made_ms=1,
        first=[store.FoundTask("1", "h", secret)],
    )
    kept.add_job(job)
    kept.put_view(store.View("cards", secret, "ann"))
    kept.put_note("c1", store.Note(secret, "ann", 1))
    kept.put_told("cause c1", secret)
    kept.add_activity(store.Activity(1, "ann", "retry", secret, 1, secret))

    def known(kept: store.Store) -> list[object]:
        (act,) = kept.acts(9, 9)
        texts = [
            kept.views()[0].line,
            kept.notes()["c1"].text,
            kept.told()["cause c1"],
            act.target,
            act.outcome,
        ]
        return [kept.jobs(), *texts]

    assert known(kept) == [[job], *[secret] * 5]
    kept.close()
    assert b"4242" not in file.read_bytes()
    without = store.Store(file, key_ring(tmp_path / "two", TWO))
    jobs, *texts = known(without)
    assert jobs == []
    assert all("add it there" in str(text) for text in texts)
    without.close()


async def test_the_tasks_in_doubt_of_a_cause_are_resolved_under_the_fences_that_were_shown():
    cluster = Cluster(0)
    rulings = []
    cause = {"cause": "v1:aa", "title": "KeyError", "count": 2, "handlers": {"shop.charge": 2}}
    found = {"causes": [cause | {"since_ms_ago": 5, "task": "1"}], "ids": ["1", "2"], "fences": [7, 8]}

    def rule(asked):
        rulings.append(json.loads(asked.body))
        return 200, {"outcomes": [{"id": "1", "outcome": "ruled"}, {"id": "2", "outcome": "lost again"}]}

    cluster.answers["GET /v1/suspects/causes"] = 200, found | {"example": "KeyError: 1", "unreachable": []}
    cluster.answers["POST /v1/suspects/rule"] = rule
    asked = {"act": "resolve", "line": "", "find": {"state": "suspect", "cause": "v1:aa"}}
    async with browsing(cluster) as browser:
        assert (await post(browser, "/v1/bulk", asked | {"find": {"state": "suspect"}}))[0] == 400
        await post(browser, "/v1/bulk", asked)
        ready = (await job_in(browser, 1, "ready"))["job"]
        assert (ready["title"], ready["matches"]) == ("KeyError", 2)
        assert (await post(browser, "/v1/bulk/1/start", {"reason": "a typo"}))[0] == 400
        await post(browser, "/v1/bulk/1/start", {"reason": "a typo", "verdict": "not_executed"})
        done = (await job_in(browser, 1, "done"))["job"]
    assert (done["done"], done["refused"]) == (1, {"lost again": 1})
    assert rulings == [
        {"ids": ["1", "2"], "fences": [7, 8], "verdict": "not_executed", "by": "ann", "reason": "a typo"}
    ]
