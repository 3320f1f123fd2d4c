"""Planted bugs (chaos/simulation/mutants/planted.py) in the rules for values: in the ledger, and in the
coordinator."""

from __future__ import annotations

from msgspec.structs import replace

from oncekeeper.chaos.simulation.mutants.plant import (
    Plant,
    PutIn,
    edit,
    misreads,
    returns,
    rule,
    several,
    swap,
    wrap,
)
from oncekeeper.chaos.simulation.world import LINE_IS_CUT
from oncekeeper.dedup.claims import Dead
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.node.coordinator.in_flight import Claiming
from oncekeeper.node.coordinator.intake import Intake
from oncekeeper.node.coordinator.line_up import LineUp
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.waiting import strays
from oncekeeper.node.coordinator.waiting.admissions import Admitting
from oncekeeper.node.coordinator.waiting.value_line import ValueLine
from oncekeeper.node.coordinator.waiting.value_lines import OwnedLines, ValueLines
from oncekeeper.node.coordinator.waiting.value_loads import ValueLoads
from oncekeeper.node.leader import merge_lister
from oncekeeper.node.operations import retry
from oncekeeper.raft.ledger import queues, value_table, values
from oncekeeper.raft.ledger.reads import LedgerReads
from oncekeeper.raft.ledger.recent_starts import RecentStarts
from oncekeeper.raft.ledger.value_table import ValueTable

# For each kind of rule: a handler that has it (chaos/simulation/workload.py).
ORDERED = "debit"
ORDERED_AND_HELD = "credit"  # a person decides its doubts, in any order
UNIQUE = "index"
UNFINISHED = "refresh"
DEBOUNCED = "save"


def _plant(name: str, what: str, put_in: PutIn, only_rule_of: str = "") -> Plant:
    return Plant(name, what, put_in, {"values": True, "only_rule_of": only_rule_of})


