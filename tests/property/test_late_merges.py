"""A task is merged only into one that will start, and older arguments never run last."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import ids_of
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.node.coordinator import claimer
from oncekeeper.raft.ledger import last_runs
from oncekeeper.raft.ledger.cancel_causes import EXPIRED
from oncekeeper.raft.ledger.commands import AllocateIds, Cancel, Expire, PutQueue, Revive
from oncekeeper.worker.messages import Ended
from tests.property.test_value_lines import ValueWorld, never_fails
from tests.support.coordinated import FakeNode

WAITING, UNFINISHED = (ValueRule("account", unique=kind) for kind in ("waiting", "unfinished"))
DEBOUNCED = ValueRule("account", debounce_ms=200, debounce_max_ms=900)


def world_of(rule, **declared):
    world = ValueWorld(1, {"app.sync": rule}, nodes=1)
    world.handlers["app.sync"] = replace(world.handlers["app.sync"], **declared)
    world.start("n1")
    return world


def put(world, value=7, **options):
    (task_id,) = world.put("app.sync", [value], **options)
    return task_id


def pause(world, is_paused=True):
    world.propose((PutQueue("default", is_paused),))


def retry(world, task_id):
    world.propose((Revive(ids_of([task_id])),))
    world.log.append([world.log.find(task_id)[0].batch])
    world.read()


def states(world, *ids):
    return [world.ledger.describe(each).state for each in ids]


# --- expiry -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("rule", [WAITING, UNFINISHED])
def test_a_task_that_has_expired_stands_for_no_new_one(monkeypatch, rule):
    never_fails(monkeypatch)
    world = world_of(rule, expires_ms=1_000)
    pause(world)
    old = put(world)
    world.work(15)
    fresh = put(world)
    world.work(1)
    pause(world, False)
    world.check_end()
    assert (world.starts_of(7), world.ledger.describe(old).by) == ([fresh], EXPIRED)


@pytest.mark.parametrize("has_new_owner", [False, True])
@pytest.mark.parametrize(("moments", "state"), [(7, "executed"), (12, "cancelled")])
@pytest.mark.parametrize("rule", [WAITING, UNFINISHED])
def test_a_task_expires_with_the_last_one_that_it_stands_for(
    monkeypatch, rule, moments, state, has_new_owner
):
    never_fails(monkeypatch)
    world = world_of(rule, expires_ms=1_000)
    pause(world)
    old = put(world)
    world.work(7)
    fresh = put(world)
    world.work(moments)
    if has_new_owner:
        world.start("n1")
    pause(world, False)
    world.check_end()
    assert (states(world, old, fresh), world.starts_of(7)) == ([state] * 2, [old] * (state == "executed"))


def test_an_expiry_that_was_decided_before_a_merge_cancels_neither_task(monkeypatch):
    never_fails(monkeypatch)
    world = world_of(WAITING, expires_ms=1_000)
    pause(world)
    old = put(world)
    alone = put(world, 8)
    world.work(7)
    fresh = put(world)
    world.work(5)
    world.propose((Expire(ids_of([old, alone]), world.wall_ms - 1_000),))
    assert states(world, old, fresh, alone) == ["new", "merged", "cancelled"]


def remove_rule(world):
    world.handlers["app.sync"] = replace(world.handlers["app.sync"], per="")
    world.start("n1")


@pytest.mark.parametrize("lead", [0, 1])
def test_after_its_rule_was_removed_only_the_task_that_stands_for_a_newer_one_runs(monkeypatch, lead):
    never_fails(monkeypatch)
    world = world_of(WAITING, expires_ms=1_000)
    with monkeypatch.context() as busy:  # no worker is free, so the tasks wait in the log, as one batch
        busy.setattr(claimer.Claimer, "_gather_claims", lambda self: ([], []))
        old = world.put("app.sync", [0, 1], per="")
        world.work(7)
        fresh = put(world, lead)
        world.work(5)
    world.slots = {"cpu": 64}  # so many that the node takes both tasks at once
    remove_rule(world)
    world.check_end()
    assert states(world, old[lead], fresh, old[1 - lead]) == ["executed", "executed", "cancelled"]


def test_after_its_rule_was_removed_a_merge_that_the_replica_lacks_still_stops_an_expiry(monkeypatch):
    never_fails(monkeypatch)
    world = world_of(WAITING, expires_ms=1_000)
    pause(world)
    old = put(world, per="")
    world.work(7)
    fresh = put(world)
    world.work(5)
    remove_rule(world)
    lagging = [True]
    has_expired = claimer.has_expired
    monkeypatch.setattr(
        claimer, "has_expired", lambda *given: lagging.pop() if lagging else has_expired(*given)
    )
    pause(world, False)
    world.check_end()
    assert states(world, old, fresh) == ["executed", "executed"]


@pytest.mark.parametrize(("delay_ms", "runs"), [(600, "old"), (30_000, "fresh")])
def test_an_unfinished_task_stands_for_a_new_one_only_if_its_retry_comes_in_time(monkeypatch, delay_ms, runs):
    def run(node, work, task_id):
        node.world.effects[task_id] += (is_done := len(node.world.started) > 1)
        return Ended.DONE if is_done else Ended.RAISED

    monkeypatch.setattr(FakeNode, "_run", run)
    world = world_of(UNFINISHED, expires_ms=2_000, retry_delay_ms=delay_ms, retry_delay_ms_max=delay_ms)
    tasks = {"old": put(world)}
    world.work(2)
    tasks["fresh"] = put(world)
    world.check_end()
    assert (+world.effects, states(world, tasks["fresh"])) == ({tasks[runs]: 1}, ["executed"])


def test_a_debounced_task_does_not_expire_before_a_delayed_one_that_it_stands_for(monkeypatch):
    never_fails(monkeypatch)
    world = world_of(DEBOUNCED, expires_ms=1_000)
    pause(world)
    delayed = put(world, due_ms=world.wall_ms + 1_200)
    newer = put(world)
    world.work(16)
    pause(world, False)
    world.check_end()
    assert (states(world, delayed, newer), world.starts_of(7)) == (["executed"] * 2, [newer])


@pytest.mark.parametrize("rule", [WAITING, UNFINISHED, DEBOUNCED])
@pytest.mark.parametrize("is_first", [False, True])
def test_no_task_is_cancelled_because_the_task_before_another_one_fails(monkeypatch, rule, is_first):
    never_fails(monkeypatch)
    world = world_of(rule)
    parent = ids_of([world.propose((AllocateIds(1),))[0].start])
    pause(world)
    tasks = [put(world, after=parent, if_fails="cancel") if at == is_first else put(world) for at in range(2)]
    world.work(3)
    world.propose((Cancel(parent, "ann"),))
    pause(world, False)
    world.check_end()
    assert (world.starts_of(7), states(world, tasks[is_first])) == ([tasks[not is_first]], ["cancelled"])


# --- debounce -----------------------------------------------------------------------------------------------------


def late_task(world, failing, why):
    """Submits a task that cannot run now. Returns it, and what lets it go on."""
    if why == "after":
        parent = ids_of([world.propose((AllocateIds(1),))[0].start])
        return put(world, after=parent, if_fails="run"), lambda: world.propose((Cancel(parent, "ann"),))
    if why in ("run", "enqueue"):
        return put(world, due_ms=world.wall_ms + 4_000, then=why), lambda: world.work(40)
    task_id = put(world)
    if why == "dead":
        failing.add(task_id)
    elif why == "cancelled":
        world.work(1)
    if why != "dead":
        world.propose((Cancel(ids_of([task_id]), "ann"),))
    world.work(6)
    failing.clear()
    return task_id, lambda: retry(world, task_id)


WHYS = ["after", "run", "enqueue", "dead", "cancelled", "cancelled at once"]


@pytest.mark.parametrize("newer_is", ["executed", "running", "waiting"])
@pytest.mark.parametrize("why", WHYS)
def test_an_older_debounced_task_is_merged_into_a_newer_one(monkeypatch, why, newer_is):
    never_fails(monkeypatch, failing := set())
    world = world_of(DEBOUNCED)
    older, go_on = late_task(world, failing, why)
    pause(world, newer_is == "waiting")
    newer = put(world)
    with monkeypatch.context() as slow:
        if newer_is == "running":
            slow.setattr(world, "work_for_a_moment", lambda: _all_but_work(world))
        world.work(6)
        assert states(world, newer) == [{"running": "claimed", "waiting": "new"}.get(newer_is, newer_is)]
        go_on()
        world.work(6)
    pause(world, False)
    world.check_end()
    assert (+world.effects, states(world, older)) == ({newer: 1}, ["executed"])
    assert world.ledger.leads_of(ids_of([older])) == [newer]


def _all_but_work(world):
    world.read()
    world.nodes["n1"].answer_all()
    world.pass_time(100)


@pytest.mark.parametrize("other", ["none", "older", "dead", "another value"])
@pytest.mark.parametrize("why", WHYS)
def test_a_late_debounced_task_runs_unless_a_newer_one_has_taken_effect(monkeypatch, why, other):
    never_fails(monkeypatch, failing := set())
    world = world_of(DEBOUNCED)
    if other == "older":
        put(world)
        world.work(6)
    late, go_on = late_task(world, failing, why)
    if other == "dead":
        failing.add(put(world))
    elif other == "another value":
        put(world, 8)
    world.work(6)
    go_on()
    world.check_end()
    assert (world.starts_of(7)[-1], world.effects[late]) == (late, 1)


@pytest.mark.parametrize("has_effect", [False, True])
def test_a_retried_task_runs_exactly_if_the_newer_one_that_was_told_to_stop_does_not(monkeypatch, has_effect):
    never_fails(monkeypatch, failing := set())
    world = world_of(DEBOUNCED)
    older, go_on = late_task(world, failing, "cancelled")
    newer = put(world)
    with monkeypatch.context() as slow:
        slow.setattr(world, "work_for_a_moment", lambda: _all_but_work(world))
        world.work(6)
        world.propose((Cancel(ids_of([newer]), "ann", running=True),))
        go_on()
        world.work(6)
    if not has_effect:
        failing.add(newer)
    world.check_end()
    assert (states(world, older), world.effects[older]) == (["executed"], int(not has_effect))


def test_a_delayed_task_is_not_merged_into_an_older_one_that_a_retry_has_put_behind_it(monkeypatch):
    never_fails(monkeypatch, failing := set())
    world = world_of(DEBOUNCED)
    older, go_on = late_task(world, failing, "dead")
    newer = put(world, due_ms=world.wall_ms + 3_000)
    go_on()
    world.check_end()
    assert world.starts_of(7) == [older, older, newer]


@pytest.mark.parametrize("delay_ms", [0, 300])
def test_a_submit_from_a_slow_clock_is_not_taken_for_an_older_one(monkeypatch, delay_ms):
    never_fails(monkeypatch)
    world = world_of(DEBOUNCED)
    first = put(world)
    world.work(6)
    second = put(world, submitted_ms=1, due_ms=delay_ms and world.wall_ms + delay_ms)
    world.check_end()
    assert world.starts_of(7) == [first, second]


@pytest.mark.parametrize("why", WHYS[:-1])
def test_the_last_run_of_a_value_with_a_late_task_outlasts_those_of_other_values(monkeypatch, why):
    monkeypatch.setattr(last_runs, "RECENT_MAX", 2)
    never_fails(monkeypatch, failing := set())
    world = world_of(DEBOUNCED)
    _, go_on = late_task(world, failing, why)
    newer = put(world)
    world.work(6)
    world.put("app.sync", list(range(10, 30)))
    world.work(6)
    world.ledger.restore(world.ledger.snapshot())
    go_on()
    world.check_end()
    assert (world.starts_of(7)[-1], len(world.ledger.values.last_runs)) == (newer, 1 + 2)
