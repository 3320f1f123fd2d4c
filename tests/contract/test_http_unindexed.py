"""Lists and lookups give the same answers on a log that has no index of its tasks, such as Kafka."""

import pytest

from oncekeeper.connection.queries import TaskQueries
from oncekeeper.dedup.ids import id_text, keyed_id, parse_id
from oncekeeper.errors import Refused
from oncekeeper.log.defaults import LogDefaults
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.wire import encode_task
from oncekeeper.node.views.search import search_decided, search_scan
from oncekeeper.raft.ledger.commands import Result
from tests.contract.test_http_search import ids, pages, task
from tests.support.http_node import NOW_MS, handler, one


class Unindexed:
    """Hides the index of a log, and notes each search for one task."""

    costs = LogDefaults.costs

    def __init__(self, log):
        self.indexed = log
        self.searched = []

    def __getattr__(self, name):
        return getattr(self.indexed, name)

    def look_up(self, task_id):
        return None

    def find_cost(self):
        return 1000

    def find(self, task_id):
        self.searched.append(task_id)
        return self.indexed.find(task_id)


@pytest.fixture
def log(node):
    node.handlers = {name: handler(name) for name in ("shop.charge", "shop.mail")}
    node.log = Unindexed(node.log)
    return node.log


async def submitted(call, *tasks):
    return [(await call.post("/v1/tasks", each)).body["ids"][0] for each in tasks]


async def test_cancelled_tasks_have_names_and_are_found_by_them(node, log, call, monkeypatch):
    charge, mail = await submitted(call, task(1), task(2, handler="shop.mail"))
    for each in charge, mail:
        await call.post(f"/v1/tasks/{each}/cancel", {})

    rows = [row for page in await pages(call, state="cancelled") for row in page["tasks"]]
    assert [(row["id"], row["handler"]) for row in rows] == [(mail, "shop.mail"), (charge, "shop.charge")]
    assert await ids(call, state="cancelled", handler="shop.mail") == [mail]
    monkeypatch.setattr(search_decided, "NEWEST_TASKS", 0)
    assert await ids(call, state="cancelled", handler="shop.mail") == [mail]


async def test_a_task_that_is_stored_twice_is_on_one_page_of_a_search(log, call):
    found = await submitted(call, *(task(7, key=key) for key in "abc"))
    log.append([log.indexed.find(keyed_id("default", key))[0].batch for key in "ab"])

    assert await ids(call, text="7") == sorted(found)


def test_a_cursor_forgets_the_oldest_tasks_and_stays_short_enough():
    cursor = search_scan.ScanCursor({})
    cursor.remember(range(1, 2000))
    cursor = search_scan.ScanCursor.parse(text := str(cursor))

    assert len(text) <= search_scan.CURSOR_CHARS_MAX
    assert [cursor.remembers(each) for each in (1, 1700, 1999, 2000)] == [False, True, True, False]


@pytest.mark.parametrize("result", [Result.DONE, Result.DEAD])
async def test_the_end_of_a_task_is_told_without_a_search(node, log, call, result):
    (text,) = await submitted(call, task(1))
    node.settle(node.join(), one(task_id := parse_id(text)), result)
    if result is Result.DEAD:
        message = encode_task(log.indexed.find(task_id)[0].batch)
        log.park([ParkedTask("dead", task_id, message, "it failed", NOW_MS)])

    told = (await call.get(f"/v1/tasks/{text}?search=0")).body
    unknown = await call.get(f"/v1/tasks/{id_text(keyed_id('default', 'none'))}?search=0")

    expected = ("dead", "shop.charge") if result is Result.DEAD else ("executed", None)
    assert ((told["state"], told["handler"]), unknown.status, log.searched) == (expected, 404, [])


async def test_a_submit_does_not_wait_behind_searches(node, log, call, monkeypatch):
    monkeypatch.setattr(node, "with_log", None)
    (first,) = await submitted(call, task(1, key="a"))
    answer = await call.post(
        "/v1/tasks", {"tasks": [task(2, key="b", after=[first]), task(3, id="k" + "1" * 32)]}
    )
    told = await call.get(f"/v1/tasks/{id_text(keyed_id('default', 'none'))}?search=0")

    assert (len(answer.body["ids"]), told.status) == (2, 404)


def test_a_node_of_an_earlier_release_is_asked_with_a_search():
    class OfOldNode(TaskQueries):
        def request(self, method, path, params=None):
            if params:
                raise Refused("unknown parameter", 400)
            return {"state": "dead"}

    assert OfOldNode()._task_unsearched(1) == {"state": "dead"}
