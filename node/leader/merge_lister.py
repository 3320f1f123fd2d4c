"""Moves from the ledger to the log into which tasks the ended ones were merged. Only the Raft leader does this.

A flow includes what the *lead* of a merged task has submitted, also if its dependent comes weeks later. The ledger
cannot keep so many links for so long, and nobody can write them before the tasks end: a merge and the end of its
lead may be decided in the same entry. So the ledger keeps a link until the log has it (oncekeeper/log/children.py),
and a walk asks first the ledger and then the log. A pass that is lost is made again.

Most leads submit nothing. Their links are forgotten without a write.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from itertools import islice
from typing import Any

from attrs import define, field

from oncekeeper.dedup.ids import TaskId, ids_of, united
from oncekeeper.errors import LogUnusable
from oncekeeper.log.children import children_of, links_of
from oncekeeper.log.port import TaskLog, UnknownAppend, Unsent
from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.operations.outbox_passing import OutboxLooker, has_outbox_passed
from oncekeeper.node.ports import LogPart
from oncekeeper.raft.ledger.commands import Command, ForgetLeads
from oncekeeper.raft.ledger.ledger import Ledger

_log = logging.getLogger("oncekeeper.node")

PASS_S = 1.0
"""The links of this time share their writes."""
IDS_AT_ONCE = 4_096
_FAILURES = (LogUnusable, Unsent, UnknownAppend, Unavailable, OutcomeUnknown)


@define(eq=False, slots=False)
class MergeLister:
    """``look_at_outbox`` returns None only if it is certain that the application has no outbox."""

    _ledger: Ledger
    _log: LogPart
    _propose: Callable[[tuple[Command, ...]], Awaitable[object]]
    _is_leader: Callable[[], bool]
    _look_at_outbox: OutboxLooker
    _spawn: Callable[[Coroutine[Any, Any, Any]], None]

    _is_running: bool = field(default=False, init=False)

    def wake(self) -> None:
        """Call it when merged tasks have ended, and when this node begins to lead."""
        if self._ledger.values.ended and not self._is_running:
            self._is_running = True
            self._spawn(self._run())

    async def _run(self) -> None:
        has_warned = False
        while self._ledger.values.ended:
            await asyncio.sleep(PASS_S)
            try:
                if self._is_leader():
                    await self.list_all()
            except _FAILURES as error:
                if not has_warned:
                    _log.warning("merged tasks cannot be noted in the log: %s; trying again", error)
                has_warned = True
        self._is_running = False

    async def list_all(self) -> None:
        ended = list(self._ledger.values.ended.items())
        # Children that are still in the outbox are not listed yet.
        are_lists_whole = bool(ended) and await has_outbox_passed(self._look_at_outbox, PASS_S)
        rest = ((each, lead) for ids, lead in ended for each in ids)
        while leads := dict(islice(rest, IDS_AT_ONCE)):
            if needed := await self._with_children(leads) if are_lists_whole else leads:
                await self._log.run(partial(_keep, needed))
            await self._propose((ForgetLeads(united(ids_of(leads))),))

    async def _with_children(self, leads: dict[TaskId, TaskId]) -> dict[TaskId, TaskId]:
        """Leaves out the tasks whose leads are known to have no children."""
        try:
            children = await self._log.query(partial(children_of, list(leads.values())))
        except LogUnusable:
            return leads  # a link too many does no harm
        parents = {each.parent for each in children.listed} | {*children.unlisted}
        return {merged: lead for merged, lead in leads.items() if lead in parents}


def _keep(leads: Mapping[TaskId, TaskId], log: TaskLog) -> None:
    log.keep_lists(links_of(leads))
