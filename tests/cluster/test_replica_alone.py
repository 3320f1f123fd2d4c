"""One replica in this process, on a real disk: what a node does with it."""

from __future__ import annotations

import shutil
import socket
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.raft.replica import Applied, ProposalRefused, Replica
from oncekeeper.raft.storage.store import StoreLost
from oncekeeper.raft.transport.connection import LinkTimings
from tests.support.raft_alone import config, running
from tests.support.raft_machine import TallyMachine, on_loopback


async def test_a_replica_that_lost_what_it_had_stored_is_not_taken_for_a_new_one(tmp_path: Path):
    unborn = tmp_path / "unborn"
    unborn.touch()
    async with running(config(tmp_path / "raft", unborn=unborn)) as replica:
        assert await replica.barrier()
    shutil.rmtree(tmp_path / "raft")
    with pytest.raises(StoreLost):
        await Replica(config(tmp_path / "raft", unborn=unborn), TallyMachine()).start()


async def test_without_a_leader_a_proposal_is_refused_at_its_deadline_and_surely_never_applied(
    tmp_path: Path,
):
    lonely = config(tmp_path, members=on_loopback({"n1": 0, "n2": free_ports(1)[0]}))
    async with running(lonely) as replica:
        assert await replica.propose(b"x", timeout_ms=50) == ProposalRefused("no leader was reached in time")
        assert await replica.barrier(timeout_ms=30) is False
        status = replica.status()
        assert (status.has_quorum, status.leader, status.ready, status.last_index) == (False, None, False, 1)


async def test_a_taken_port_is_an_error_and_leaves_the_store_closed(tmp_path: Path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        replica = Replica(config(tmp_path, listen=taken.getsockname()), TallyMachine())
        with pytest.raises(OSError, match="Address already in use"):
            await replica.start()
    async with running(config(tmp_path)) as again:
        assert isinstance(await again.propose(b"x"), Applied)


@pytest.mark.parametrize(
    ("changes", "rule"),
    [
        ({"secret": b"short"}, "secret has 5 bytes"),
        ({"links": LinkTimings(idle_ms=800, ping_ms=100)}, "a slow leader is not a lost link"),
    ],
)
def test_a_configuration_that_contradicts_itself_is_refused(
    tmp_path: Path, changes: dict[str, Any], rule: str
):
    with pytest.raises(ValueError, match=rule):
        config(tmp_path, **changes)