_IN_LEDGER = (
    _plant(
        "retry-loses-its-turn",
        "an ordered task gives up its permit when it fails",
        wrap(
            value_table,
            "_keeps_permit",
            lambda real, own, new: real(own if isinstance(new, Dead) else replace(own, ordered=""), new),
        ),
        ORDERED,
    ),
    _plant(
        "dead-holds-nothing-back",
        'a dead letter gives up its permit, also with if_dead="wait"',
        misreads(value_table, "_keeps_permit", "rule", if_dead="run"),
        ORDERED,
    ),
    _plant(
        "dead-always-holds-back",
        'a dead letter keeps its permit, also with if_dead="run"',
        misreads(value_table, "_keeps_permit", "rule", if_dead="wait"),
        ORDERED,
    ),
    _plant(
        "one-more-of-a-value",
        "a claim is granted although as many tasks of its value run as may",
        edit(ValueTable, "wait_ms", "rule.at_once <= value.running", "rule.at_once < value.running"),
        UNIQUE,  # only a rule that merges gives more permits than its limit
    ),
    _plant(
        "starts-of-values-forgotten",
        "a start counts for the rate of its value only for two steps of ledger time",
        edit(RecentStarts, "tick", " + window_ms + groups[0].within_ms", ""),
    ),
    _plant(
        "merged-into-a-running-task",
        "a submit is merged into a task that has started already",
        edit(ValueTable, "_claim", 'permit.rule.unique != "unfinished"', "False"),
        UNIQUE,
    ),
    _plant(
        "unfinished-is-waiting",
        'unique="unfinished" merges only until the task starts',
        edit(ValueTable, "_claim", 'permit.rule.unique != "unfinished"', "True"),
    ),
    _plant(
        "debounce-keeps-the-first",
        "a debounced task is never replaced by a newer one",
        edit(values, "_merge", "and is_newer", "and False"),
        DEBOUNCED,
    ),
    _plant(
        "debounce-overtakes-a-retry",
        "a debounced task starts while the one before it waits for a retry",
        edit(ValueTable, "wait_ms", "if rule.debounce_ms or ", "if not rule.debounce_ms and "),
        DEBOUNCED,
    ),
    _plant(
        "merged-into-a-stopped-task",
        "a submit is merged into a unique task that was told to stop",
        rule(queues, "cancel", "Cancel", "state.values.close(permit)", "pass"),
    ),
    _plant(
        "successor-swallowed",
        "a unique task is merged into the task whose handler has submitted it",
        misreads(values, "_must_run_itself", "command", parents=()),
        UNFINISHED,
    ),
    _plant(
        "older-arguments-run-last",
        "a debounced task that has waited, or was retried, runs after a newer one",
        returns(values, "_is_late", False),
        DEBOUNCED,
    ),
    _plant(
        "old-rule-stays",
        "tasks that have a permit keep their rule after a deploy",
        rule(values, "change_rule", "ChangeRule", "rule.is_like(permit.rule)", "False"),
    ),
)
_IN_COORDINATOR = (
    _plant(
        "holder-waits-again",
        "a task that has its turn waits again for a retried task, which waits for the turn",
        wrap(ValueTable, "have_lined_up", lambda real, *given: [(count, False) for count, _ in real(*given)]),
        ORDERED,
    ),
    _plant(
        "carried-rule-ignored",
        "a node whose code lacks a rule ignores the one that the task carries",
        edit(Lanes, "rule_of", "if carried:", "if info is None:"),
    ),
    _plant(
        "retry-answered-early",
        "a retry is answered before its task is in the line again",
        returns(retry, "_until_in_line", None),
        ORDERED,
    ),
    _plant(
        "stored-line-overtaken",
        "a node that opens a line does not look for its earlier tasks in the store",
        swap(OwnedLines, "is_bare", property(lambda _: True, lambda *_: None)),
    ),
    _plant(
        "stored-tail-forgotten",
        "a line goes on with new tasks, although some before them have gone to the store",
        edit(ValueLine, "release", "min(self.known_to, first)", "self.known_to"),
    ),
    _plant(
        "tail-overtaken",
        "a task starts before the rows that wait in its line's overflow",
        several(
            edit(ValueLine, "needs_overflow", "min(offset, self.known_to)", "-1"),
            edit(ValueLine, "_lists_all_before", "if self.overflow and", "if False and"),
        ),
    ),
    _plant(
        "reservation-ignored",
        "a task starts before an earlier one whose wait is over, and which is still in the store",
        returns(ValueLines, "is_waiting", True),
    ),
    _plant(
        "absent-task-overtaken",
        "a task starts before an earlier one that was read, and has not come to its line yet",
        swap(ValueLines, "list_absent", lambda lines, pieces: lines.strays.was_read(pieces)),
    ),
    Plant(
        "stored-tail-goes-first",
        "a new owner runs the stored tail of a line before it has read the head from the log",
        misreads(ValueLoads, "loaded", "event", log_end=0),
        {"fault": LINE_IS_CUT},
    ),
    Plant(
        "recovery-forgets-the-order",
        "after a recovery, ordered tasks run in the order in which their doubts are decided",
        swap(Intake, "_suspects_with_turn", lambda _, piece: (piece,)),
        {"values": True, "fault": "cluster restored", "only_rule_of": ORDERED_AND_HELD},
    ),
    _plant(
        "strays-not-awaited",
        "a task without its rule starts before an earlier one of its value in another partition",
        edit(strays, "_earlier", "min(firsts.values())", "own"),
    ),
    _plant(
        "rule-only-from-the-mark",
        "a node ignores its handler's rule if the message has no mark",
        swap(Lanes, "rule_of", lambda _, piece: parse_rule(piece.batch.per)),
    ),
    _plant(
        "claim-without-its-place",
        "a claim does not say that its tasks have a rule, so the ledger does not count their starts",
        swap(Claiming, "needs_permit", False),
    ),
    _plant(
        "one-value-for-a-submit",
        "all tasks of a submit get the value of the first one",
        edit(ValueLines, "enter", "piece.bodies)", "piece.bodies[:1] * piece.count)"),
    ),
    _plant(
        "offsets-left-out",
        "a node does not tell the ledger which of two debounced tasks is newer",
        wrap(
            Admitting,
            "command",
            lambda real, admitting, *given: replace(
                real(admitting, *given), offsets=(0,) * len(admitting.tasks)
            ),
        ),
        DEBOUNCED,
    ),
    _plant(
        "debounce-not-awaited",
        "a debounced task starts as soon as it has a permit",
        edit(LineUp, "_add_admitted", "debounce_ms or wait_ms", "wait_ms"),
    ),
    Plant(
        "stored-lines-not-found",
        "the new owner of a partition does not look for lines in the store",
        returns(ValueLoads, "found", None),
        {"values": True, "fault": "cluster restored"},
    ),
)
_IN_FLOWS = (
    Plant(
        "leads-not-asked",
        "the walk of a flow does not ask the ledger into which task another was merged",
        returns(LedgerReads, "leads_of", []),
        {"values": True, "dependents": True, "only_rule_of": UNIQUE},
    ),
    Plant(
        "leads-not-listed",
        "the ledger forgets into which task another was merged, and the log does not have it",
        returns(merge_lister, "_keep", None),
        {"values": True, "dependents": True},
    ),
)
PLANTS_IN_VALUES = (*_IN_LEDGER, *_IN_COORDINATOR, *_IN_FLOWS)
