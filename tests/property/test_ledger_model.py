"""The ledger against a naive one, and the proof that this comparison sees bugs."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import FunctionType, ModuleType

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from oncekeeper.chaos.simulation.mutants.bare_code import with_bug
from oncekeeper.chaos.simulation.mutants.plant import PutIn, returns, wrap
from oncekeeper.chaos.simulation.mutants.planted import BY_NAME
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.raft.ledger import absences as ledger_absences
from oncekeeper.raft.ledger import claims as ledger_claims
from oncekeeper.raft.ledger import leases as ledger_leases
from oncekeeper.raft.ledger import queues as ledger_registry
from oncekeeper.raft.ledger import recent_starts, transitions, value_table
from oncekeeper.raft.ledger import schedules as ledger_schedules
from oncekeeper.raft.ledger import sessions as ledger_sessions
from oncekeeper.raft.ledger import snapshot as ledger_snapshot
from oncekeeper.raft.ledger import state as ledger_state
from oncekeeper.raft.ledger import suspects as ledger_suspects
from oncekeeper.raft.ledger import tokens as ledger_tokens
from oncekeeper.raft.ledger import values as ledger_values
from oncekeeper.raft.ledger.ledger import LedgerCorrupt
from oncekeeper.raft.ledger.value_table import ValuesRow, ValueTable
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.ledger_model import KINDS, RULES, random_steps, run
from tests.support.searches import tries
from tests.support.seeds import divided, raising, seed_that_finds

small = st.integers(0, 119)
steps = st.lists(st.tuples(st.integers(0, KINDS - 1), small, small, small, small), max_size=50)


@settings(max_examples=tries(300), deadline=None)
@given(steps)
def test_the_ledger_says_and_does_what_a_naive_ledger_does(
    drawn: list[tuple[int, int, int, int, int]],
) -> None:
    run(drawn)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(tries(24)))
def test_long_random_histories_agree_also_with_a_replica_that_is_restored_again_and_again(seed: int) -> None:
    run(random_steps(seed, 250), twin=seed % 2 == 0, version=NEWEST if seed % 3 else 1)


@pytest.fixture
def few_places(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(value_table, "UNCLAIMED_MAX", 3)


def run_with_values(seed: int, twin: bool) -> None:
    run(random_steps(seed, 150), twin=twin, rule=RULES[seed % len(RULES)])


@pytest.mark.usefixtures("few_places")
@pytest.mark.parametrize("seeds", [range(tries(8)), *divided(8, 20, 300)], ids=str)
def test_places_merges_and_rates_of_values_agree_also_after_snapshots(seeds: range) -> None:
    for seed in seeds:
        run_with_values(seed, twin=True)


@contextmanager
def edited(module: ModuleType, right: str, wrong: str) -> Iterator[None]:
    """Give the functions of a module the code that its changed source compiles to."""
    source = with_bug(inspect.getsource(module), right, wrong, module.__name__)
    namespace = dict(vars(module))
    exec(compile(source, f"planted {module.__name__}", "exec"), namespace)
    with pytest.MonkeyPatch.context() as monkeypatch:
        for name, original in functions(vars(module), module.__name__):
            changed = dict(functions(namespace, module.__name__))[name]
            monkeypatch.setattr(original, "__code__", changed.__code__)
        yield


def snapshot_forgets(field: str) -> PutIn:
    """Plants a restore that leaves this field of the state as it is in a new ledger."""

    def load_states(real, state, body):
        new = ledger_state.LedgerState(body.bloom_seed, body.settings, state.speaks)
        setattr(state, field, getattr(new, field))
        real(state, body)

    return wrap(ledger_snapshot, "_load_states", load_states)


FIRST = {
    "a retry runs early": 4,
    "a lapsed lease gets claims": 1,
    "a claim for a lease is granted twice": 4,
    "a worker continues another's lease": 1,
    "leases never lapse": 3,
    "a snapshot forgets how many leases were given": 2,
    "a closed letter is revived": 8,
    "a task that may still come is closed": 1,
    "a retry does not count": 1,
    "a stale attempt is granted": 3,
    "doubt leaves no testimony": 4,
    "any node testifies": 20,
    "an earlier incarnation testifies": 9,
    "a ruling hits any fence": 4,
    "never started counts as an attempt": 2,
    "a new incarnation leaves the old session": 5,
    "a heartbeat does not renew": 17,
    "a cancel forgets the fence": 1,
    "a suspect is revived": 2,
    "a time fires twice": 24,
    "what was due in a pause fires": 3,
    "a paused schedule fires": 33,
    "an earlier revision fires": 6,
    "what passes is laid down": 2,
    "a launched firing is kept": 15,
    "anybody changes a schedule": 6,
    "a new time fires for the past": 4,
    "a snapshot forgets firings": 1,
    "executed ids are forgotten": 2,
    "a snapshot forgets the executed set": 2,
    "a start that never was counts": 1,
    "a retried task is merged": 5,
    "debounce keeps the first task": 7,
    "a burst has no longest wait": 7,
    "a running task is open": 3,
    "a dead letter holds back nothing": 11,
    "a retry gives up its turn": 3,
    "one claim passes the limit": 161,
    "nobody hears that a rate has room": 1,
    "nobody hears that a claim has made room": 2,
    "the first step of time counts": 1,
    "merged tasks count as executed after a failure": 3,
    "a snapshot forgets the starts": 1,
    "a snapshot forgets how many merges there were": 3,
}
"""Which seed finds a planted bug at present, if it is not seed 0."""

# ruff: noqa: E501 - a row of the table of planted bugs is one line

PLANTED = [
    # (what is wrong, module, correct text, planted text)
    ("a settle with an old fence is taken", ledger_claims, "elif value.fence != settlement.fence:", "elif False:"),
    ("any session may settle", ledger_claims, "if value.session != session:", "if False:"),
    ("a retry runs early", ledger_claims, "if value.due_ms > state.now_ms:", "if False:"),
    ("a lapsed session claims", ledger_claims, "if command.session not in state.sessions or", "if"),
    ("a lapsed lease gets claims", ledger_claims, "holder not in state.leases", "False"),
    ("a worker continues another's lease", ledger_leases, "known.node != command.name", "False"),
    ("an older incarnation of a worker enlists", ledger_leases, "live.incarnation >= command", "live.incarnation == command"),
    ("leases never lapse", ledger_absences, ", *state.leases.values()]", "]"),
    ("a snapshot forgets how many leases were given", ledger_snapshot, "= body.leases_given", "= len(body.leases)"),
    ("a closed letter is revived", ledger_registry, "elif isinstance(value, Closed) or", "elif"),
    ("a task that may still come is closed", ledger_registry, " and command.forgotten", ""),
    ("a retry does not count", ledger_claims, "claim.attempt + 1, settlement", "claim.attempt, settlement"),
    ("a stale attempt is granted", ledger_claims, "elif command.attempt > 1:", "elif False:"),
    ("doubt leaves no testimony", ledger_claims, "testified=(session.incarnation,)", "testified=()"),
    ("a lost session settles another's suspect", ledger_claims, "if suspect.session != session:", "if False:"),
    ("any node testifies", ledger_suspects, "value.node != command.node", "False"),
    ("an earlier incarnation testifies", ledger_suspects, "command.incarnation < value.incarnation", "False"),
    ("a second testimony overturns the first", ledger_suspects, "if incarnation in suspect.testified:", "if False:"),
    ("a ruling hits any fence", ledger_suspects, "command.fence not in (0, value.fence)", "False"),
    ("a ruling to rerun keeps the attempt", ledger_suspects, "suspect.attempt + 1, delay_ms", "suspect.attempt, delay_ms"),
    ("never started counts as an attempt", ledger_suspects, "is not Fact.NEVER_STARTED:", "is not None:"),
    ("a lapse loses the claims", ledger_suspects, "move(state, ids, len(ids), claim, suspect)", "pass"),
    ("an older incarnation joins", ledger_sessions, "command.incarnation < seen.incarnation", "False"),
    ("a new incarnation leaves the old session", ledger_sessions, "incarnation < command.incarnation", "session < 0"),
    ("a new timekeeper counts twice", ledger_sessions, "if takes_over and", "if False and"),
    ("a step of time is not capped", ledger_sessions, "min(command.elapsed_ms, state", "max(command.elapsed_ms, state"),
    ("sessions never lapse", ledger_absences, "if holder.expires_ms <= state.now_ms]", "if False]"),
    ("a heartbeat does not renew", ledger_sessions, "state.now_ms + session.timeout_ms", "session.expires_ms"),
    ("a cancel forgets the fence", ledger_registry, "Cancelled(value.fence,", "Cancelled(0,"),
    ("a dead id is cancelled", ledger_registry, "elif isinstance(value, Waiting):", "elif isinstance(value, Waiting | Dead):"),
    ("a suspect is revived", ledger_registry, "isinstance(value, Dead | Cancelled)", "isinstance(value, Dead | Cancelled | Suspect)"),
    ("ids are allocated twice", ledger_registry, "= start + command.count", "= start + command.count - 1"),
    ("a time fires twice", ledger_schedules, "at_ms <= last_ms", "at_ms <= known.since_ms"),
    ("what was due in a pause fires", ledger_schedules, "at_ms <= last_ms", "at_ms <= known.fired_ms"),
    ("a paused schedule fires", ledger_schedules, "known.paused or known.revision", "known.revision"),
    ("an earlier revision fires", ledger_schedules, "known.revision != command.revision", "False"),
    ("what passes is laid down", ledger_schedules, "if runs:", "if True:"),
    ("a launched firing is kept", ledger_schedules, "state.firings.pop((command.name, command.at_ms), None)", "pass"),
    ("a new time fires for the past", ledger_schedules, "since_ms = max(since_ms, now_ms)", "pass"),
    ("executed ids are forgotten", transitions, "added = state.executed.add(ids, state.now_ms)", "added = count"),
    ("unallocated ids are granted", ledger_state, "start + length <= self.next_id", "True"),
    ("held suspects are miscounted", transitions, "if new.held_by:", "if True:"),
    ("a repeated token is applied again", ledger_tokens, "answers = known.window.get(sequence)", "answers = None"),
    ("a repeated token drops the first answers", ledger_tokens, "return answers", "return None"),
    ("a snapshot forgets keyed states", ledger_snapshot, "keys[number] += some", "pass"),
    ("a snapshot's indexes are not rebuilt", ledger_snapshot, "enter(state, ids, len(ids), value)", "pass"),
]  # fmt: skip
PLANTS = {
    "a live holder is robbed": BY_NAME["held-is-granted"].put_in,
    "a claim for a lease is granted twice": BY_NAME["lease-claim-twice"].put_in,
    "a repeated id is counted twice": returns(ledger_state, "repeats", False),
    "anybody changes a schedule": returns(ledger_schedules, "_check_owner", None),
    "a snapshot forgets tokens": returns(ledger_tokens.Tokens, "load", None),
    "a testimony is not written down": wrap(
        Suspect,
        "started_by",
        lambda real, suspect, by: replace(real(suspect, by), testified=suspect.testified),
    ),
    "a snapshot forgets firings": snapshot_forgets("firings"),
    "a snapshot forgets who keeps the time": snapshot_forgets("timekeeper"),
    "a snapshot forgets incarnations": snapshot_forgets("nodes"),
    "a snapshot forgets the last session": snapshot_forgets("last_session"),
    "a snapshot forgets the executed set": snapshot_forgets("executed"),
} | {bug: partial(edited, *change) for bug, *change in PLANTED}


@pytest.mark.nightly
@pytest.mark.parametrize("bug", PLANTS)
def test_a_planted_bug_is_seen(bug: str) -> None:
    errors = AssertionError, LedgerCorrupt, KeyError, ValueError
    finds = raising(lambda seed: run(random_steps(seed), twin="snapshot" in bug), *errors)
    with PLANTS[bug]():
        seed_that_finds(finds, range(400), FIRST.get(bug))


PLANTED_IN_VALUES = [
    ("debounce keeps the first task", ledger_values, "new.offset > old.offset", "False"),
    ("a burst has no longest wait", ledger_values, "min(old.first_ms, new.first_ms)", "new.first_ms"),
    ("a running task is open", value_table, 'permit.rule.unique != "unfinished"', "False"),
    ("one claim passes the limit", value_table, "granted[permit.key] = before + 1", "pass"),
    ("nobody hears that a rate has room", value_table, "self.freed += self.starts", "self.starts"),
    ("nobody hears that a claim has made room", value_table, ">= UNCLAIMED_MAX", "> UNCLAIMED_MAX"),
    ("the first step of time counts", recent_starts, "group.steps += 1", "group.steps = 2"),
    ("merged tasks count as executed after a failure", transitions, "if is_executed:", "if True:"),
    ("a snapshot forgets how many merges there were", value_table, "= row.merges_given", "= 0"),
]  # fmt: skip
PLANTS_IN_VALUES = {
    "a start that never was counts": returns(ValueTable, "never_started", None),
    "a retried task is merged": returns(ledger_values, "_is_untouched", True),
    "a dead letter holds back nothing": BY_NAME["dead-holds-nothing-back"].put_in,
    "a retry gives up its turn": BY_NAME["retry-loses-its-turn"].put_in,
    "a claim needs no place": wrap(
        ValueTable, "may_claim", lambda real, *given: [(count, True) for count, _ in real(*given)]
    ),
    "a snapshot forgets the places": wrap(
        ledger_snapshot, "ValueTable", lambda real, row, added: real(ValuesRow(), added)
    ),
    "a snapshot forgets the starts": wrap(value_table, "RecentStarts", lambda real, groups: real(())),
} | {bug: partial(edited, *change) for bug, *change in PLANTED_IN_VALUES}


@pytest.mark.nightly
@pytest.mark.usefixtures("few_places")
@pytest.mark.parametrize("bug", PLANTS_IN_VALUES)
def test_a_planted_bug_in_the_rules_for_values_is_seen(bug: str) -> None:
    finds = raising(partial(run_with_values, twin="snapshot" in bug), AssertionError, LedgerCorrupt, KeyError)
    with PLANTS_IN_VALUES[bug]():
        seed_that_finds(finds, range(200), FIRST.get(bug))


def functions(namespace: dict[str, object], module: str) -> list[tuple[str, FunctionType]]:
    found: list[tuple[str, FunctionType]] = []
    for name, each in namespace.items():
        if isinstance(each, FunctionType) and each.__module__ == module:
            found.append((name, each))
        elif isinstance(each, type) and each.__module__ == module:
            found += [
                (f"{name}.{at}", method)
                for at, method in vars(each).items()
                if isinstance(method, FunctionType)
            ]
    return found
