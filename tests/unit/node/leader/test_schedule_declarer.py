"""Of the application's versions that run, the newest says which schedules there are."""

from __future__ import annotations

import asyncio
import random
from functools import partial

import pytest
from msgspec.structs import replace

from oncekeeper.node.leader.declared_schedules import changes, declared
from oncekeeper.node.leader.schedule_declarer import CHANGES_MAX, LoadedCode, ScheduleDeclarer
from oncekeeper.node.remote.catalog import encode_code
from oncekeeper.node.remote.newest_handlers import newest_handlers
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Stale
from oncekeeper.raft.ledger.code_versions import RANKS_MAX
from oncekeeper.schedules import parse
from tests.support.http_node import handler
from tests.support.scheduled import START_MS, Leader, World
from tests.support.searches import tries


def code(app="shop", source="", **whens):
    """Each version has the handler `pay`."""
    infos = (handler(f"{app}.{name}", schedule=when, app=app) for name, when in ({"pay": ""} | whens).items())
    return LoadedCode({info.name: info for info in infos}, source)


OLD = code(both="every 2s", old="every 1s")
NEW = code(both="every 3s", new="every 1s")
OLD_TIMES = {"shop.both": "every 2s", "shop.old": "every 1s"}
NEW_TIMES = {"shop.both": "every 3s", "shop.new": "every 1s"}


