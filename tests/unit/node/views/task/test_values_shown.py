"""What is told of tasks with a rule for their value, in the in-memory cluster."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator

import msgspec
import pytest

from oncekeeper import App, InDoubt, current_task
from oncekeeper.chaos.testing.memory_cluster import InMemoryCluster
from oncekeeper.chaos.testing.world import WorldAsNode
from oncekeeper.dedup.ids import Ids, id_text
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.errors import TaskFailed
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.history import model
from oncekeeper.node.history.model import EventKind
from oncekeeper.node.http.task_answer import for_submitter, view
from oncekeeper.node.views.attention.held_values import LONG_STALLS, HeldValues
from oncekeeper.node.views.counts.oldest import _of_lines, by_queue
from oncekeeper.node.views.search.search_terms import Terms
from oncekeeper.node.views.task import value_of_task
from oncekeeper.node.views.task.state import ShownState, ledger_state
from oncekeeper.node.views.task.summary import summary
from oncekeeper.node.views.task.value_of_task import rule_text, value_search
from oncekeeper.raft.ledger.commands import Admit
from oncekeeper.raft.ledger.value_table import ValueTable

app = App("shown", retries=0)
STALL_MS = 1000
MERGED_A_ROW = 10


def act(text: str) -> str:
    if text == "fail":
        raise ValueError("secret: fail")
    if text == "doubt":
        raise InDoubt("no answer")
    return text


@app.task(per="account", ordered=True, on_doubt="hold")
def book(account: int, text: str) -> str:
    return act(text)


@app.task(per="account", ordered=True, retries=1, retry_delay="1h", on_doubt="hold")
def charge(account: int, text: str) -> str:
    return act(text)


@app.task(per="tenant", rate="1/h", on_doubt="rerun")
def export(tenant: str) -> None: ...


@app.task(per="doc", debounce="1m", keep_result=True, on_doubt="hold")
def save(doc: int, text: str) -> str:
    return act(text)


@app.task(unique="waiting", on_doubt="rerun")
def refresh(page: int) -> None: ...


@app.task(per="page", unique="waiting", expires=12, keep_result=True, on_doubt="rerun")
def render(page: int, text: str) -> str:
    return text


@app.task(on_doubt="rerun")
def report() -> list[str]:
    return current_task().after.results(save)


@pytest.fixture
def cluster() -> Iterator[InMemoryCluster]:
    with InMemoryCluster(nodes=1, partitions=2) as running:
        running.use(app)
        yield running


def held(cluster: InMemoryCluster, shows_values: bool = True) -> list[tuple[str, int, str]]:
    watch = HeldValues(WorldAsNode(cluster._world), STALL_MS, lambda: shows_values)
    return [(stall.cause, stall.tasks, stall.detail) for stall in asyncio.run(watch.scan())]


def test_a_burst_has_one_result_and_few_rows_in_the_history(
    cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model, "MERGED_A_ROW", MERGED_A_ROW)
    burst = [save.options(key=f"k{number}").submit(1, str(number)) for number in range(MERGED_A_ROW + 2)]
    after = report.options(after=burst[0]).submit()
    newest = str(MERGED_A_ROW + 1)
    assert (burst[0].result(), after.result(), burst[7].info().merged_into) == (
        newest,
        [newest],
        burst[-1].id,
    )
    assert [len(each.ids) for each in cluster._world.events if each.kind is EventKind.MERGED] == [
        MERGED_A_ROW,
        1,
    ]
    counts = cluster._world.ledger.counts()
    assert (counts.executed - counts.spared, counts.spared) == (2, MERGED_A_ROW + 1)


def test_a_merged_task_is_known_although_the_log_does_not_find_it(cluster: InMemoryCluster) -> None:
    merged = save.submit(1, "old")
    _ = save.submit(1, "new")
    cluster.advance("1s")
    assert ledger_state(cluster._world.ledger, merged.task_id, ShownState.UNKNOWN) == "waiting"


def test_merged_keys_stop_counting_when_the_ledger_forgets_them() -> None:
    table = ValueTable()
    table.spare(Ids(((1, 2),), (b"a" * 16,)), [10])
    table.spare(Ids((), (b"b" * 16, b"c" * 16)), [10, 20])
    table = ValueTable(table.row())
    table.retire([20])
    assert table.spared.total() == 4


def test_a_merged_task_that_is_retried_runs_itself(cluster: InMemoryCluster) -> None:
    first = save.submit(1, "old")
    last = save.submit(1, "fail")
    with pytest.raises(TaskFailed, match="secret"):
        first.result()
    assert (first.status(), first.info().merged_into) == ("dead", last.id)
    first.retry()
    assert (first.result(), first.info().merged_into, last.status()) == ("old", None, "dead")


def test_a_submitter_reads_no_value_and_no_error_of_the_task_that_ran_for_its_own(
    cluster: InMemoryCluster,
) -> None:
    own = save.options(key="unguessable:x").submit(1, "mine")
    other = save.submit(1, "fail")
    cluster.run_until_idle()
    whole = view(cluster.describe(own))
    shown = for_submitter(whole, is_open=True)
    assert ("secret" in repr(whole), "secret" in repr(shown)) == (True, False)
    assert (shown.state, shown.merged_into, shown.value) == ("dead", other.id, None)


def test_why_names_the_rate_or_the_task_that_a_value_waits_for(cluster: InMemoryCluster) -> None:
    limited = [export.submit("acme") for _ in range(2)][-1]
    failing = charge.submit(7, "fail")
    behind = book.submit(7, "next")
    cluster.advance("1s")
    assert (
        summary(cluster.describe(limited))[1]
        == 'It waits for the rate 1/h of tenant="acme", which allows the next start in about 60 minutes.'
    )
    assert summary(cluster.describe(behind))[1].startswith(
        f"It waits behind task {failing.id} for account=7, which has failed, and is tried again in "
    )
    assert cluster.why(failing)[-1] == "It holds back all later tasks for account=7."


def test_why_counts_down_to_the_next_start_of_a_value_unless_too_many_starts_are_kept(
    cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    export.submit("other")
    cluster.advance("20m")
    limited = [export.submit("acme") for _ in range(2)][-1]
    for _ in range(30):
        cluster.advance("1s")
    cluster.advance("30m")
    assert summary(cluster.describe(limited))[1].endswith("allows the next start in about 30 minutes.")
    monkeypatch.setattr(value_of_task, "STARTS_SEARCHED_MAX", 1)
    assert summary(cluster.describe(limited))[1].endswith("which is used up.")


def test_the_clock_moves_on_for_tasks_that_wait_for_the_rate_of_their_value(cluster: InMemoryCluster) -> None:
    began_ms = cluster.now_ms
    exports = [export.submit("acme") for _ in range(3)]
    book.submit(7, "fail")
    behind = book.submit(7, "next")
    cluster.advance("59m")
    assert [each.status() for each in exports] == ["executed", "waiting", "waiting"]
    cluster.run_until_idle()
    assert [each.status() for each in (*exports, behind)] == [*["executed"] * 3, "waiting"]
    assert (cluster.now_ms - began_ms) // 60_000 == 120  # not on to the end of the last start's hour


@pytest.mark.parametrize("is_flow", [False, True])
def test_why_names_the_dead_letter_that_blocks_a_dependent(cluster: InMemoryCluster, is_flow: bool) -> None:
    dead = book.submit(7, "fail")
    last = report.options(after=dead.with_children if is_flow else dead).submit()
    cluster.run_until_idle()
    assert cluster.why(last)[-1].startswith(
        f"It is blocked: task {dead.id} is a dead letter. It goes on after"
    )
    dead.close()
    assert cluster.why(last)[-1].startswith(
        f"It is blocked: task {dead.id} is a dead letter that was closed."
    )


def test_a_pause_does_not_hide_the_dead_letter_before_a_task(cluster: InMemoryCluster) -> None:
    dead = book.submit(7, "fail")
    behind = book.submit(7, "")
    cluster.run_until_idle()
    _, first, second = summary(msgspec.structs.replace(cluster.describe(behind), queue_paused=True))
    assert (f"task {dead.id}" in first, "queue resume" in second) == (True, True)


def test_only_a_dead_letter_that_holds_back_its_value_offers_to_close_it(cluster: InMemoryCluster) -> None:
    holding = book.submit(7, "fail")
    other = save.submit(1, "fail")
    cluster.run_until_idle()
    assert summary(cluster.describe(holding))[-1].endswith(f"`oncekeeper task close {holding.id}`.")
    assert summary(cluster.describe(other))[-1].endswith(f"oncekeeper task retry {other.id}")


def test_unique_tasks_that_were_read_before_the_claim_share_its_run(cluster: InMemoryCluster) -> None:
    tasks = [
        refresh.submit(1),
        refresh.options(key="second").submit(1),
        *refresh.submit_many([{"page": 1}] * 2),
    ]
    cluster.run_until_idle()
    assert [(each.status(), cluster.runs(each)) for each in tasks] == [
        ("executed", 1),
        *[("executed", 0)] * 3,
    ]


def test_a_debounced_task_waits_behind_the_run_that_is_in_doubt(cluster: InMemoryCluster) -> None:
    doubted = save.submit(1, "doubt")
    cluster.advance("2m")
    behind = save.submit(1, "next")
    cluster.advance("2m")
    assert f"It waits behind task {doubted.id} for doc=1, which is in doubt." in " ".join(cluster.why(behind))
    assert held(cluster) == [("doubt_first", 1, f"Task {doubted.id} holds back the later tasks for doc=1")]


def test_dead_letters_are_named_without_their_value_if_arguments_are_encrypted(
    cluster: InMemoryCluster,
) -> None:
    dead = book.submit(1, "fail")
    cluster.run()
    book.submit(2, "fail")
    cluster.run()
    assert held(cluster, False) == [
        ("dead_first", 2, f"Task {dead.id} holds back the later tasks for its value")
    ]


def test_a_long_retry_is_named_only_if_tasks_wait_behind_it_and_these_count_as_old(
    cluster: InMemoryCluster,
) -> None:
    charge.submit(1, "fail")
    first = charge.submit(2, "fail")
    submitted_ms = cluster.wall_ms
    book.submit(2, "next")
    cluster.advance(LONG_STALLS * STALL_MS / 1000 - 1)
    assert held(cluster) == []
    cluster.advance("2s")
    ((cause, tasks, detail),) = held(cluster)
    assert (cause, tasks, detail.split(". ")[0]) == (
        "long_first",
        1,
        f"Task {first.id} holds back the later tasks for account=2",
    )
    world = cluster._world
    heads, _ = _of_lines(world.log, [0, 1], 0, [])
    assert by_queue(world.ledger, heads, cluster.wall_ms) == {"default": submitted_ms}


def test_a_unique_task_that_the_log_has_lost_is_named_when_it_takes_submits_with_it(
    cluster: InMemoryCluster,
) -> None:
    cluster.run()
    lost = b"l" * 16
    rule = parse_rule(refresh.handler.per)
    name = refresh.handler.name
    (key,) = value_keys(rule, name, [b'{"page":1}'])
    cluster._world.propose((Admit(Ids(keys=(lost,)), name, rule, key, 0, (0,)),))
    refresh.options(key="behind").submit(1)
    cluster.advance(LONG_STALLS * STALL_MS / 1000 + 1)
    ((cause, _, detail),) = held(cluster)
    assert (cause, id_text(lost) in detail) == ("long_first", True)


def test_a_rule_is_listed_in_words() -> None:
    assert [rule_text(task.handler.per) for task in (book, export, report)] == [
        "for each account: in order",
        "for each tenant: rate 1/h",
        None,
    ]


@pytest.mark.parametrize("value", [7, -7, True, "7a", 'Bad "Tölz" \\ x', "state:dead"])
def test_the_search_of_a_value_finds_its_tasks_and_no_others(value: object) -> None:
    fields = {"account": value}, {"account": 77, "text": value}, {"text": "x", "account": value}
    bodies = tuple(json.dumps(each).encode() for each in fields)
    batch = TaskBatch(handler="shown.book", ids=Ids(((1, 3),)), bodies=bodies)
    search = value_search(parse_rule(book.handler.per), bodies[0])
    assert list(Terms(search).positions(batch)) == [2, 0]


@pytest.mark.parametrize(("waited_s", "text"), [(8, "old"), (14, "new")])
def test_a_unique_submit_does_not_expire_with_an_older_one(
    cluster: InMemoryCluster, waited_s: int, text: str
):
    cluster.pause()
    render.submit(1, "old")
    cluster.advance(waited_s)
    fresh = render.submit(1, "new")
    cluster.advance(8)
    cluster.resume()
    assert (fresh.result(), fresh.was_new is False) == (text, text == "old")


def test_a_retried_dead_letter_shows_the_newer_task_that_ran_in_its_place(cluster: InMemoryCluster):
    older = save.submit(1, "fail")
    cluster.advance("2m")
    newer = save.submit(1, "new")
    assert (newer.result(), older.status()) == ("new", "dead")
    older.retry()
    assert (older.result(), older.info().merged_into, cluster.runs(older)) == ("new", newer.id, 1)
