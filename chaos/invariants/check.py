"""Checks the recorded history of a run (chaos/recording/events.py) against all invariants. Pure: it only reads the
history.

Each checker returns a list of sentences, which say what is wrong, with the task's id and the numbers. An empty list
means that the invariant holds in this history. The numbers of INVARIANTS are those in docs/internals/invariants.md.
Some checkers need the records of the nodes, with their times. If a history has none, they find nothing.

tests/chaos/test_checkers.py puts errors into a correct history, and shows that only the right invariant reports
each.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from oncekeeper.chaos.invariants import (
    claims,
    linearizable,
    order_search,
    positions,
    replicas,
    suspects,
    tasks,
)
from oncekeeper.chaos.recording.events import History

Checker = Callable[[History], list[str]]


@dataclass(frozen=True)
class Invariant:
    number: int
    claim: str
    checkers: tuple[Checker, ...]


INVARIANTS = (
    Invariant(
        1,
        "each acknowledged task ends, once",
        (tasks.each_acknowledged_task_ends_once, tasks.nothing_runs_that_nobody_submitted),
    ),
    Invariant(
        2,
        "no effect is lost or doubled",
        (
            tasks.effects_are_as_many_as_allowed,
            tasks.failed_attempts_took_no_effect,
            tasks.merged_tasks_end_with_the_task_that_stands_for_them,
        ),
    ),
    Invariant(
        3,
        "claims, settles and rulings are linearizable, fences grow",
        (
            claims.claims_and_settles_are_linear,
            linearizable.answers_fit_the_log,
            order_search.answers_without_indexes_have_an_order,
            linearizable.the_log_keeps_the_order_of_time,
            linearizable.claims_are_of_open_sessions,
        ),
    ),
    Invariant(
        4,
        "work starts under a committed claim and a lease",
        (
            claims.effects_happen_under_committed_claims,
            claims.starts_follow_their_claims,
            claims.leases_end_before_their_sessions_lapse,
        ),
    ),
    Invariant(
        5,
        "old fences are rejected",
        (
            claims.old_fences_are_rejected,
            claims.no_effect_after_the_claim_was_lost,
            claims.effects_precede_their_settles,
        ),
    ),
    Invariant(6, "positions pass nothing open", (positions.positions_pass_nothing_open,)),
    Invariant(7, "positions never go back", (positions.positions_never_go_back,)),
    Invariant(
        8,
        "executed ids outlive what could bring them back",
        (positions.executed_ids_outlive_what_could_bring_them_back,),
    ),
    Invariant(
        9,
        "doubt is settled by evidence, once",
        (
            suspects.one_testimony_each,
            suspects.only_the_holder_causes_doubt,
            suspects.testimony_tells_the_truth,
            suspects.no_suspect_waits_where_evidence_exists,
        ),
    ),
    Invariant(
        10, "replicas agree, terms have one leader", (replicas.replicas_agree, replicas.one_leader_a_term)
    ),
    Invariant(11, "what was acknowledged survives", (tasks.what_was_acknowledged_survives,)),
    Invariant(
        12,
        "cancelled tasks never start, delayed ones are never early",
        (tasks.cancelled_tasks_never_start, tasks.delayed_tasks_are_never_early),
    ),
    Invariant(
        13,
        "it goes on after healing, in bounded memory",
        (replicas.progress_after_healing, replicas.every_fault_was_healed, replicas.memory_is_bounded),
    ),
    Invariant(14, "counters are true", (replicas.counters_are_true,)),
)

ALL: tuple[Checker, ...] = tuple(checker for invariant in INVARIANTS for checker in invariant.checkers)


@dataclass(frozen=True)
class InvariantResult:
    """The result for one invariant. ``wrong`` is empty if it holds."""

    invariant: Invariant
    wrong: tuple[str, ...]


def judge(history: History) -> list[InvariantResult]:
    """Returns the result for every invariant."""
    return [
        InvariantResult(each, tuple(sentence for checker in each.checkers for sentence in checker(history)))
        for each in INVARIANTS
    ]


def violations(history: History, checkers: tuple[Checker, ...] = ALL) -> dict[str, list[str]]:
    """Returns the findings by the checker's name. Checkers that found nothing are left out."""
    found = {checker.__name__: checker(history) for checker in checkers}
    return {name: wrong for name, wrong in found.items() if wrong}
