"""Knows which orders may have strays, and tells the other nodes (strays.py; no I/O).

An *order* is a rule under which the tasks of one customer, for example, start as they were submitted. The option
``per`` names the argument that has the customer. In this file an order is identified by its name, which the option
``ordered`` gives. A *debounce* (a newer task replaces a waiting one) is an order, too, with the name of its
handler. A submitter that knows the rule puts a customer's tasks into one partition. A *stray* is a task whose
submitter lacked the rule, so it may stand in any partition. While an order has strays, every node must *search* all
partitions, so that it starts no task before an earlier one of the same customer.

That costs time, so the *ledger* (the cluster's replicated record of tasks) has a *note* for each order: until when
it may have strays, by the ledger's own clock. A node that knows of a stray keeps moving that time on. So the note
does not expire, however long the stray waits.

A deploy that changes an order's name or ``per`` makes strays of all its waiting tasks, and perhaps no node reads
any of them: they may be in the *store* (a table of waiting tasks, where they usually stay unread until their wait
may be over), or with a node that still has the old code. So with each note, a node also tells the ledger the rules
of that order's handlers in its own code. A node that finds other rules there than its own acts as if it had met a
stray. While nodes differ in these rules, they thus keep each other searching. If a deploy removes an order, the
nodes note that, too: the tasks that are submitted then are strays when the order comes back.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from attrs import define, field

from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.node.coordinator.base.mailbox import Mailbox
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.stray_search import DeclaredOrder
from oncekeeper.raft.ledger.commands import NoteStrays

NOTED_MS = 120_000
"""How far into the future a node sets the end of a note. It renews the note when less than half is left, so nodes
go on searching for a minute or more after the last stray. More strays may come, because a client with an old rule
asks for the present rules only once a minute."""
NOTE_AGAIN_MS = 1_000
"""How often a node considers telling the ledger of its strays."""


@define(eq=False, slots=False)
class StrayNotes:
    _ledger: LedgerReads

    commands: Mailbox[NoteStrays] = field(factory=Mailbox, init=False)
    """Commands for the node's next message to the ledger. Each says for how many milliseconds from now an order may
    have strays, and which rules its handlers have here. ``poll`` replaces them all by what the ledger still lacks,
    so a lost one is made again."""
    _met_ms: dict[str, int] = field(factory=dict, init=False)
    """For each order whose strays this node has met within half of NOTED_MS: when it met the last one (monotonic
    clock). The node keeps renewing the notes of these orders."""
    _note_ms = 0
    """When ``commands`` are next made (monotonic clock); 0: at the next ``poll``."""
    _rules: dict[str, dict[str, str]] = field(factory=dict, init=False)
    """By the name of the order, and then of each of its handlers in this node's code: that handler's ``per`` and
    ``ordered`` (the order's name) as one text. The ledger's ``noted_rules`` has such a text for each handler, to
    compare with. Limits are left out, because a change of them makes no strays."""
    _unordered: set[str] = field(factory=set, init=False)
    """The names of this node's handlers that have no order. If the ledger still has a rule for one, a deploy has
    removed its order, and ``poll`` notes that."""

    def know(self, handlers: Iterable[str], orders: Mapping[str, DeclaredOrder]) -> None:
        """Takes the names of all handlers in this node's code. ``orders`` has those that are ordered or debounced,
        by the handler's name, each with its order's name and its rule, which the caller has already found valid."""
        self._unordered = {handler for handler in handlers if handler not in orders}
        self._rules = {}
        for handler, order in orders.items():
            if (rule := parse_rule(order.rule)) is not None:
                self._rules.setdefault(order.name, {})[handler] = rule.grouping
        self.hurry()

    def _has_our_rules(self, order: str) -> bool:
        """Whether the ledger has a note of the order, even an expired one, and has for each of its handlers the
        same rule as our code."""
        values = self._ledger.values
        ours = self._rules.get(order, {})
        return order in values.strays_until_ms and ours.items() <= values.noted_rules.items()

    def meet_changes(self, now_ms: int) -> None:
        """Counts it as meeting a stray if the ledger has another rule for a handler than our code."""
        noted = self._ledger.values.noted_rules
        for order, ours in self._rules.items():
            if ours.items() <= noted.items():
                continue  # the usual case, which must be quick
            if any(noted.get(handler, rule) != rule for handler, rule in ours.items()):
                self.meet(order, now_ms)

    def meet(self, order: str, now_ms: int) -> None:
        """Has the order's note made or renewed for a while (``_met_ms``). Call it when this node has read a stray
        of the order in one of its own partitions, or ``meet_changes`` has found another rule in the ledger."""
        if order not in self._met_ms:
            self.hurry()  # the other nodes must learn it at once
        self._met_ms[order] = now_ms

    def hurry(self) -> None:
        """Lets the next ``poll`` make the commands."""
        self._note_ms = 0

    @property
    def has_met_any(self) -> bool:
        return bool(self._met_ms)

    def is_noted(self, order: str) -> bool:
        """Whether the ledger says that the order may have strays now."""
        return self._ledger.values.strays_until_ms.get(order, 0) > self._ledger.now_ms

    def expects_strays(self, order: str) -> bool:
        """Whether the order's note has not expired, or this node has lately met one of its strays."""
        return self.is_noted(order) or order in self._met_ms

    def may_have_strays(self, order: str) -> bool:
        """Whether strays are expected, or the ledger lacks a note of the order with the rules of our code. Without
        that note, no search under these rules is on record, so unknown strays may be waiting."""
        return self.expects_strays(order) or not self._has_our_rules(order)

    def poll(self, now_ms: int, found: Iterable[str], searched: Iterable[str]) -> None:
        """Makes the commands, if it is time. ``found``: the orders whose notes must not expire. Those are the ones
        of which searches have found strays that still wait, and, once a search has run for 10 s, all with an
        unexpired note, because that search may yet find their strays. ``searched``: the orders of which searches
        have read all waiting tasks, in the log and the store."""
        if now_ms < self._note_ms:
            return
        self._note_ms = now_ms + NOTE_AGAIN_MS
        self._met_ms = {name: ms for name, ms in self._met_ms.items() if ms + NOTED_MS // 2 > now_ms}
        until_ms = self._ledger.values.strays_until_ms
        soon_ms = self._ledger.now_ms + NOTED_MS // 2
        # For an order of which the ledger has no note with our rules yet, a duration of 0 says "searched, and no
        # stray found". That ends no note of another node, because the ledger keeps the later time.
        notes = {name: 0 for name in searched if not self._has_our_rules(name)}
        for name in (*self._met_ms, *found):
            if until_ms.get(name, 0) < soon_ms or not self._has_our_rules(name):
                notes[name] = NOTED_MS
        self.commands[:] = [
            NoteStrays(name, ms, tuple(self._rules.get(name, {}).items())) for name, ms in notes.items()
        ]
        # A deploy has removed this handler's order. Note the rule "" for it, so that nodes see a changed rule, and
        # search, if the order comes back. The command must name an order, so it names the handler.
        for handler, rule in self._ledger.values.noted_rules.items():
            if rule and handler in self._unordered:
                self.commands.append(NoteStrays(handler, 0, ((handler, ""),)))
