"""Testifies for workers that were killed together with their companions, from the journals that they have left.

Without that, their claims would stay open for their whole grace, and then all of them would be in doubt.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from importlib.metadata import version
from pathlib import Path

import msgspec

from oncekeeper.connection.discovery import Cluster
from oncekeeper.host.systems import try_lock
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.node.agent.agent import ANSWER_S, NotWelcome
from oncekeeper.node.agent.dialer import connects_to
from oncekeeper.node.companion.folders import (
    IN_USE,
    INCARNATION,
    LEASE,
    all_folders,
    journal_in,
    remove_if_told,
)
from oncekeeper.node.links import Link, LinkBroken, LinkChannel, packed
from oncekeeper.node.pools.evidence import Evidence, read_testimony
from oncekeeper.worker import remote_messages as r
from oncekeeper.worker.tickets import TicketTable

LOOK_S = 2.0
TRY_S = 30.0
_LAST_CONNECTION = 2**47

Connects = Sequence[Callable[[], Awaitable[Link]]]

_log = logging.getLogger("oncekeeper.companion")
_from_gateway = msgspec.msgpack.Decoder(list[r.ToWorker])


class KeptLease(msgspec.Struct, frozen=True):
    """What another process needs to speak for a worker."""

    host: str
    secret: bytes
    incarnation: int
    lease: int
    format: int = 1

    def write(self, file: Path) -> None:
        draft = file.with_suffix(".draft")
        draft.write_bytes(msgspec.json.encode(self))
        draft.rename(file)


async def testify_for_all(cluster: Cluster, connects: Callable[[], Connects]) -> None:
    """Never returns."""
    while True:
        for folder in all_folders(cluster):
            await _testify(cluster, folder, connects())
        await asyncio.sleep(LOOK_S)


def testify_soon(cluster: Cluster, folder: Path) -> None:
    """Gives up after TRY_S. The next worker on this machine goes on."""

    async def until_done() -> None:
        while folder.exists():
            await _testify(cluster, folder, connects_to(cluster))
            await asyncio.sleep(LOOK_S / 10)

    with suppress(TimeoutError):
        asyncio.run(asyncio.wait_for(until_done(), TRY_S))


async def _testify(cluster: Cluster, folder: Path, connects: Connects) -> None:
    """Does nothing while a process of the folder's worker lives."""
    with suppress(OSError):  # another companion has just removed it
        if folder.lstat().st_uid != os.geteuid():
            return
        with (folder / IN_USE).open("rb") as lock:
            if not try_lock(lock.fileno()) or remove_if_told(folder):
                return
            if (evidence := await asyncio.to_thread(_evidence_in, folder)) is None:
                return
            for file in folder.glob(f"*{LEASE}"):
                # In TMPDIR, such a journal may be a copy in a machine's image, and its worker may be alive.
                is_dead = evidence.complete or cluster.directory is not None
                if not is_dead or await _end_lease(connects, file, evidence):
                    file.unlink()
            remove_if_told(folder)


def _evidence_in(folder: Path) -> Evidence | None:
    """Returns None while one of Celery's processes lives."""
    # After a power loss the file may be missing or short. Then it is no evidence either.
    with (
        suppress(FileNotFoundError, ValueError, TypeError, IndexError),
        closing(TicketTable(journal_in(folder))) as table,
    ):
        table.end_all(trusts_pids=False)
        if not try_lock(table.fd, shared=True):
            return None
    return read_testimony(folder, INCARNATION)


async def _end_lease(connects: Connects, file: Path, evidence: Evidence) -> bool:
    """Returns False if it must be tried again."""
    try:
        kept = msgspec.json.decode(file.read_bytes(), type=KeptLease)
    except UNDECODABLE:
        return True  # a power loss has damaged it, so the lease lapses in time
    # A statement says that all tasks which it does not name have never started. One about no lease says nothing.
    outcomes = tuple(r.Outcomes(each.fence, each.ids, each.fact) for each in evidence.facts)
    statement = r.Statement(kept.lease, outcomes) if evidence.complete else r.Statement(0, ())
    for connect in connects if kept.format == 1 else ():
        with suppress(LinkBroken, NotWelcome, TimeoutError):
            await asyncio.wait_for(_say_goodbye(connect, kept, statement), ANSWER_S)
            lacks = f"; all that it had claimed are in doubt, because {evidence.why}" if evidence.why else ""
            _log.warning("the cluster was told of the tasks of a killed worker, %s%s", kept.host, lacks)
            return True
    return False


async def _say_goodbye(
    connect: Callable[[], Awaitable[Link]], kept: KeptLease, statement: r.Statement
) -> None:
    who = kept.host, kept.secret, kept.incarnation, kept.lease
    hello = r.Enlistment(*who, _LAST_CONNECTION, 0, (), packed(()), {}, statement, resumes=True)
    async with LinkChannel(await connect(), _from_gateway) as channel:
        channel.send(r.Greeting(r.PROTOCOL, version("oncekeeper"), packed(hello)))
        async for message in channel.messages():
            if isinstance(message, r.Welcome):
                channel.send(r.Goodbye(statement))
            elif isinstance(message, r.Lapsed):
                return
    raise LinkBroken("the node has not answered")
