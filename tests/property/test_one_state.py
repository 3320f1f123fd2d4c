"""Every view says the same of a task: its page, lists, searches, counts, the tree, the graph and the test kit.

Real coordinators in the in-memory cluster move the tasks, and the views of a node read that cluster's ledger and
log.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from oncekeeper import App, Handle, InDoubt
from oncekeeper.chaos.simulation.mutants.plant import edit, wrap
from oncekeeper.chaos.testing.memory_cluster import InMemoryCluster
from oncekeeper.dedup.ids import TaskId, id_text, parse_id
from oncekeeper.errors import Refused
from oncekeeper.message import times
from oncekeeper.node.views.cluster.status import cluster_status
from oncekeeper.node.views.counts import census
from oncekeeper.node.views.counts.demand import count_demand
from oncekeeper.node.views.counts.queues import list_queues
from oncekeeper.node.views.graph import related_tasks
from oncekeeper.node.views.graph.graph import graph_of
from oncekeeper.node.views.graph.related_tasks import RelatedTasks
from oncekeeper.node.views.graph.tree import tree_of
from oncekeeper.node.views.search import search_waiting
from oncekeeper.node.views.search.search import search
from oncekeeper.node.views.search.wanted_tasks import PART_OF, WantedTasks
from oncekeeper.node.views.task import current_states, dependencies
from oncekeeper.node.views.task.lookup import gather
from oncekeeper.node.views.task.results import wait_until_ended
from oncekeeper.node.views.task.state import Reason, ShownState
from oncekeeper.node.views.task.task_facts import Facts
from oncekeeper.text.words import state_name
from tests.support.http_node import NOW_MS, FakeNode
from tests.support.searches import tries

app = App("views", retries=0)


def act(value: int, end: str = "") -> None:
    if end == "child":
        plain.options(delay="1h").submit(value)
    elif end:
        raise (InDoubt if end == "doubt" else ValueError)(end)


def handler(name: str, **options: Any) -> Any:
    return app.task(name=name, on_doubt="hold", **options)(act)


plain = handler("plain")
mail = handler("mail", queue="mail")
HANDLERS = [
    plain,
    mail,
    handler("soon_again", retries=1, retry_delay="30s"),
    handler("late_again", retries=1, retry_delay="1h", queue="mail"),
    handler("ordered", per="value", ordered=True, retries=1, retry_delay="30s"),
    handler("rated", per="value", rate="1/h"),
    handler("unique", unique="waiting"),
    handler("soon", per="value", debounce="58s"),
    handler("late", per="value", debounce="1h", queue="mail"),
]
LISTS = ("waiting", "delayed", "running", "suspect", "dead", "blocked", "paused", "retrying")


class Scene:
    def __init__(self, cluster: InMemoryCluster, node: FakeNode) -> None:
        self.cluster = cluster
        self.node = node
        self.world = cluster._world
        node.ledger, node.log, node.handlers, node.reports = (
            self.world.ledger,
            self.world.log,
            self.world.infos,
            {},
        )

    def check(self) -> list[Facts]:
        """Compares all views with the tasks' pages, and returns those."""
        self.node.records.add_attempts(self.world.attempts)
        self.node.records.add_events(self.world.events)
        return asyncio.run(self._check())

    async def _check(self) -> list[Facts]:
        everything = await self._listed(text="views.")
        pages = [await gather(self.node, parse_id(task)) for task, _ in everything]
        assert {page.id for page in pages} >= set(range(1, self.world.ledger.counts().allocated + 1))
        for page in pages:
            kit = self.cluster.describe(page.id)
            assert (kit.state, kit.reason) == (page.state, page.reason), "test kit"
        # When its lead fails, a merged task is cancelled. Only its page goes on showing the state of the lead.
        failed_leads = {page.id for page in pages if page.lead and page.standing.state == "cancelled"}
        labels = {page.id: "cancelled" if page.id in failed_leads else page.label for page in pages}
        names = {id_text(task_id): state_name(label) for task_id, label in labels.items()}
        assert everything == sorted(names.items()), "text search"
        assert set(await self._listed()) <= names.items(), "history"
        for page in pages:
            if page.id not in failed_leads:
                await self._check_relatives(page, labels)
        own = [page for page in pages if page.lead is None]
        for name in LISTS:
            wanted = sorted(id_text(page.id) for page in own if name in (page.state, page.label))
            listed = await self._listed(state=PART_OF.get(name, name), shown_as=name * (name in PART_OF))
            assert listed == [(task, names[task]) for task in wanted], f"list of {name}"
        await self._check_counts(own)
        return pages

    async def _listed(self, **filters: Any) -> list[tuple[str, str]]:
        rows = []
        after = ""
        while after is not None:
            page = await search(self.node, WantedTasks(limit=3, after=after, **filters), lambda *_: "")
            rows = rows + page.tasks
            after = page.next
        return sorted((row.id, row.state_name) for row in rows)

    async def _check_relatives(self, page: Facts, labels: dict[TaskId, str]) -> None:
        assert (await tree_of(self.node, page.id)).states == {page.state: 1}, "tree"
        assert await wait_until_ended(self.node, page.id, 0) == page.state, "result"
        for box in (await graph_of(self.node, RelatedTasks(), page.id)).boxes if page.after else ():
            ends = [[*map(parse_id, text.split("-"))] for text in box.ids]
            ids = [each for run in ends for each in (range(run[0], run[1] + 1) if run[1:] else run)]
            assert box.states == Counter(labels[each] for each in ids), "graph"

    async def _check_counts(self, pages: list[Facts]) -> None:
        states = Counter(page.state for page in pages)
        reasons = Counter(page.reason for page in pages if page.state is ShownState.WAITING)
        dependent = sum(Reason.DEPENDENCY in page.reason for page in pages)
        status = await cluster_status(self.node)
        counted = ("waiting", "delayed", "running", "suspect", "dead")
        assert [status.tasks[each] for each in counted] == [states[each] for each in counted], "status"
        assert (status.paused, status.dependent) == (reasons[Reason.PAUSE], dependent), "status"
        for row in (await list_queues(self.node)).queues:
            ours = Counter(page.state for page in pages if page.queue == row.queue)
            assert (row.waiting, row.delayed, row.running) == (*(ours[each] for each in counted[:3]),), (
                "queues"
            )
        demand = await count_demand(self.node, set())
        assert (demand.waiting, demand.running) == (reasons[Reason.NONE], states["running"]), "autoscaler"


