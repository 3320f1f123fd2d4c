"""What a node may expect of each replica: of Raft on a real disk, and of a list in PostgreSQL."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from oncekeeper.raft.proposals import PAYLOAD_BYTES_MAX, Applied, ProposalRefused, Unknown
from tests.support.postgres import running_postgres
from tests.support.raft_alone import config, running
from tests.support.raft_machine import TallyMachine
from tests.support.stored_replicas import new_list, stored


@pytest.fixture(scope="module")
def port():
    with running_postgres() as port:
        yield port


@pytest.fixture(params=["raft", "postgresql"])
def started(request, tmp_path):
    if request.param == "raft":
        return partial(running, config(tmp_path))
    return partial(stored, new_list(request.getfixturevalue("port")))


async def test_proposals_are_applied_once_and_in_order_and_survive_a_restart(started):
    async with started() as replica:
        outcomes = await asyncio.gather(*(replica.propose(b"%d" % number) for number in range(100)))
    assert [each.result for each in outcomes] == list(range(1, 101))
    assert isinstance(await replica.propose(b"late"), ProposalRefused)
    async with started() as again:
        assert await again.barrier()
        assert again.machine.counts == replica.machine.counts
        assert (await again.propose(b"next")).index > outcomes[-1].index


async def test_a_machine_that_raises_stops_the_replica_and_its_reason_is_told(started):
    machine = TallyMachine()
    fatal = []
    statuses = []
    machine.fail_on = b"poison"
    listeners = {"on_fatal": fatal.append, "on_status": statuses.append}
    async with started(machine, **listeners) as replica:
        fine = await replica.propose(b"fine")
        outcome = await replica.propose(b"poison")
        assert isinstance(outcome, Unknown)
        assert f"the state machine failed on the entry at index {fine.index + 1}" in outcome.reason
        assert [str(error) for error in fatal] == [replica.status().fatal]
        assert isinstance(await replica.propose(b"after"), ProposalRefused)
        assert await replica.barrier() is False
        assert statuses[-1].role == "stopped"


async def test_a_listener_that_raises_stops_the_replica_too(started):
    fatal: list[BaseException] = []

    def miss(index: int, payload: bytes, result: object) -> None:
        raise KeyError("bug")

    async with started(on_applied=miss, on_fatal=fatal.append) as replica:
        await replica.propose(b"x")
        while not fatal:
            await asyncio.sleep(0.005)
        assert isinstance(fatal[0], KeyError)


async def test_a_payload_above_the_limit_is_refused_and_one_at_it_is_applied(started):
    async with started() as replica:
        assert isinstance(await replica.propose(bytes(PAYLOAD_BYTES_MAX)), Applied)
        refused = await replica.propose(bytes(PAYLOAD_BYTES_MAX + 1))
        assert refused == ProposalRefused(
            f"payload of {PAYLOAD_BYTES_MAX + 1} bytes is above payload_bytes_max={PAYLOAD_BYTES_MAX}"
        )


async def test_an_abandoned_proposal_harms_nobody(started):
    machine = TallyMachine()
    async with started(machine) as replica:
        assert await replica.barrier()
        asking = asyncio.ensure_future(replica.propose(b"x"))
        await asyncio.sleep(0)
        asking.cancel()
        assert await replica.barrier()
        assert machine.counts == {b"x": 1}
