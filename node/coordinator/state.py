"""What the duties of the coordinator share: the clocks, the session, and the places where tasks wait (pure)."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Protocol

from oncekeeper.node.coordinator.backlog import Backlog
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.body_room import BodyRoom
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.settlements import Closings
from oncekeeper.node.coordinator.base.slices import Mailbox, TaskSlice
from oncekeeper.node.coordinator.dead_letters import Parking
from oncekeeper.node.coordinator.in_flight import ClaimedIds
from oncekeeper.node.coordinator.other_apps import OtherApps
from oncekeeper.node.coordinator.scheduling.fleet import Fleet
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.scheduling.limit_gate import LimitGate
from oncekeeper.node.coordinator.sharing.borrower import Borrower
from oncekeeper.node.coordinator.sharing.offering import Offering
from oncekeeper.node.coordinator.stops import Stops
from oncekeeper.node.coordinator.suspects import Suspects
from oncekeeper.node.coordinator.waiting.admissions import Admissions
from oncekeeper.node.coordinator.waiting.delays import Delays
from oncekeeper.node.coordinator.waiting.dependents import Dependents
from oncekeeper.node.coordinator.waiting.due_queue import DueQueue, DueSettings
from oncekeeper.node.coordinator.waiting.forwarder import Forwarder
from oncekeeper.node.coordinator.waiting.later_submits import LaterSubmits
from oncekeeper.node.coordinator.waiting.second_copies import SecondCopies
from oncekeeper.node.coordinator.waiting.strays import Strays
from oncekeeper.node.coordinator.waiting.value_cache import ValueCache
from oncekeeper.node.coordinator.waiting.value_holders import ValueHolders
from oncekeeper.node.coordinator.waiting.value_lines import ValueLines
from oncekeeper.node.coordinator.waiting.value_loads import ValueLoads
from oncekeeper.node.coordinator.waiting.value_tails import ValueTails
from oncekeeper.node.coordinator.working import Working


class TaskHolder(Protocol):
    def pieces(self) -> Iterable[TaskSlice]:
        """Returns the slices that this part has in memory."""


class CoordinatorState:
    """The parts are never replaced. ``Coordinator`` sets the clocks, the session and ``draining``, and ``Intake``
    sets ``paused``."""

    def __init__(self, ledger: LedgerReads, settings: CoordinatorSettings) -> None:
        self.ledger = ledger
        self.settings = settings
        self.now_ms = 0
        self.wall_ms = 0
        self.session = 0
        """The session that is open; 0: none."""
        self.leased_at = 0
        """The ledger's last entry when the present lease began. Older claims may have become suspects."""
        self.draining = False
        self.paused: frozenset[str] = frozenset()
        """The queues that are paused, or that no live node serves."""
        self.effects: list[m.Effect] = []
        """What was decided since the coordinator last returned effects."""
        self.numbers = itertools.count(1)
        """For tickets and for work."""

        self.partitions = Partitions(settings)
        self.fleet = Fleet(ledger, settings.node)
        self.lanes = Lanes(settings, self.fleet)
        self.gate = LimitGate(ledger)
        self.bodies = BodyRoom(settings.bodies_bytes_max)
        self.copies = SecondCopies(ledger, self.partitions, self.numbers)
        self.backlog = Backlog(
            settings, ledger, self.lanes, self.gate, self.partitions, self.bodies, self.copies
        )
        self.later_submits = LaterSubmits(ledger)
        self.dependents = Dependents(ledger, self.partitions)
        due = DueQueue(DueSettings(), 0)
        self.delays = Delays(self.partitions, self.numbers, due, self.dependents, ledger)
        self.strays = Strays(ledger, self.partitions, self.numbers, self.dependents.flows)
        self.lines = ValueLines(
            settings.values,
            ledger,
            self.partitions,
            self.dependents,
            self.delays,
            self.lanes.rule_of,
            self.strays,
        )
        self.line_tails = ValueTails(settings.values, self.partitions, self.lines, self.delays)
        self.line_cache = ValueCache(settings.values, ledger, self.bodies, self.lines)
        self.line_loads = ValueLoads(
            settings.values, ledger, self.partitions, self.delays, self.lines, self.line_cache
        )
        self.permit_watch = ValueHolders(settings.values, ledger, self.lanes, self.lines, self.delays)
        self.admissions = Admissions(settings.values, ledger, self.lines, self.line_cache)
        self.forwarding = Forwarder(settings.served, self.numbers, self.fleet.serves)
        self.offering = Offering(ledger, self.lanes)
        self.borrower = Borrower(ledger, self.lanes, self.gate, self.numbers, self.forwarding.serves)
        self.other_apps = OtherApps()
        self.claimed_ids = ClaimedIds()
        self.working = Working(self.numbers)
        self.orphans: Mailbox[TaskSlice] = Mailbox()
        """Tasks that a remote worker holds, and that perhaps no node follows."""
        self.stops = Stops(ledger)
        self.closings = Closings()
        self.suspects = Suspects(ledger, settings, self.numbers, self.other_apps)
        self.parking = Parking(self.numbers)

    def set_clocks(self, now_ms: int, wall_ms: int) -> None:
        self.now_ms = now_ms
        self.wall_ms = wall_ms
        self.lines.now_ms = now_ms
        self.lines.wall_ms = wall_ms
        self.gate.set_clocks(now_ms, wall_ms)