@pytest.fixture
def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    node = FakeNode(tmp_path)
    start = datetime.fromtimestamp(NOW_MS / 1000, UTC)  # the history would prune older rows, in its own time
    with InMemoryCluster(nodes=2, partitions=3, start=start) as cluster, closing(node.records):
        monkeypatch.setattr(times, "time", SimpleNamespace(time_ns=lambda: cluster.wall_ms * 1_000_000))
        for module in census, dependencies, related_tasks:  # they give up after some time
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=float))
        cluster.use(app)
        yield Scene(cluster, node)


def submit_every_kind(cluster: InMemoryCluster) -> None:
    dead = plain.submit(0, "fail")
    later = plain.options(delay="1h").submit(0)
    plain.submit(0, "doubt")
    plain.options(delay="1h").submit(0).cancel()
    plain.options(after=plain.submit(0, "child").with_children).submit(0)
    for before in dead, later:
        mail.options(after=[plain.options(after=before).submit(0) for _ in range(5)]).submit(0)
    for each in HANDLERS[2:] * 2:
        each.submit(1, "fail")
    cluster.advance("10s")
    cluster.pause("mail")
    mail.submit(0)
    cluster.crash(plain, node=True)  # its task is running until the node's session lapses
    plain.submit(0)
    cluster.run()


def test_all_views_agree_in_every_state_and_for_every_reason(scene: Scene) -> None:
    submit_every_kind(scene.cluster)
    pages = scene.check()
    assert {ShownState.MERGED if page.lead else page.state for page in pages} == set(ShownState) - {
        ShownState.UNKNOWN
    }
    assert {reason for page in pages for reason in page.reason} == set(Reason)


@pytest.mark.thinned(3)
@pytest.mark.parametrize("seed", range(tries(40)))
def test_all_views_agree_whatever_has_happened(scene: Scene, seed: int) -> None:
    draw = random.Random(seed)
    cluster = scene.cluster
    tasks: list[Handle[None]] = [plain.submit(0, "child")]

    def submit() -> None:
        before = draw.choice(tasks)
        delay = {"delay": draw.choice(["1s", "1h"]), "when_due": draw.choice(["run", "enqueue"])}
        after = {
            "after": draw.choice([before, before.with_children]),
            "if_fails": draw.choice(["wait", "run"]),
        }
        options = draw.choice([{}, {}, {"key": f"k{len(tasks)}"}, delay, after, delay | after])
        end = draw.choice(["", "child", "fail", "fail", "doubt"])
        tasks.append(draw.choice(HANDLERS).options(**options).submit(draw.randrange(2), end))

    steps: list[Callable[[], object]] = [
        *[submit] * 6,
        lambda: draw.choice(tasks).cancel(),
        lambda: draw.choice(tasks).retry(),
        lambda: draw.choice(tasks).reschedule(delay=draw.choice(["0s", "2h"])),
        lambda: draw.choice([cluster.pause, cluster.resume])(draw.choice(["default", "mail"])),
        lambda: cluster.advance(draw.choice(["1s", "20s", "2m"])),
    ]
    for _ in range(4):
        for step in draw.choices(steps, k=8):
            with suppress(Refused):
                step()
        cluster.run()
        scene.check()


PLANTED = {
    "status": wrap(
        census, "statuses", lambda real, ledger, ids, known, now_ms: real(ledger, ids, known, now_ms + 60_000)
    ),
    "list of": wrap(
        search_waiting,
        "statuses",
        lambda real, ledger, ids, known, now_ms: real(ledger, ids, known._replace(queue=""), now_ms),
    ),
    "text search": edit(current_states, "_circumstances", "dependencies.reason(message)", "own.dependency"),
}


@pytest.mark.parametrize("view", PLANTED)
@pytest.mark.nightly
def test_a_view_that_overlooks_a_reason_is_caught(scene: Scene, view: str) -> None:
    submit_every_kind(scene.cluster)
    with PLANTED[view](), pytest.raises(AssertionError, match=f"^{view}"):
        scene.check()
