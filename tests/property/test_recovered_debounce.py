"""After a recovery from a backup's ledger, a debounced value's newest task still takes effect last."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import ids_of
from oncekeeper.dedup.suspects import WAS_OVERTAKEN
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.node.cluster.restored import RestoreNote
from oncekeeper.node.leader.task_requeuer import append_again, sort_parked
from oncekeeper.node.recovery.debounced_tasks import DebouncedTasks
from oncekeeper.node.recovery.recovery import Recovery
from oncekeeper.raft.ledger import suspects
from oncekeeper.raft.ledger.commands import Proposal, Rule, Verdict
from oncekeeper.worker.messages import Ended
from tests.property.test_value_lines import ValueWorld
from tests.support.coordinated import FakeNode
from tests.support.searches import tries

DEBOUNCED = ValueRule("account", debounce_ms=500, debounce_max_ms=2_000)
ACCOUNTS = (7, 8)


class RecoveredWorld(ValueWorld):
    """Nothing resolves a doubt but a person, who tells the truth, and follows the advice of `oncekeeper why`."""

    def __init__(self, seed, monkeypatch):
        super().__init__(seed, {"h": DEBOUNCED}, nodes=0, wall_ahead_ms=1_700_000_000_000)
        self.handlers["h"] = replace(self.handlers["h"], on_doubt="hold")
        self.took_effect = []
        self.crash_share = 0.0
        monkeypatch.setattr(FakeNode, "_run", lambda _, work, task_id: self._run(task_id))
        self.start("n1")
        while self.ledger.version < self.ledger.speaks:
            self.raise_version()

    def _run(self, task_id):
        crashes = self.random.random() < self.crash_share
        if not crashes or self.random.random() < 0.5:
            self.effects[task_id] += 1
            self.took_effect.append(task_id)
        return Ended.CRASHED if crashes else Ended.DONE

    def submit_some(self, count):
        for _ in range(count):
            delay_ms = self.random.choice((0, 0, 0, 1_500, 20_000))
            self.put("h", [self.random.choice(ACCOUNTS)], due_ms=delay_ms and self.wall_ms + delay_ms)
            self.work(self.random.choice((1, 2, 12)))

    def recover(self, backup, folder):
        self.nodes.pop("n1").kill()
        self.ledger.restore(backup)
        self.index = self.ledger.applied_index
        RestoreNote(folder).write(self.wall_ms)

        async def run(work):
            return work(self.log)

        async def propose(commands):
            self.index += 1
            return self.ledger.apply_proposal(
                self.index, Proposal(1, next(self._sequence), commands, self.wall_ms)
            )

        async def fire(*_):
            pass

        config = SimpleNamespace(node_id="n1", http="127.0.0.1:1", peers={"n1": None}, coordinate_only=False)
        parts = SimpleNamespace(run=run), SimpleNamespace(propose=propose)
        asyncio.run(Recovery(RestoreNote(folder), config, self.ledger, *parts, 100, fire).run(self.wall_ms))

    def resolve_one(self):
        doubtful = [each for each in self.value_of if self.ledger.describe(each).state == "suspect"]
        if doubtful:
            task_id = self.random.choice(doubtful)
            asked = [task_id]
            if self.ledger.describe(task_id).held_reason == WAS_OVERTAKEN:
                value = self.value_of[task_id]
                asked += [each for each in self.value_of if each > task_id and self.value_of[each] == value]
            is_done = any(self.effects[each] for each in asked)
            verdict = Verdict.EXECUTED if is_done else Verdict.NOT_EXECUTED
            self.propose((Rule(ids_of([task_id]), verdict, "ann"),))
        again, drop = sort_parked(self.ledger, [task for _, task in self.log.parked("suspect", 0, 100)])
        append_again(self.log, again, lambda _: None)
        self.log.drop_parked(drop)
        self.ledger.check_invariants()


def check_recovery(seed, monkeypatch, folder):
    world = RecoveredWorld(seed, monkeypatch)
    draw = world.random
    world.submit_some(draw.randrange(4))
    backup = world.ledger.snapshot()
    with monkeypatch.context() as lost_time:
        if draw.random() < 0.6:  # as if an earlier task kept the log's positions where they are
            lost_time.setattr(world.log, "commit", lambda *_: None)
        lost_time.setattr(world, "crash_share", draw.choice((0, 0.3)))
        world.submit_some(draw.randint(2, 6))
    world.recover(backup, folder)
    for _ in range(draw.randrange(3)):  # before any node has read the tasks
        world.resolve_one()
    world.start("n2")
    for _ in world.value_of:
        world.work(draw.choice((1, 10)))
        world.resolve_one()
    world.work(250)
    world.resolve_one()
    world.check_end()
    for account in ACCOUNTS:
        submitted = [each for each, value in world.value_of.items() if value == account]
        effects = [each for each in world.took_effect if each in submitted]
        assert (effects, effects[-1:]) == (sorted(set(effects)), submitted[-1:]), f"seed {seed}"


@pytest.mark.parametrize("seed", range(tries(80)))
def test_no_debounced_task_takes_effect_twice_or_after_a_newer_one(seed, monkeypatch, tmp_path):
    check_recovery(seed, monkeypatch, tmp_path)


async def forgets(*_):
    pass


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (suspects, "merge_overtaken", lambda *_: None),
        (DebouncedTasks, "admit_suspects", forgets),
        (DebouncedTasks, "admit_last_runs", forgets),
    ],
)
def test_that_notices_a_missing_step(owner, name, bug, monkeypatch, tmp_path):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match="seed"):
        [check_recovery(seed, monkeypatch, tmp_path) for seed in range(120)]
