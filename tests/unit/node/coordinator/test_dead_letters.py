"""``on_dead`` is told once of each dead letter, whenever its node dies, and of no other task."""

from __future__ import annotations

import msgspec
import pytest

from oncekeeper.dedup.ids import ids_of, keyed_id
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.defaults import LogDefaults
from oncekeeper.message.wire import decode_task
from oncekeeper.node.leader.task_requeuer import append_again
from oncekeeper.raft.ledger.commands import Cancel, Leave, Revive, Rule, Verdict
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended
from tests.support.coordinated import FakeNode, World, handler, run_schedule, settle_all
from tests.support.searches import tries


class Shop(World):
    """Its tasks always fail for good."""

    def __init__(self, on_doubt, version=NEWEST, seed=1, tasks=1):
        super().__init__(
            seed, {"app.pay": handler("app.pay", on_doubt), "app.on_dead": handler("app.on_dead")}
        )
        self.start("n1")
        while self.ledger.version < version:
            self.raise_version()
        self.ids = self.submit("app.pay", tasks)

    def fail_and_lose_the_node(self):
        """The letter and its notice are stored, but the ledger never hears of the failure."""
        node = self.nodes["n1"]
        while not node.works:
            self.pass_time(100)
            self.read()
            node.answer_all()
        while node.works:
            node.work_one()
        (dead,) = self.ids
        self.notices = [keyed_id("default", f"oncekeeper/dead/{dead}/{self.ledger.describe(dead).fence}")]
        assert [task.kind for task in self.log.find_parked(self.ids)] == ["dead"]
        node.kill()
        self.propose((Leave(node.session),))
        node = self.nodes["n1"] = self.new_node("n1", node.incarnation + 1)
        node.join()

    def wait_for_a_person(self):
        """Goes on until the task is held, and only its notices wait, in the store."""
        for _ in range(100):
            run_schedule(self, 20, 0)
            self.pass_time(500)
            if self.ledger.counts().held and self.unsettled() == sum(self.log.delays.counts().values()):
                return
        raise AssertionError(f"{self.unsettled()} tasks are unsettled: {self.ledger.counts()}")

    def free(self, command):
        self.propose((command,))
        append_again(self.log, self.log.find_parked(self.ids), self.tell_grown)

    def told(self):
        """Returns how many notices have run in the end."""
        settle_all(self)
        self.ledger.check_invariants()
        return len(+self.effects)


@pytest.fixture(autouse=True)
def only_notices_succeed(monkeypatch):
    def run(node, work, task_id):
        node.world.effects[task_id] += work.handler == "app.on_dead"
        return Ended.DONE if work.handler == "app.on_dead" else Ended.INVALID

    monkeypatch.setattr(FakeNode, "_run", run)


@pytest.mark.parametrize("losses", [1, 2])
def test_a_task_that_dies_again_at_another_place_of_the_log_is_told_once(losses):
    shop = Shop("hold")
    for _ in range(losses):
        shop.fail_and_lose_the_node()
        shop.wait_for_a_person()
        shop.free(Rule(shop.ids, Verdict.NOT_EXECUTED, "ann", "it has failed"))
    assert (shop.told(), shop.ledger.counts().dead) == (1, 1)


def test_a_task_whose_failure_the_ledger_has_not_heard_is_not_told_while_it_is_in_doubt():
    shop = Shop("hold")
    shop.fail_and_lose_the_node()
    shop.wait_for_a_person()
    assert (+shop.effects, shop.ledger.counts().dead) == ({}, 0)


@pytest.mark.parametrize("end", ["executed", "cancelled"])
def test_nor_is_it_told_if_it_ends_in_another_way(end):
    shop = Shop("hold")
    shop.fail_and_lose_the_node()
    shop.wait_for_a_person()
    verdict = Verdict.EXECUTED if end == "executed" else Verdict.NOT_EXECUTED
    shop.propose((Rule(shop.ids, verdict, "ann", "I have looked"), Cancel(shop.ids, "ann")))
    assert (shop.told(), shop.ledger.describe(*shop.ids).state) == (0, end)
    (notice,) = shop.notices
    assert shop.ledger.describe(notice).state == "executed"  # it does not wait for ever


@pytest.mark.parametrize("version", [NEWEST, 7])
def test_a_task_that_was_cancelled_instead_is_told_if_it_dies_after_a_retry(version):
    shop = Shop("rerun", version)
    shop.fail_and_lose_the_node()
    shop.propose((Rule(shop.ids, Verdict.NOT_EXECUTED, "ann", "I have looked"), Cancel(shop.ids, "ann")))
    node = shop.nodes["n1"]
    for _ in range(10):
        shop.pass_time(100)
        shop.read()
        node.answer_all()
        while node.works:
            node.work_one()
    assert shop.ledger.counts().executed == 1  # the notice
    node.kill()  # before it has committed its position, so the task runs again at the same place of the log
    shop.propose((Leave(node.session), Revive(shop.ids, "ann")))
    assert (shop.told(), shop.ledger.counts().dead) == (1, 1)


def test_a_notice_that_may_run_in_place_of_others_is_never_left_out():
    shop = Shop("hold")
    rule = ValueRule("letter.handler", debounce_ms=10_000, debounce_max_ms=60_000)
    shop.handlers["app.on_dead"] = msgspec.structs.replace(handler("app.on_dead"), per=rule.text)
    shop.nodes["n1"].kill()
    shop.propose((Leave(shop.nodes["n1"].session),))
    shop.start("n1")
    for _ in range(10):
        shop.work_for_a_moment()
    shop.ids = shop.submit("app.pay", 1)
    shop.fail_and_lose_the_node()
    shop.propose((Rule(shop.ids, Verdict.EXECUTED, "ann", "I have looked"),))
    assert (shop.told(), shop.ledger.counts().dead) == (1, 1)


@pytest.mark.parametrize("version", [NEWEST, 7])
def test_so_is_one_that_dies_again_at_the_same_place_and_again_after_a_retry(version):
    shop = Shop("rerun", version)
    shop.fail_and_lose_the_node()
    assert (shop.told(), shop.ledger.counts().dead) == (1, 1)
    shop.free(Revive(shop.ids, "ann"))
    assert (shop.told(), shop.ledger.counts().dead) == (2, 1)


@pytest.mark.thinned(2)
@pytest.mark.parametrize("seed", range(tries(8)))
def test_each_dead_letter_is_told_once_whatever_dies(seed):
    shop = Shop("rerun", seed=seed, tasks=100)
    shop.start("n2")
    for _ in range(150):
        run_schedule(shop, 20, 0.02)
        # The leader appends a parked task again while it is in doubt.
        in_doubt = ids_of(each for each in shop.ids if shop.ledger.describe(each).state == "suspect")
        shop.log.append([decode_task(task.message) for task in shop.log.find_parked(in_doubt)])
        shop.read()
    assert (shop.told(), shop.ledger.counts().dead) == (100, 100)


def test_the_expiry_of_a_notice_counts_from_when_its_task_became_a_dead_letter(monkeypatch):
    monkeypatch.setattr(FakeNode, "costs", LogDefaults.costs)  # as on Kafka, the second notice is skipped
    shop = Shop("hold")
    shop.handlers["app.on_dead"] = msgspec.structs.replace(handler("app.on_dead"), expires_ms=3_600_000)
    shop.fail_and_lose_the_node()
    shop.wait_for_a_person()
    shop.wall_ahead_ms += 7_200_000
    shop.free(Rule(shop.ids, Verdict.NOT_EXECUTED, "ann", "it has failed"))
    assert (shop.told(), shop.ledger.counts().dead) == (1, 1)
