"""A node puts the runs of workflows in doubt before it uses a task log that has gone back."""

from unittest.mock import MagicMock, patch

import pytest

from oncekeeper.log.postgresql.listener import LogListener
from oncekeeper.log.postgresql.lives import Lives, Seen
from oncekeeper.node.session.log_loss import LogLossWatch
from oncekeeper.raft.ledger.commands import AllocateIds, TrustRuns
from oncekeeper.raft.ledger.versions import NEWEST
from tests.unit.node.session.test_generation import NOW_MS, Node, log_with_a_task


class Watched(Node):
    def __init__(self, log, file, former=None):
        super().__init__(log, version=NEWEST)
        self.has_lost_tasks = False
        self.driver = former.driver if former else self.driver
        guard = self.guard
        guard._ledger = self.driver.ledger
        guard._log.has_lost_tasks = lambda log: self.has_lost_tasks

        async def propose(commands):
            self.driver.do(*commands)

        guard._losses = LogLossWatch(file, guard._log, guard._ledger, propose, lambda: NOW_MS)

    async def doubts(self):
        await self.guard._compare()
        return self.driver.ledger.run_doubt.is_open


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_an_older_record_begins_the_doubt_once(tmp_path, is_restarted):
    node = Watched(log := log_with_a_task(is_settled=True), tmp_path / "progress")
    assert not await node.doubts()
    older = log.generation()
    node.driver.do(AllocateIds(10))
    node.driver.pass_ms(3_000)
    assert [await node.doubts(), await node.doubts()] == [False, False]
    node = Watched(log, tmp_path / "progress", node) if is_restarted else node
    with patch.object(log, "generation", return_value=older):
        node.has_majority = False
        assert (await node.doubts(), node.guard.is_sure) == (False, False)
        node.has_majority = True
        assert (await node.doubts(), node.guard.is_sure) == (True, True)
    node.driver.do(TrustRuns())
    assert not await node.doubts()


@pytest.mark.parametrize("has_lost_tasks", [False, True])
async def test_a_new_life_begins_the_doubt_only_if_it_lacks_tasks(tmp_path, has_lost_tasks):
    node = Watched(log := log_with_a_task(is_settled=True), tmp_path / "progress")
    await node.doubts()
    log.life = "second"
    node.has_lost_tasks = has_lost_tasks
    assert await node.doubts() == has_lost_tasks
    node.driver.do(TrustRuns())
    late = Watched(log, tmp_path / "other", node)
    late.has_lost_tasks = has_lost_tasks
    assert [await node.doubts(), await late.doubts()] == [False, False]


async def test_a_node_that_was_paused_does_not_begin_the_doubt_again(tmp_path):
    node = Watched(log := log_with_a_task(is_settled=True), tmp_path / "progress")
    await node.doubts()
    paused = Watched(log, tmp_path / "other", node)
    await paused.doubts()
    log.life = "second"
    node.has_lost_tasks = paused.has_lost_tasks = True
    assert await node.doubts()
    node.driver.do(TrustRuns())
    assert not await paused.doubts()


def test_a_restart_is_no_loss_after_the_log_was_replaced_by_a_shorter_one(tmp_path):
    Lives("old", []).write(tmp_path / "seen", {0: 5_000})
    log = MagicMock(seen=Seen(), lives=Lives("new", []), ends=lambda: {0: 7})
    listener = LogListener(log, tmp_path / "seen")
    listener._connect()
    log.lives = Lives("restarted", [(7, 10**7, 7)])
    assert not listener.has_lost_tasks(log)
