"""Raises the ledger to the next version of its rules once every node can follow. Only the Raft leader does this.

A new ledger is the exception: the first node raises its version before it joins, so that no request of a new
cluster has to wait for the newest rules.

A node says with each heartbeat of its session which version its program speaks (raft/ledger/versions.py). The
leader waits until all nodes of the cluster have a session and speak the next version. The ledger itself checks
only the live sessions, but a node that is down may come back with an older program. A session outlives its node
by its timeout. So the leader also waits until no session has changed for that long. It may also wait for remote
workers (node/views/cluster/old_workers.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection

from attrs import define, field

from oncekeeper.log.port import MARKS_SINCE
from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.views.cluster.old_workers import hosts_of_old_workers
from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.commands import RaiseVersion
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.messages import VERSION

_log = logging.getLogger("oncekeeper.versions")

LOOK_MS = 500
ASK_MS = 2_000
LATE_MS = 500
"""How long after the death of its node a heartbeat may still be applied."""
_NOTE = "old workers"
_HOSTS_MAX = 5  # how many of them the note names


@define(eq=False, slots=False)
class VersionRaiser:
    """``nodes``: the names of all nodes of the cluster. They may change. ``hides_marks_from``: as in
    LogPart (node/ports.py)."""

    _ledger: Ledger
    _nodes: Collection[str]
    _proposer: Proposer
    _is_leader: Callable[[], bool]
    _notes: dict[str, str] = field(factory=dict)
    _hides_marks_from: Callable[[str], bool] = field(default=lambda release: False)

    _waits_for: list[str] = field(factory=list, init=False)
    _able: dict[str, int] = field(factory=dict, init=False)
    """The sessions whose programs speak the next version, by node, as of the last look."""
    _able_since_ms = 0

    async def raise_new_ledger(self) -> None:
        """Gives a ledger that no node has ever joined the newest version that this program speaks.

        Call it after a barrier, before this node joins. If another node joins first, the ledger refuses."""
        ledger = self._ledger
        while ledger.version < ledger.speaks and not ledger.was_ever_joined:
            before = ledger.version
            is_raised = await self._raise(before + 1, ())
            # Go on if another node that starts has raised it in the meantime. If this node joined now, that node
            # could not raise it any further.
            if not is_raised and ledger.version == before:
                return

    async def run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_MS / 1000)
            await self.turn()

    async def turn(self) -> None:
        self._notes.pop(_NOTE, None)
        if self._ledger.version < self._ledger.speaks and self._is_leader():
            await self._raise_if_all_can()

    async def _raise_if_all_can(self) -> None:
        ledger = self._ledger
        wanted = ledger.version + 1
        speaking = {number for number, heard in ledger.heard.items() if heard.speaks >= wanted}
        able = {session.node: number for number, session in ledger.sessions.items() if number in speaking}
        missing = sorted(set(self._nodes) - able.keys())
        if missing:
            if missing != self._waits_for:
                _log.info(
                    "the ledger stays at version %d until a release that speaks version %d runs on %s",
                    ledger.version,
                    wanted,
                    " and ".join(missing),
                )
            self._waits_for = missing
        if able != self._able:
            self._able = able
            self._able_since_ms = ledger.now_ms
        outlived_ms = max((ledger.sessions[number].timeout_ms for number in able.values()), default=0)
        if missing or ledger.now_ms - self._able_since_ms < outlived_ms + LATE_MS:
            return
        if wanted == MARKS_SINCE and (hosts := hosts_of_old_workers(ledger, self._hides_marks_from)):
            self._notes[_NOTE] = (
                f"the upgrade is not finished until the remote workers on {', '.join(hosts[:_HOSTS_MAX])} have "
                "the new release: upgrade or stop them"
            )
            return
        await self._raise(wanted, tuple(sorted(able.values())))

    async def _raise(self, version: int, sessions: tuple[int, ...]) -> bool:
        try:
            effects = await self._proposer.propose(
                (RaiseVersion(version, sessions),), timeout_ms=ASK_MS, kind=VERSION
            )
        except (Unavailable, OutcomeUnknown) as error:
            _log.warning("the ledger was not raised to version %d: %s", version, error)
            return False
        (answer,) = effects.answers
        if isinstance(answer, Done):
            _log.info("the ledger has version %d from entry %d on", version, effects.index)
            return True
        if self._ledger.version < version:  # otherwise another node was quicker
            _log.info("the ledger refused version %d: %s", version, answer)
        return False