class Deployment(World):
    """``kind``: "nodes" keep their names, "containers" get new ones, and "workers" are remote."""

    def __init__(self, kind="nodes", version=8):
        super().__init__(version)
        self.kind = kind
        self.sessions = {}
        self.declarers = {}
        self.notes = {}
        self.starts = 0
        self.leader = Leader(self)
        if kind == "workers":
            self.declarers["coordinator"] = self.declarer("coordinator", None)

    def declarer(self, node, own):
        async def propose(commands):
            return self.apply(*commands)

        def leads():
            return next(iter(self.declarers.values())) is declarer

        of_workers = partial(newest_handlers, self.ledger)
        own_code = own and (lambda: own)
        declarer = ScheduleDeclarer(
            self.ledger, node, lambda: self.now_ms, leads, own_code, of_workers, propose, self.notes
        )
        if own:
            declarer.handlers_changed(own.handlers)
        return declarer

    def start(self, name, own, queues=()):
        self.stop(name)
        self.starts += 1
        node = name if self.kind == "nodes" else f"{name}-{self.starts}"
        if self.kind == "workers":
            digest, handlers = encode_code(own.handlers.values(), ())
            join = c.Enlist(node, 1, 600_000, 0, queues, digest, handlers, source=own.source)
        else:
            self.declarers[name] = self.declarer(node, own)
            self.settle()
            join = c.Join(node, self.starts, 600_000, speaks=8)
        self.sessions[name] = self.apply(join)[0].session
        self.settle()

    def stop(self, name):
        if name in self.sessions:
            self.apply(c.Leave(self.sessions.pop(name)))
            self.declarers.pop(name, None)
            self.settle()

    def settle(self):
        async def turns():
            for each in [*self.declarers.values()][::-1]:
                await each.turn()

        asyncio.run(turns())

    def wait(self, seconds):
        self.now_ms += seconds * 1000
        asyncio.run(self.leader.driver.turn())

    def times(self):
        return {name: each.timetable.when for name, each in self.ledger.schedules.items()}

    def seconds(self, name):
        return [(at_ms - START_MS) // 1000 for at_ms in self.fired(name, 1000)]


@pytest.fixture(params=["nodes", "containers", "workers"])
def deploying(request):
    """In the middle of a deploy: `a` has the new code, and `b` the old one."""
    world = Deployment(request.param)
    world.start("a", OLD)
    world.start("b", OLD)
    assert world.times() == OLD_TIMES
    world.start("a", NEW)
    assert world.times() == NEW_TIMES
    return world


def test_a_restart_with_old_code_changes_nothing(deploying):
    before = dict(deploying.ledger.schedules)
    deploying.start("b", OLD)
    assert deploying.ledger.schedules == before
    deploying.start("b", NEW)
    deploying.ledger.restore(deploying.ledger.snapshot())
    deploying.start("straggler", OLD)
    assert deploying.ledger.schedules == before


def test_a_rollback_takes_effect_when_the_new_code_has_gone(deploying):
    deploying.start("b", NEW)
    deploying.start("a", OLD)
    assert deploying.times() == NEW_TIMES
    deploying.start("b", OLD)
    assert deploying.times() == OLD_TIMES


def test_a_restart_of_the_only_new_code_loses_no_firing(deploying):
    deploying.wait(2)
    deploying.stop("a")
    deploying.now_ms += 5000
    deploying.start("a", NEW)
    deploying.wait(1)
    assert (deploying.seconds("shop.new"), deploying.seconds("shop.both")) == ([*range(1, 9)], [3, 6])


def test_a_pause_and_a_decided_firing_outlast_the_absence_of_their_code(deploying):
    deploying.unwritable.add("default")
    deploying.wait(1)
    deploying.apply(c.PauseSchedule("shop.new", True, "ann", deploying.now_ms))
    deploying.start("a", NEW)
    deploying.unwritable.clear()
    deploying.wait(5)
    assert (deploying.ledger.schedules["shop.new"].paused, deploying.seconds("shop.new")) == (True, [1])


def test_code_that_comes_back_after_a_long_time_begins_anew(deploying, monkeypatch):
    monkeypatch.setattr("oncekeeper.raft.ledger.schedules.ASIDE_MS", 999)
    deploying.stop("a")
    deploying.apply(c.Advance("n1", 1000))
    deploying.now_ms += 10_000
    deploying.start("a", NEW)
    deploying.wait(1)
    assert deploying.seconds("shop.new") == [11]


def test_a_later_version_may_bring_back_what_an_earlier_one_had(deploying):
    deploying.start("b", OLD._replace(source="with a mended bug"))
    deploying.start("a", NEW)
    assert deploying.times() == OLD_TIMES


def test_another_application_leaves_the_schedules_alone(deploying):
    deploying.start("c", code("blog", publish="every 5s"))
    assert deploying.times() == NEW_TIMES | {"blog.publish": "every 5s"}
    deploying.stop("a")
    deploying.stop("b")
    assert deploying.times() == {"blog.publish": "every 5s"}
    deploying.wait(3)
    deploying.start("a", NEW)
    deploying.wait(1)
    assert deploying.seconds("shop.new") == [1, 2, 3, 4]


def test_a_schedule_that_was_removed_does_not_catch_up_when_it_is_added_again():
    world = Deployment()
    world.start("a", code(tick="every 1s"))
    world.start("a", code(tick=""))
    world.wait(5)
    world.start("a", code(tick="every 1s"))
    world.wait(1)
    assert world.seconds("shop.tick") == [6]


def test_newer_workers_of_other_queues_remove_nothing():
    world = Deployment("workers")
    world.start("a", OLD)
    world.start("b", code(), queues=("mail",))
    assert world.times() == OLD_TIMES


def test_a_node_that_has_no_application_any_more_leaves_the_schedules_to_the_workers():
    world = Deployment()
    world.start("a", NEW)
    world.start("a", None)
    world.kind = "workers"
    world.start("b", OLD)
    assert world.times() == OLD_TIMES


def test_a_leader_that_stood_still_undoes_nothing(deploying):
    seen = deploying.ledger.applied_index
    late = [replace(each, seen_index=seen) for each in changes(deploying.ledger, {}, "former leader", 1)]
    deploying.start("b", code(both="every 4s", new="every 1s"))
    assert deploying.apply(*late) == (Stale(), Stale())


def test_more_schedules_than_fit_into_a_proposal_are_put_at_once():
    world = Deployment()
    world.start("a", code(**{f"n{number}": "every 1h" for number in range(2 * CHANGES_MAX + 1)}))
    assert len(world.times()) == 2 * CHANGES_MAX + 1


def test_the_ledger_does_not_grow_with_the_deploys():
    world = Deployment("containers")
    for number in range(RANKS_MAX + 5):
        world.start("a", code(source=str(number)))
    state = world.ledger._state
    assert (len(state.ranks), len(state.node_codes), len(state.code_of)) == (RANKS_MAX + 1, 1, 1)


@pytest.mark.thinned(3)
@pytest.mark.parametrize("kind", ["nodes", "containers", "workers"])
@pytest.mark.parametrize("seed", range(tries(12)))
def test_after_any_starts_and_stops_the_newest_running_code_decides(kind, seed):
    draw = random.Random(seed)
    world = Deployment(kind)
    whens = ("", "every 1s", "every 2s")
    versions = [
        code(
            source=str(number),
            kept="every 1s",
            **{name: draw.choice(whens) for name in draw.sample("xyz", 2)},
        )
        for number in range(4)
    ]
    running = {"z": 0}
    seen = [0]
    world.start("z", versions[0])
    for _ in range(30):
        name = draw.choice("abcz")
        if draw.random() < 0.3 and running.keys() - {name}:
            world.stop(name)
            running.pop(name, None)
        else:
            running[name] = draw.randrange(4)
            seen.append(running[name])
            world.start(name, versions[running[name]])
        newest = versions[max(running.values(), key=seen.index)]
        assert world.times() == {
            name: info.schedule for name, info in newest.handlers.items() if info.schedule
        }
        world.wait(1)
    assert (world.seconds("shop.kept"), world.appended) == ([*range(1, 31)], len(world.messages))


@pytest.mark.parametrize("version", [7, 8])
def test_a_name_that_was_taken_by_hand_is_not_taken_over_and_the_node_says_so(version):
    world = Deployment(version=version)
    world.put("shop.a", "every 1h")
    world.start("n1", code(a="every 1s"))
    assert world.times() == {"shop.a": "every 1h"}
    assert "owned by people, by hand" in world.notes["schedule shop.a"]


def test_a_declared_schedule_runs_its_handler_in_its_queue_without_arguments():
    info = handler("shop.a", schedule="0 9 * * *", tz="Europe/Berlin", catch_up="all", queue="mail")
    ((timetable, _),) = declared({"shop.a": info}).values()
    assert (timetable.handler, timetable.queue, timetable.body) == ("shop.a", "mail", b"{}")
    assert (parse(timetable.when, timetable.zone), timetable.catch_up) == (
        parse("0 9 * * *", "Europe/Berlin"),
        "all",
    )


def test_until_the_upgrade_is_finished_the_code_that_started_last_decides():
    world = Deployment(version=7)
    world.put("by.hand", "every 1h")
    for name, own in zip("abc", (OLD, NEW, OLD), strict=True):
        world.start(name, own)
    assert world.times() == OLD_TIMES | {"by.hand": "every 1h"}
    world.stop("b")
    before = dict(world.ledger.schedules)
    world.apply(c.RaiseVersion(8, tuple(world.sessions.values())))
    world.settle()
    assert world.ledger.schedules == before


def test_a_declared_overlap_waits_for_version_6_and_a_note_says_so():
    world = Deployment(version=5)
    infos = {name: handler(name, schedule="every 1s", overlap="skip") for name in "ab"}
    world.start("n1", LoadedCode(infos, ""))
    assert list(world.notes.values()) == [
        'overlap="skip" of a, b has no effect until the upgrade is finished: oncekeeper cluster upgrade --finish'
    ]
    world.put("b", "every 2s", owner="code")  # by a node with later code
    world.apply(c.RaiseVersion(6, tuple(world.sessions.values())))
    world.settle()
    assert ([world.ledger.overlap(name).rule for name in infos], world.notes) == (["skip", "allow"], {})
