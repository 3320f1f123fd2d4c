"""Finds the tasks that hold back the later tasks of their value (``per``) until a person acts.

    dead_first     an ordered dead letter
    doubt_first    a task in doubt that waits for a person, and is ordered, debounced or unique="unfinished"
    long_first     any other task that has had its permit for very long, if tasks wait behind it

The ledger has a permit for each of them, so the tasks behind them are not read, however many they are. Each node
reports all permits, so that none goes unseen while its partition has no owner.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import islice

from attrs import define, field

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.log.delay_port import WaitRow, when_admitted
from oncekeeper.log.locating import message_of
from oncekeeper.log.port import TaskLog
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.telemetry.stall import NAMES_MAX, Stall
from oncekeeper.node.views.task.value_of_task import doing, value_text
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.permit import Permit
from oncekeeper.text.words import span_text

LONG_STALLS = 30
"""A permit is held for very long after this many times ``stall_ms``."""
PERMITS_AT_ONCE = 2_000  # then the event loop does other work
ASKED_MAX = 100
"""For how many old permits one scan asks the store whether tasks wait behind them."""


@define(eq=False, slots=False)
class HeldValues:
    _node: LedgerAndLog
    _stall_ms: int
    _shows_values: Callable[[], bool]
    """False if arguments are encrypted, because the console stores these texts and sends them to other services."""
    _is_former_turn: Callable[[bytes], bool] = lambda key: False
    """As ``Coordinator.awaits_former_turn``. The store has such followers under another hash than the permit's."""

    _is_awaited: dict[TaskId, bool] = field(factory=dict, init=False)
    """For the old permits: whether tasks wait behind them. The one that was asked about longest ago comes first."""
    _examples: dict[TaskId, tuple[str, str]] = field(factory=dict, init=False)
    """The queue and the value of the tasks that were named at the last scan."""
    _found: dict[str, list[Permit]] = field(factory=dict, init=False)

    def is_over(self, cause: str) -> bool:
        """Whether all tasks that the last scan has found for this cause have given up their permits since."""
        found = self._found.get(cause, [])
        permits = self._node.ledger.values.permits
        return bool(found) and not any(permit.id in permits for permit in found)

    async def scan(self) -> list[Stall]:
        """Raises LogUnusable."""
        ledger = self._node.ledger
        found: dict[str, list[Permit]] = {"dead_first": [], "doubt_first": [], "long_first": []}
        former: list[Permit] = []  # old permits from before a deploy, for which tasks of the new rule wait
        permits = list(ledger.values.permits.values())
        for at in range(0, len(permits), PERMITS_AT_ONCE):
            old_ms = ledger.now_ms - LONG_STALLS * self._stall_ms
            counts = ledger.counts()
            for permit in permits[at : at + PERMITS_AT_ONCE]:
                cause = _cause(ledger, permit, old_ms, counts.dead + counts.held)
                if (
                    cause in ("", "long_first")
                    and permit.since_ms < old_ms
                    and self._is_former_turn(permit.key)
                ):
                    former.append(permit)
                elif cause:
                    found[cause].append(permit)
            await asyncio.sleep(0)
        found["long_first"] = former + await self._awaited(found["long_first"])
        before = self._examples
        self._examples = {}
        self._found = found
        return [await self._stall(cause, some, before) for cause, some in found.items() if some]

    async def _awaited(self, old: list[Permit]) -> list[Permit]:
        """Returns those of the permits behind which tasks wait. A line that stands still is in the store."""
        lined = {permit.id: permit for permit in old if not permit.rule.merges}
        known = {task_id: has for task_id, has in self._is_awaited.items() if task_id in lined}
        known = dict.fromkeys((task_id for task_id in lined if task_id not in known), False) | known
        if asked := [lined[task_id] for task_id in islice(known, ASKED_MAX)]:
            answers = await self._node.with_log(lambda log: [_has_followers(log, permit) for permit in asked])
            for permit, answer in zip(asked, answers, strict=True):
                del known[permit.id]
                known[permit.id] = answer
        self._is_awaited = known
        return [permit for permit in old if known.get(permit.id, True)]

    async def _stall(self, cause: str, permits: list[Permit], before: dict[TaskId, tuple[str, str]]) -> Stall:
        # The oldest.
        ledger = self._node.ledger
        first = permits[0]
        if (example := before.get(first.id)) is None:
            batch = await self._node.with_log(partial(message_of, first.id))
            example = ("", "") if batch is None else (batch.queue, value_text(first.rule, batch.bodies[0]))
        queue, value = self._examples[first.id] = example
        value = value if value and self._shows_values() else "its value"
        task = id_text(first.id)
        detail = f"Task {task} holds back the later tasks for {value}"
        if cause == "long_first":
            since = span_text(ledger.now_ms - first.since_ms)
            detail += (
                f". It has been first for {since}, and {doing(ledger.describe(first.id), ledger.now_ms)}"
            )
        handlers = tuple(sorted({permit.handler for permit in permits})[:NAMES_MAX])
        return Stall(cause, len(permits), handlers, (queue,) if queue else (), task, detail)


def _cause(ledger: Ledger, permit: Permit, old_ms: int, for_people: int) -> str:
    """Returns "" if the task is in nobody's way. ``for_people``: how many tasks are dead, or in doubt until a
    person acts."""
    rule = permit.rule
    if rule.unique and permit.merge and not permit.was_claimed:
        # If the log has lost the task, it never starts, and takes all later submits with it.
        return "long_first" if permit.since_ms < old_ms and not ledger.values.wait_ms(permit) else ""
    if rule.merges and not (permit.was_claimed and (rule.takes_turns or rule.at_once)):
        return ""  # it has not started, or later submits have a run of their own
    if for_people and permit.was_claimed and not permit.is_running:
        now = ledger.describe(permit.id)
        if now.state == "dead" or now.held_by:
            return "dead_first" if now.state == "dead" else "doubt_first" if rule.takes_turns else ""
    if permit.since_ms >= old_ms:
        return ""
    if not rule.merges:
        return "long_first" if rule.at_once else ""
    if permit.is_open:
        return "long_first" if permit.merge else ""
    has_follower = (permit.is_running or rule.takes_turns) and ledger.values.open_permit(permit.key)
    # The time of a debounced task counts from the first submit of its burst.
    return "long_first" if has_follower and permit.since_ms + rule.debounce_max_ms < old_ms else ""


def _has_followers(log: TaskLog, permit: Permit) -> bool:
    delays = log.delays
    number = when_admitted(permit.key)
    rows = delays.due([permit.partition], number + 1, WaitRow(number, -1, 0), 2)
    return any((row.offset, row.count) != (permit.offset, 1) for row in rows)
