"""Tells the ledger that a node has fallen silent, as soon as the node has surely stopped starting tasks.

Only the Raft leader does this, but each node notes when it applied the last heartbeat of each session. So a new
leader need not begin to count when it is elected, and a leader's death costs no more time than any other.

Why no session ends too early: The silent node sent its heartbeat before we applied it. Unless a later heartbeat is
confirmed, that node stops starting at the time of sending, plus its timeout, minus ``fence_margin_ms``
(node/session/session.py). So when the timeout has passed here, it has stopped, by its own clock, too. The margin
covers the difference between the clocks.

A later heartbeat may be in the journal, and not applied here yet. So our command names the heartbeat that we know,
and the ledger ignores the command if it has taken a later one (raft/ledger/sessions.py). If the later one comes
behind our command, it resumes the session, or is answered ``Gone`` (raft/ledger/absences.py).

If our event loop stood still for a while, heartbeats may wait unread. So a session must be overdue at two looks,
and the loop reads between them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from attrs import define, field

from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.ports import Clock
from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.commands import Lapse
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.sessions import LAPSES_SINCE
from oncekeeper.raft.ledger.settings import LedgerSettings

_log = logging.getLogger("oncekeeper.session")

LOOK_MS = 1_000
LOOK_AGAIN_MS = 50
ASK_MS = 1_000


@define(eq=False, slots=False)
class SilentNodes:
    _ledger: Ledger
    _proposer: Proposer
    _clock: Clock
    _is_leader: Callable[[], bool]

    _heard: dict[Lapse, float] = field(factory=dict, init=False)
    """When each session's last heartbeat was applied here. The key is the command that would end the session."""

    def heard(self) -> None:
        """Call it when a heartbeat was applied."""
        if self._ledger.version < LAPSES_SINCE:
            return  # two heartbeats may look the same
        now_ms = self._clock.monotonic_ms()
        before = self._heard
        last = [Lapse(number, each.expires_ms) for number, each in self._ledger.sessions.items()]
        self._heard = {each: before.get(each, now_ms) for each in last}

    async def run(self) -> None:
        overdue: set[Lapse] = set()
        while True:
            self.heard()
            now_ms = self._clock.monotonic_ms()
            left_ms = {each: at_ms + self._timeout_ms(each) - now_ms for each, at_ms in self._heard.items()}
            before = overdue
            overdue = {each for each, left in left_ms.items() if left <= 0}
            if self._is_leader() and (silent := before & overdue):
                await self._end(silent)
            next_ms = LOOK_AGAIN_MS if overdue else min(left_ms.values(), default=LOOK_MS)
            await asyncio.sleep(min(next_ms, LOOK_MS) / 1000)

    def _timeout_ms(self, last: Lapse) -> int:
        # A node adds one step of the ledger's clock to its timeout when it joins. That is only needed where the
        # ledger's clock ends sessions.
        return self._ledger.sessions[last.session].timeout_ms - LedgerSettings().advance_ms_max

    async def _end(self, silent: set[Lapse]) -> None:
        commands = tuple(sorted(silent, key=lambda each: each.session))
        names = [self._ledger.sessions[each.session].node for each in commands]
        with suppress(Unavailable, OutcomeUnknown):  # then the next look proposes it again
            effects = await self._proposer.propose(commands, timeout_ms=ASK_MS)
            for name, answer in zip(names, effects.answers, strict=False):
                if isinstance(answer, Done):
                    _log.warning("no heartbeat of %s came within its timeout: its partitions move", name)
