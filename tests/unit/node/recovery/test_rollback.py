"""What a node concludes from the log's note about its own store."""

from __future__ import annotations

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from oncekeeper.errors import LogUnusable
from oncekeeper.log.generation import Generation, StoreEnd
from oncekeeper.node.cluster.incarnation import Incarnations
from oncekeeper.node.cluster.restored import RestoreNote
from oncekeeper.node.recovery.rollback import LEADERLESS_MS, NoWholeMajority, RollbackWatch


def watch_of(folder, end=None, *, is_container=False):
    """Without ``end``, the log cannot be reached. The node has met all others, and there is no leader."""

    async def run_urgent(work):
        if end is None:
            raise LogUnusable("out of reach")
        return work(SimpleNamespace(generation=lambda: Generation(stores={"n1": end})))

    parts = SimpleNamespace(
        config=SimpleNamespace(node_id="n1"),
        restore_note=RestoreNote(folder, is_awaited=is_container),
        incarnations=Incarnations(folder),
        log=SimpleNamespace(run_urgent=run_urgent),
        clock=SimpleNamespace(monotonic_ms=itertools.count(0, LEADERLESS_MS).__next__),
    )
    replica = SimpleNamespace(
        config=SimpleNamespace(members=SimpleNamespace(all=("n1", "n2", "n3"))),
        least_index=0,
        is_rolled_back=True,
        status=lambda: SimpleNamespace(leader=None, links={"n2": True, "n3": True}),
    )
    return RollbackWatch(parts, replica, lambda: 0, {})


async def least_index(watch):
    await watch.compare()
    return watch.replica.least_index


async def test_a_note_counts_unless_the_directory_has_had_a_later_run(tmp_path):
    run = Incarnations(tmp_path).next()
    found = [await least_index(watch_of(tmp_path, StoreEnd(each, 70))) for each in (run - 1, run, run + 1)]
    assert found == [1, 70, 70]


async def test_a_node_keeps_its_vote_if_the_log_is_out_of_reach_or_a_recovery_follows(tmp_path):
    run = Incarnations(tmp_path).next()
    assert await least_index(watch_of(tmp_path)) == 0
    RestoreNote(tmp_path).write(1)
    assert await least_index(watch_of(tmp_path, StoreEnd(run, 70))) == 0


async def test_without_a_leader_a_node_exits_but_a_container_stays_up(tmp_path):
    watch = watch_of(tmp_path, is_container=True)
    waiting = asyncio.ensure_future(watch.run())
    with pytest.raises(NoWholeMajority, match="oncekeeper cluster recover"):
        await watch_of(tmp_path).run()
    assert not waiting.done()
    assert "oncekeeper cluster recover" not in watch.notes["rollback"], "the command would expect a majority"
    watch.replica.is_rolled_back = False
    await waiting
    assert watch.notes == {}
