"""One replica in this process, on a real disk: what a node does with it."""

from __future__ import annotations

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.raft.proposals import PAYLOAD_BYTES_MAX
from oncekeeper.raft.replica import Applied, ProposalRefused, Replica, ReplicaConfig, ReplicaStatus, Unknown
from oncekeeper.raft.storage.store import StoreLost
from oncekeeper.raft.transport.connection import LinkTimings
from tests.support.raft_machine import TallyMachine, on_loopback


def config(directory: Path, **changes: Any) -> ReplicaConfig:
    settings: dict[str, Any] = {
        "node_id": "n1",
        "cluster_id": "0" * 31 + "1",
        "secret": b"s" * 32,
        "listen": ("127.0.0.1", free_ports(1)[0]),
        "members": on_loopback({"n1": 0}),
        "data_dir": directory,
    }
    return ReplicaConfig(**(settings | changes))


@asynccontextmanager
async def running(
    config: ReplicaConfig, machine: TallyMachine | None = None, **listeners: Any
) -> AsyncIterator[Replica]:
    replica = Replica(config, machine or TallyMachine(), **listeners)
    await replica.start()
    yield replica
    await replica.stop()


async def test_a_machine_that_raises_stops_the_replica_and_its_reason_is_told(tmp_path: Path):
    machine, fatal, statuses = TallyMachine(), list[BaseException](), list[ReplicaStatus]()
    machine.fail_on = b"poison"
    listeners = {"on_fatal": fatal.append, "on_status": statuses.append}
    async with running(config(tmp_path), machine, **listeners) as replica:
        assert isinstance(await replica.propose(b"fine"), Applied)
        outcome = await replica.propose(b"poison")
        assert isinstance(outcome, Unknown)
        assert "the state machine failed on the entry at index 4" in outcome.reason
        assert [str(error) for error in fatal] == [replica.status().fatal]
        assert isinstance(await replica.propose(b"after"), ProposalRefused)
        assert await replica.barrier() is False
        assert statuses[-1].role == "stopped"


async def test_a_replica_that_lost_what_it_had_stored_is_not_taken_for_a_new_one(tmp_path: Path):
    unborn = tmp_path / "unborn"
    unborn.touch()
    async with running(config(tmp_path / "raft", unborn=unborn)) as replica:
        assert await replica.barrier()
    shutil.rmtree(tmp_path / "raft")
    with pytest.raises(StoreLost):
        await Replica(config(tmp_path / "raft", unborn=unborn), TallyMachine()).start()


async def test_a_listener_that_raises_stops_the_replica_too(tmp_path: Path):
    fatal: list[BaseException] = []

    def miss(index: int, payload: bytes, result: object) -> None:
        raise KeyError("bug")

    async with running(config(tmp_path), on_applied=miss, on_fatal=fatal.append) as replica:
        replica.submit(b"x")
        while not fatal:
            await asyncio.sleep(0.005)
        assert isinstance(fatal[0], KeyError)


async def test_a_payload_above_the_limit_is_refused_and_one_at_it_is_applied(tmp_path: Path):
    async with running(config(tmp_path)) as replica:
        assert isinstance(await replica.propose(bytes(PAYLOAD_BYTES_MAX)), Applied)
        refused = await replica.propose(bytes(PAYLOAD_BYTES_MAX + 1))
        assert refused == ProposalRefused(
            f"payload of {PAYLOAD_BYTES_MAX + 1} bytes is above payload_bytes_max={PAYLOAD_BYTES_MAX}"
        )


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


async def test_an_abandoned_proposal_harms_nobody(tmp_path: Path):
    machine = TallyMachine()
    async with running(config(tmp_path), machine) as replica:
        assert await replica.barrier()
        replica.submit(b"x").cancel()
        assert await replica.barrier()
        assert machine.counts == {b"x": 1}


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
