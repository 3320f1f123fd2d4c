"""Several replicas on one list in a real PostgreSQL, which restarts, fails over and goes back."""

from __future__ import annotations

import asyncio
import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from oncekeeper.raft.proposals import Applied
from oncekeeper.raft.stored import postgresql, rows
from oncekeeper.raft.stored import replica as replicas
from oncekeeper.raft.stored.postgresql import PART_BYTES, append_act, load_ledger, seal
from oncekeeper.raft.stored.replica import WentBack
from oncekeeper.raft.stored.rows import Act, ListUnusable
from tests.support.postgres import PostgresServer, pooled, running_server
from tests.support.programs import tool
from tests.support.raft_machine import TallyMachine
from tests.support.stored_replicas import connected, new_list, stored


@pytest.fixture(scope="module")
def server():
    with running_server() as server:
        yield server


@pytest.fixture
def url(server):
    return new_list(server.port)


async def until(holds):
    async with asyncio.timeout(30):
        while not holds():
            await asyncio.sleep(0.01)


async def applied(replica, payload):
    """Asks again, as a node's proposer does."""
    async with asyncio.timeout(30):
        while not isinstance(await replica.propose(payload), Applied):
            await asyncio.sleep(0.01)


def one(url, query):
    with connected(url) as connection:
        return connection.execute(query.format(connection.schema)).fetchall()[0][0]


@pytest.mark.parametrize("way", ["direct", "pooled", "serializable"])
async def test_replicas_that_write_at_once_apply_one_order(server, url, tmp_path, way):
    async def write(name):
        seen = []
        async with stored(url, on_applied=lambda *entry: seen.append(entry)) as replica:
            for number in range(40):
                assert isinstance(
                    await replica.propose(name * (1 + number * 500), timeout_ms=30_000), Applied
                )
            await written.wait()
            assert await replica.barrier(30_000)
        return seen

    with ExitStack() as stack:
        if way == "pooled":
            url = url.replace(f":{server.port}/", f":{stack.enter_context(pooled(server.port, tmp_path))}/")
        if way == "serializable":
            url += "&options=-cdefault_transaction_isolation%3Dserializable"
        written = asyncio.Barrier(3)
        first, second, third = await asyncio.gather(write(b"a"), write(b"b"), write(b"c"))
    assert first == second == third
    assert [index for index, _, _ in first] == list(range(1, 121))


async def test_old_rows_are_trimmed_and_a_replica_that_needs_them_takes_a_snapshot(url, monkeypatch):
    monkeypatch.setattr(postgresql, "ROWS_KEPT_MS", 0)
    monkeypatch.setattr(replicas, "WRITE_S", 600)
    restored = []
    async with stored(url, snapshot_rows=100) as leader, stored(url, on_restored=restored.append) as late:
        await applied(late, b"first")
        await until(lambda: leader.status().has_quorum)  # a replica stores no snapshot in its first turn
        leader.offer_to_lead()
        for _ in range(4):
            await applied(leader, os.urandom(PART_BYTES + 7))
            await until(lambda: leader.status().snapshot_index == leader.standing.index)
        assert one(url, "SELECT count(*) FROM {}.ledger_rows") == 2
        assert one(url, "SELECT count(DISTINCT number) FROM {}.ledger_snapshots") == 2
        await applied(late, b"last")
        assert restored == [5]
        assert late.machine.counts == leader.machine.counts | {b"last": 1}
    with connected(url) as connection:
        assert load_ledger(connection, machine := TallyMachine()) == 6
    assert machine.counts == late.machine.counts


async def test_a_restart_of_the_server_needs_no_recovery(server, url):
    async with stored(url) as replica:
        await applied(replica, b"before")
    server.kill()
    async with stored(url) as replica:
        assert not await replica.barrier(50)
        server.start()
        await applied(replica, b"after")
        assert (replica.machine.counts, replica.restored_ms) == ({b"before": 1, b"after": 1}, 0)


async def test_a_replica_notices_lost_rows_also_if_others_have_taken_their_numbers(server, url, monkeypatch):
    monkeypatch.setattr(replicas, "WRITE_S", 600)
    server.copy()
    async with stored(url) as survivor:
        await applied(survivor, b"lost")
        server.put_back()
        async with stored(url) as unaware:
            for _ in range(5):
                await applied(unaware, b"new")
            unaware.stay_in_era()
            await survivor.propose(b"stale")
            await until(lambda: survivor.fatal)
            await unaware.propose(b"too late")
            assert type(survivor.fatal) is type(unaware.fatal) is WentBack
    async with stored(url) as fresh:
        assert await fresh.barrier(30_000)
        assert fresh.restored_ms
        assert fresh.machine.counts == {b"new": 5}


