"""Lets ordered tasks wait for a task that got its turn before a deploy changed their rule (no I/O).

With ``per="customer", ordered=True``, each customer is a *value*, whose tasks run one at a time, as they were
submitted. That is an *order*, and handlers that give it the same name share it. A task has its *turn* while it has
the value's *permit* from the *ledger* (the cluster's replicated record of tasks). It can keep the permit while it
waits for a retry, is a dead letter, or is in doubt (nobody knows whether it has run).

The ledger finds a permit by the value's *key*, a hash of the value and of the order's name. So if a deploy changes
that name or ``per``, the same customer may get another key, and the ledger would give a second task its turn. The
name is the text of ``ordered="name"``; with ``ordered=True`` it is made from ``per``.

Each permit records the *rule* under which it was given: all of the handler's options that apply to each value, such
as ``per``, ``ordered``, ``concurrency`` and ``rate``. ``HandlerInfo.per`` has a handler's whole rule as text, not
only its ``per``. A permit is *former* if its handler is ordered in this node's code, and the recorded rule has
another ``per`` or order than the present one. Other changes that can alter a key, such as a new default of an
argument, are not noticed.

Before the first task of a *line* (the waiting tasks of one value) asks for a permit, the node computes the key that
this task would have under each former rule of the handlers that now share its order. If a former permit has that
key, the line waits. Other values go on. During a rolling deploy the nodes with the old code do the same for the
permits of the new rule.

Earlier tasks that have no permit yet are found by node/coordinator/waiting/strays.py.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from attrs import define, field
from msgspec.structs import replace

from oncekeeper.dedup.value_rules import ValueRule, parse_rule
from oncekeeper.message.value_keys import value_keys, values_of
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.raft.ledger.permit import Permit
from oncekeeper.raft.ledger.value_table import ValueTable
from oncekeeper.worker.messages import HandlerInfo


def former_holder(
    values: ValueTable, handlers: Mapping[str, HandlerInfo], handler: str, body: bytes
) -> Permit | None:
    """Returns a former permit for which a task without a permit must wait; None if there is none. ``values``: the
    ledger's table of permits. ``body``: the task's arguments."""
    rule = _declared(handlers, handler)
    if rule is None or not rule.ordered:
        return None
    for other, former in values.rules:
        present = _declared(handlers, other)
        if present is None or present.ordered != rule.ordered or present.is_like(former):
            continue
        # If ``per`` has changed, read the task's value as the former rule did. But the task may lack those
        # arguments, as after a parameter was renamed. All such tasks would then have one value, and wait for one
        # permit. So their value is read by the present rule, and only the order's former name is used.
        has_former_value = former.per != present.per and any(
            each is not None for each in values_of(former, body)
        )
        reading = former if has_former_value else replace(rule, ordered=former.ordered)
        (key,) = value_keys(reading, other, [body])
        for permit in values.holders(key):
            if permit.handler == other and permit.rule == former:
                return permit
    return None


def _declared(handlers: Mapping[str, HandlerInfo], handler: str) -> ValueRule | None:
    info = handlers.get(handler)
    return None if info is None else parse_rule(info.per)


@define(eq=False, slots=False)
class FormerTurns:
    _ledger: LedgerReads

    _handlers: Mapping[str, HandlerInfo] = field(factory=dict, init=False)  # those of this node's code
    _present: set[tuple[str, ValueRule | None]] = field(factory=set, init=False)
    """The name of each handler in ``_handlers``, with its rule (None: it has no ``per``). Usually each permit in
    the ledger has one of these pairs of handler and rule. Then none is former, and ``hold_back`` need compute no
    key."""
    held: dict[bytes, dict[tuple[int, bytes], None]] = field(factory=dict, init=False)
    """By the key of a former permit: the lines that wait for it, as an ordered set of (partition, the line's own
    key). To save memory, a node may keep a line's tasks only in the *store*, a table of waiting tasks beside the
    log. The line stays listed here even then, so that ``release`` names it, and the caller loads it at once."""

    def know(self, handlers: Mapping[str, HandlerInfo]) -> None:
        self._handlers = dict(handlers)
        self._present = {(name, parse_rule(info.per)) for name, info in handlers.items()}

    def hold_back(self, key: bytes, piece: TaskSlice, offset: int) -> bool:
        """Whether the first task of the line with this key must wait for a former permit. If so, this also lists
        the line in ``held``, until ``release`` is called for that permit's key. Returns False if the task has a
        permit itself.

        ``piece``: some tasks in memory, among them this one. ``offset``: the task's offset in the partition."""
        values = self._ledger.values
        if self._present.issuperset(values.rules) or piece.id_at(offset) in values.permits:
            return False
        body = piece.bodies[offset - piece.offset]
        permit = former_holder(values, self._handlers, piece.batch.handler, body)
        if permit is not None:
            self.held.setdefault(permit.key, {})[piece.partition, key] = None
        return permit is not None

    def release(self, keys: Collection[bytes] | None) -> Iterator[tuple[int, bytes]]:
        """Removes from ``held`` and yields the lines that wait for permits with these keys; None: with any key.
        Call it when these permits may have been freed."""
        if not self.held:
            return
        for key in [*self.held] if keys is None else keys:
            yield from self.held.pop(key, ())
