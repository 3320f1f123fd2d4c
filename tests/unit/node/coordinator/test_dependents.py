"""Tasks that wait for other tasks (``after``) start once, and only when all tasks before them were executed."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import Ids, ids_of, united
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.waiting import dependents
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.claims import AFTER_SINCE
from oncekeeper.raft.ledger.commands import (
    Cancel,
    Claim,
    Join,
    Leave,
    PutQueue,
    Result,
    Revive,
    Rule,
    Settle,
    Settlement,
    Verdict,
)
from oncekeeper.worker.messages import Ended, Mode, Part, Report
from tests.support.coordinated import FakeNode, World, handler, run_schedule, settle_all
from tests.support.searches import tries

HANDLERS = {name: handler(name) for name in ("pay", "send")}


class WorldOfDependents(World):
    """Fails if a node starts a task before all tasks before it were executed."""

    def new_node(self, name: str, incarnation: int) -> FakeNode:
        return NodeOfDependents(self, name, incarnation)


class NodeOfDependents(FakeNode):
    def perform(self, effect: m.Effect) -> None:
        if isinstance(effect, m.Dispatch) and effect.work.mode is Mode.RUN:
            for task_id in effect.work.ids:
                before = AFTER.get(task_id, Ids())
                spans = self.world.ledger.classify(before)
                assert all(span.outcome is Outcome.EXECUTED for span in spans), (task_id, before, spans)
        super().perform(effect)


AFTER: dict[object, Ids] = {}


def submit(world: World, name: str, count: int, after: Ids = Ids(), **options: object) -> Ids:  # noqa: B008
    ids = world.submit(name, count, after=after, **options)  # type: ignore[arg-type]
    if not options.get("if_fails"):
        AFTER.update(dict.fromkeys(ids, after))
    return ids


def begin(world: World) -> FakeNode:
    AFTER.clear()
    node = world.start("n1")
    world.raise_version()
    return node


def work(world: World, ms: int = 5_000) -> None:
    """Lets all nodes do what they can in this time."""
    for _ in range(ms // 100):
        world.work_for_a_moment()


@pytest.mark.parametrize("seed", range(tries(20)))
def test_each_dependent_starts_once_and_only_after_the_tasks_before_it(seed: int) -> None:
    world = WorldOfDependents(seed, HANDLERS)
    begin(world)
    while seed % 3 and world.ledger.version < AFTER_SINCE:
        world.raise_version()
    if seed % 2:
        world.start("n2")
    draw = random.Random(seed)
    all_ids: list[Ids] = []
    for _ in range(25):
        before = united(
            Ids(
                tuple(
                    run
                    for ids in draw.sample(all_ids, min(len(all_ids), draw.randrange(4)))
                    for run in ids.runs
                )
            )
        )
        due_ms = draw.choice((0, 0, 0, 9_000))
        all_ids.append(
            submit(world, draw.choice(("pay", "send")), draw.choice((1, 1, 7)), before, due_ms=due_ms)
        )
    world.read()
    run_schedule(world, 900, kills=0.01)
    settle_all(world)
    assert world.effects == {task_id: 1 for ids in all_ids for task_id in ids}


def test_a_dependent_of_a_cancelled_task_waits_and_goes_on_when_that_is_retried() -> None:
    world = WorldOfDependents(1, HANDLERS)
    begin(world)
    world.propose((Cancel(paid := submit(world, "pay", 1), "eve"),))
    sent = submit(world, "send", 3, paid)
    others = submit(world, "pay", 5)
    work(world)
    assert set(world.effects) == set(others)
    assert world.log.committed() == world.log.ends()  # it holds up nothing
    batch = world.log.find(next(iter(paid)))[0].batch
    world.propose((Revive(paid, "eve"),))
    world.log.append([batch])
    work(world)
    assert world.effects == dict.fromkeys((*paid, *sent, *others), 1)


def test_if_fails_decides_what_a_dependent_does_after_a_failure() -> None:
    world = WorldOfDependents(1, HANDLERS)
    begin(world)
    world.propose((Cancel(paid := submit(world, "pay", 1), "eve"),))
    stays = submit(world, "send", 2, paid, if_fails="cancel")
    last = submit(world, "send", 1, stays, if_fails="cancel")
    runs = submit(world, "send", 2, paid, if_fails="run")
    work(world)
    assert world.effects == dict.fromkeys(runs, 1)
    assert {world.ledger.describe(task_id).state for task_id in (*stays, *last)} == {"cancelled"}
    assert world.ledger.describe(next(iter(last))).by == f"the failure of task {next(reversed(list(stays)))}"


def test_a_new_owner_finds_the_dependents_that_the_former_one_stored() -> None:
    world = WorldOfDependents(1, HANDLERS)
    node = begin(world)
    world.propose((Cancel(paid := submit(world, "pay", 1), "eve"),))
    sent = submit(world, "send", 3, paid)
    work(world)
    batch = world.log.find(next(iter(paid)))[0].batch
    node.kill()
    world.pass_time(10_000)
    world.propose((Revive(paid, "eve"),))
    world.log.append([batch])
    world.start("n2")
    settle_all(world)
    assert world.effects == dict.fromkeys((*paid, *sent), 1)


def test_a_dependent_that_a_recovery_has_put_in_doubt_still_waits_for_a_keyed_task() -> None:
    world = WorldOfDependents(1, HANDLERS)
    paid = ids_of([b"p" * 16])
    AFTER.clear()
    sent = submit(world, "send", 1, paid)
    (joined,) = world.propose((Join("recovery", 1, 60_000, False, ""),))
    world.propose(
        (Claim(joined.session, sent), Leave(joined.session), Rule(sent, Verdict.NOT_EXECUTED, "eve"))
    )
    assert world.ledger.describe(next(iter(sent))).why == "ruled"
    world.start("n1")
    work(world)
    assert not world.effects
    world.submit_keys("pay", list(paid))
    work(world)
    assert world.effects == dict.fromkeys((*paid, *sent), 1)


def test_a_group_of_many_is_looked_at_a_few_times(monkeypatch: pytest.MonkeyPatch) -> None:
    world = WorldOfDependents(1, HANDLERS)
    begin(world)
    group = submit(world, "pay", 400)
    last = submit(world, "send", 1, group)
    looks: list[object] = []
    look = dependents.look_before
    monkeypatch.setattr(dependents, "look_before", lambda *given: looks.append(given) or look(*given))
    work(world, 20_000)
    assert world.effects == dict.fromkeys((*group, *last), 1)
    assert 0 < len(looks) < 60


@pytest.mark.parametrize(("if_fails", "state"), [("run", "executed"), ("cancel", "cancelled")])
def test_a_dependent_with_a_short_delay_does_not_ask_for_ever_after_a_failure(
    if_fails: str, state: str
) -> None:
    world = WorldOfDependents(1, HANDLERS)
    begin(world)
    world.propose((Cancel(paid := submit(world, "pay", 1), "eve"),))
    now_ms = world.wall_ms
    sent = submit(world, "send", 1, paid, if_fails=if_fails, due_ms=now_ms + 500, submitted_ms=now_ms)
    work(world)
    assert world.ledger.describe(next(iter(sent))).state == state


def test_a_node_without_a_session_forgets_the_dependents_of_partitions_that_it_loses() -> None:
    world = WorldOfDependents(1, HANDLERS)
    node = begin(world)
    world.propose((Cancel(paid := submit(world, "pay", 1), "eve"),))
    submit(world, "send", 3, paid)
    work(world)
    node.feed(m.SessionLost())
    node.feed(m.TasksEnded(paid))
    node.feed(m.Assigned({}))
    node.feed(m.SessionBegan(node.session))
    assert (list(node.coordinator.in_hand()), node.coordinator.partition_views()) == ([], [])


def test_a_dependent_is_not_cancelled_if_the_failed_task_was_retried_while_the_node_had_no_session() -> None:
    world = WorldOfDependents(1, HANDLERS)
    node = begin(world)
    paid = submit(world, "pay", 1)
    submit(world, "send", 1, paid, if_fails="cancel")
    node.feed(m.MoreToRead(None))
    node.feed(m.SessionLost())
    node.asked.clear()
    world.propose((Cancel(paid, "eve"),))
    world.propose((Revive(paid, "eve"),))
    node.feed(m.SessionBegan(node.session))
    assert not any(isinstance(command, Cancel) for asked in node.asked for command in asked.commands)


def chain_of_two() -> tuple[World, FakeNode, Ids, Ids]:
    """Returns when the first task runs."""
    world = WorldOfDependents(1, HANDLERS)
    node = begin(world)
    while world.ledger.version < AFTER_SINCE:
        world.raise_version()
    paid = submit(world, "pay", 1)
    sent = submit(world, "send", 1, paid)
    world.read()
    node.answer_all()
    return world, node, paid, sent


def test_a_dependent_is_claimed_in_the_entry_that_settles_the_task_before_it() -> None:
    _, node, _, sent = chain_of_two()
    node.work_one()
    node.answer_one()
    assert [work.ids for work, _ in node.works] == [sent]


def test_that_holds_also_after_a_worker_has_once_refused_another_task() -> None:
    world = WorldOfDependents(1, {**HANDLERS, "pay": replace(HANDLERS["pay"], takes="some types")})
    node = begin(world)
    while world.ledger.version < AFTER_SINCE:
        world.raise_version()
    refused = submit(world, "pay", 1)
    world.read()
    node.answer_all()
    node.feed(m.Reported((Report(node.works.popleft()[0].number, (Part(0, 1, Ended.INVALID),), 0, 0, 0, 0),)))
    for _ in range(5):
        world.work_for_a_moment()
    assert world.effects == dict.fromkeys(refused, 1)
    sent = submit(world, "send", 1, submit(world, "pay", 1))
    world.read()
    node.answer_all()
    node.work_one()
    node.answer_one()
    assert [work.ids for work, _ in node.works] == [sent]


def test_that_claim_fails_with_the_settlement() -> None:
    world, node, paid, sent = chain_of_two()
    fence = node.works[0][0].fence
    node.work_one()
    world.propose((Settle(node.session, (Settlement(fence, paid, Result.DEAD),)),))
    work(world)
    assert [span.outcome for span in world.ledger.classify(sent)] == [Outcome.NEW]


@pytest.mark.parametrize("is_paused", [False, True])
def test_a_cancel_or_a_pause_stops_the_next_task_of_a_chain(is_paused: bool) -> None:
    world, _, paid, sent = chain_of_two()
    world.propose((PutQueue("default", True) if is_paused else Cancel(sent, "eve"),))
    work(world)
    assert world.effects == dict.fromkeys(paid, 1)