@pytest.mark.thinned(3)
@pytest.mark.parametrize("who", ["a witness", "a person", "nobody"])
async def test_a_promoted_server_is_trusted_only_if_somebody_vouches(server, url, monkeypatch, who):
    monkeypatch.setattr(replicas, "WRITE_S", 600)
    monkeypatch.setattr(replicas, "CONFIRM_WAIT_S", 0)
    with ExitStack() as stack:
        async with stored(url) as witness:
            await applied(witness, b"before")
            other = PostgresServer(of=server)
            stack.callback(server.start)
            stack.callback(other.remove)
            server.kill()
            other.port = server.port
            other.start()
            other.promote()
            if who == "a witness":
                await applied(witness, b"after")
        if who == "a person":
            with connected(url) as connection:
                append_act(connection, Act.ACCEPT)
        async with stored(url) as fresh:
            await until(lambda: fresh.status().ready)
            assert bool(fresh.restored_ms) == (who == "nobody")


async def test_nothing_counts_after_the_seal(url):
    async with stored(url) as replica:
        await applied(replica, b"before")
        with connected(url) as connection:
            seal(connection)
            await replica.propose(b"after")
            assert load_ledger(connection, TallyMachine()) == 1
        assert isinstance(replica.fatal, ListUnusable)


async def test_a_row_of_a_newer_release_stops_the_replica(url):
    one(url, f"SELECT {{}}.ledger_exchange(NULL, NULL, 1, '\\x{rows.FORMAT + 1:02x}') IS NULL")
    async with stored(url) as replica:
        await until(lambda: replica.fatal)
        assert "run the release of Oncekeeper that wrote it" in str(replica.fatal)


@pytest.mark.nightly
async def test_a_dump_is_noticed_also_on_a_new_server_that_numbers_its_tables_alike(url, monkeypatch):
    monkeypatch.setattr(replicas, "CONFIRM_WAIT_S", 0)
    programs = Path(tool("get-postgres"))
    source, _, query = url.partition("?")
    async with stored(url) as replica:
        await applied(replica, b"before")
    with ExitStack() as stack:
        for _ in range(2):
            dump = subprocess.check_output([programs / "pg_dump", f"--{query}", source])
            source = stack.enter_context(running_server()).url
            subprocess.run([programs / "psql", "-Xq", source], input=dump, check=True)
            async with stored(f"{source}?{query}") as replica:
                await until(lambda: replica.status().ready)
                assert replica.restored_ms
                replica.offer_to_lead()
                replica.end_recovery()
                await applied(replica, b"after")


async def test_a_leader_that_was_paused_tells_its_node_that_it_leads_again(url):
    clock = [0.0]
    roles = []
    async with stored(url, clock=lambda: clock[0], on_status=lambda now: roles.append(now.role)) as replica:
        replica.offer_to_lead()
        await applied(replica, b"before")
        roles.clear()
        clock[0] += 5
        assert not replica.is_leader
        await applied(replica, b"after")
        assert roles == ["follower", "leader"]


async def test_a_replica_leads_although_each_commit_takes_five_seconds(url, monkeypatch):
    clock = [0.0]
    leads = []
    exchange = postgresql.PostgresRows.exchange

    async def slowly(*given):
        clock[0] += 5
        leads.append(replica.is_leader)
        return await exchange(*given)

    monkeypatch.setattr(postgresql.PostgresRows, "exchange", slowly)
    async with stored(url, clock=lambda: clock[0]) as replica:
        replica.offer_to_lead()
        await until(lambda: len(leads) >= 6)
    assert leads[2:6] == [True] * 4


async def test_a_dump_from_before_the_first_replica_is_noticed(url, monkeypatch):
    monkeypatch.setattr(replicas, "CONFIRM_WAIT_S", 0)
    with connected(url) as connection:  # as a restore does
        connection.raw.execute(f"UPDATE {connection.schema}.ledger_origins SET name = name")
    async with stored(url) as replica:
        await until(lambda: replica.status().ready)
        assert replica.restored_ms
