"""Checks that the parts of a ledger's state agree. It is slow, and made for tests and simulation.

In production, the functions in raft/ledger/transitions.py check only the ids that they change.

The *ledger* is the replicated record of tasks. An id's *value* is its state there, and its *home* is the
``IdIndex`` that lists it, if any, such as its holder's claims. A *claim* is the right to run a task, and its
*fence* is the index of the Raft entry that granted it. Its holder is the *session* of a node or the *lease* of a
remote worker. A *suspect* is a task whose claim has ended without a known result, for example because the holder
went silent ("lapsed") or does not know it either ("doubt"). It stays one until evidence, the handler's policy or a
person decides whether it took effect. If it waits for a person, it is *held*. Even then, a report from the claim's
holder can still decide it.

In ``state.values``, "value" means something else: what a task has in the arguments that the option ``per`` names,
such as one customer. Such a task needs a *permit* to run, by which the tasks of a value are limited or ordered.
With ``unique`` or ``debounce``, tasks are *merged* into a *lead*, which runs in their place. The merged tasks refer
to their lead by a number, the field ``merge`` of the lead's permit. A permit is *open* while further tasks are
merged into its task.
"""

from __future__ import annotations

from itertools import chain

from oncekeeper.dedup.claims import Cancelled, Closed, Dead, IdIndex, MergedTask, OpenClaim, Waiting
from oncekeeper.dedup.ids import KEY_BYTES, Ids, ids_of
from oncekeeper.dedup.runmap import batches
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.dedup.task_states import FAILURES
from oncekeeper.raft.ledger.state import LEASES_FROM, LedgerCorrupt, LedgerState, TaskValue
from oncekeeper.raft.ledger.value_table import ValueTable


def check_invariants(state: LedgerState) -> None:
    """Raises LedgerCorrupt if the state contradicts itself."""
    numbers: dict[type[TaskValue], int] = dict.fromkeys(
        (OpenClaim, Suspect, Waiting, Dead, Cancelled, Closed, MergedTask), 0
    )
    # Counts the ids that each home should list, for ``_check_indexes``. The key is (Python's ``id()`` of the home,
    # number), because a home groups its ids under numbers: claims and suspects by fence, merged tasks by ``merge``,
    # and waiting ones by the minute in which they may be forgotten.
    by_home: dict[tuple[int, int], int] = {}
    held = 0
    failed = state.states.failed.view()
    for ids, value in chain(state.states.unended.items(), batches(failed.each_run(), failed.each_key())):
        is_failed = {each is not None for _, each in state.states.failed.spans(ids)}
        _require(
            is_failed == {isinstance(value, FAILURES)}, f"{ids}: {value} is in the wrong map, or in both"
        )
        count = len(ids)
        numbers[type(value)] += count
        held += count if isinstance(value, Suspect) and value.held_by else 0
        _check_value(state, ids, value)
        if listed := state.home(value):
            home, key = listed
            by_home[id(home), key] = by_home.get((id(home), key), 0) + count
    _require(numbers == state.count_by_state, f"counters {state.count_by_state} must be {numbers}")
    _require(held == state.held, f"held={state.held} must be {held}")
    _check_indexes(state, by_home)
    _check_sessions(state)
    _check_leases(state)
    _check_schedules(state)
    _check_limits(state)
    _check_permits(state)
    # ``pasts`` has notes of a task's earlier attempts, and ``lost_fences`` the fence of its first claim that made
    # it a suspect or was given back unstarted. Both must be dropped when the task is executed or forgotten (is new
    # again).
    for ids, past in state.pasts.items():
        known = all(value is not None for _, value in state.states.spans(ids))
        _require(known, f"{ids} is new or executed, and has {past}")
    for ids, fence in state.lost_fences.items():
        known = all(value is not None for _, value in state.states.spans(ids))
        _require(known, f"{ids} is new or executed, and has the lost fence {fence}")
    for ids, from_ms in state.steering.expires_from.items():
        is_kept = all(not isinstance(value, Cancelled | None) for _, value in state.states.spans(ids))
        _require(is_kept, f"{ids} is new, executed or cancelled, and expires from {from_ms}")
    # ``stopped`` has the tasks that were cancelled while they ran, and ``last_attempts`` those that may finish
    # their attempt but get no further one. Both tables say who cancelled the task. An id must leave them as soon as
    # the task is neither claimed nor a suspect.
    for ids, by in (*state.stopped.items(), *state.steering.last_attempts.items()):
        values = [value for _, value in state.states.spans(ids)]
        at_work = all(isinstance(value, OpenClaim | Suspect) for value in values)
        _require(at_work, f"{ids} was stopped by {by!r} and neither runs nor is a suspect")


def _check_value(state: LedgerState, ids: Ids, value: TaskValue) -> None:
    where = f"{ids}: {value}"
    _require(all(not executed for _, executed in state.executed.spans(ids)), f"{where} is executed too")
    _require(0 <= value.fence <= state.index, f"{where} has a fence from after index {state.index}")
    _require(all(start + count <= state.next_id for start, count in ids.runs), f"{where} is not allocated")
    _require(all(len(key) == KEY_BYTES for key in ids.keys), f"{where} has a malformed key")
    if isinstance(value, OpenClaim):
        _require(state.holder(value.session) is not None, f"{where} is claimed by a session that is not live")
        _require(value.attempt >= 1 and value.fence >= 1, f"{where} has no attempt or fence")
    elif isinstance(value, Suspect):
        _require(value.since_ms <= state.now_ms, f"{where} is from after now_ms={state.now_ms}")
        last = LEASES_FROM + state.leases_given if value.session > LEASES_FROM else state.last_session
        _require(value.session <= last, f"{where} names a session that never was")
        _require(
            state.holder(value.session) is None or value.why in ("doubt", "lapsed"),
            f"{where} has a live session",
        )
    elif isinstance(value, MergedTask):
        _require(value.merge in state.values.leads, f"{where} was merged into no task")
    else:
        _require(value.at_ms <= state.now_ms, f"{where} is from after now_ms={state.now_ms}")


def _check_indexes(state: LedgerState, by_home: dict[tuple[int, int], int]) -> None:
    indexes: list[IdIndex] = [*state.open.values(), *state.suspects.values(), state.retiring, state.merged]
    for held in indexes:  # here ``held`` is a home, and has nothing to do with held suspects
        total = 0
        for key in held.numbers():
            count = held.count_under(key)
            total += count
            found = sum(number for _, number, _ in state.under(held, key))
            expected = by_home.pop((id(held), key), 0)
            _require(
                count == found == expected > 0,
                f"number {key}: {count} counted, {found} listed, {expected} there",
            )
        _require(total == held.count, f"an index counts {held.count} ids and holds {total}")
    _require(not by_home, "some ids are in no index")
    _require(all(held.count for held in state.suspects.values()), "an empty index of suspects is kept")


def _check_sessions(state: LedgerState) -> None:
    # A holder that goes silent keeps each claim for a time (its *grace*), because the task may still run. Only then
    # does that task become a suspect. The holder is in ``absent`` as long as it has such a claim left.
    _require(
        sorted((*state.sessions, *state.leases, *state.absent)) == sorted(state.open),
        "each holder must have its index of claims",
    )
    _require(
        state.session_of == {session.node: number for number, session in state.sessions.items()},
        "a node must have at most one live session",
    )
    for number, session in state.sessions.items():
        _require(number == session.session <= state.last_session, f"session {number} is out of order")
        _require(session.expires_ms > state.now_ms, f"session {number} should have lapsed")
        _require(
            state.nodes[session.node].incarnation == session.incarnation,
            f"{session.node} has a newer incarnation",
        )


def _check_leases(state: LedgerState) -> None:
    # A lease's ``node`` is the name of its worker, and its ``code`` is a digest of that worker's handlers and
    # allowed queues.
    by_name = {lease.node: number for number, lease in state.leases.items()}
    _require(
        state.lease_of == by_name and len(by_name) == len(state.leases), "a worker has one lease at most"
    )
    for number, lease in state.leases.items():
        _require(0 < number - LEASES_FROM <= state.leases_given, f"lease {number} was never given")
        _require(lease.expires_ms > state.now_ms, f"lease {number} should have lapsed")
        _require(lease.code in state.codes, f"the code of lease {number} is forgotten")
    _require(bool(state.codes) == bool(state.leases_given), "the last code must be kept")


def _check_schedules(state: LedgerState) -> None:
    """A deleted schedule may be kept as a whole (*set aside*), in case the version of the application (*code*) that
    declared it comes back. Otherwise the ledger must drop its *overlap* (whether its tasks may run side by side)
    and its *leaps* (notes of recent clock jumps and long gaps). Only its *era* stays: a number that goes into its
    tasks' ids. It grows when the wall clock was set back so far that past due times fire again. Without the era, a
    new schedule of that name could reuse ids. A *firing* is a due time whose task was decided, but may not be in
    the task log yet."""
    for name, schedule in state.schedules.items():
        _require(schedule.revision <= state.index, f"schedule {name} is from after index {state.index}")
        _require(schedule.fired_ms >= 0 and schedule.since_ms >= 0, f"schedule {name} has no times")
    names = state.schedules.keys() | state.set_aside.keys()
    _require(state.overlaps.keys() <= names, "the overlap of a deleted schedule is kept")
    for name, clock in state.schedule_clocks.items():
        is_only_era = clock.era > 0 and not clock.leaps
        _require(name in names or is_only_era, "more than the era of a deleted schedule is kept")
    _require(set(state.code_of.values()) <= state.node_codes.keys(), "the code of a node is forgotten")
    _require(len(state.firings) <= state.settings.firings_max, "there are more firings than firings_max")
    for (name, at_ms), firing in state.firings.items():
        _require((name, at_ms) == (firing.name, firing.at_ms), f"{firing} is kept as another one")
        now = state.schedules.get(name)
        _require(
            now is None or now.revision != firing.revision or at_ms <= now.fired_ms,
            f"schedule {name} fired for {at_ms}, and its last time is {now.fired_ms if now else 0}",
        )


def _check_limits(state: LedgerState) -> None:
    running: dict[str, int] = {}  # claimed tasks by *scope*: a queue or handler that has a limit
    for ids, scopes in state.limits.charged.items():
        claimed = all(isinstance(value, OpenClaim) for _, value in state.states.spans(ids))
        _require(claimed, f"{ids} count for the limits of {scopes}, and are not claimed")
        for scope in scopes:
            running[scope] = running.get(scope, 0) + len(ids)
    for scope, usage in state.limits.usage.items():
        found = running.pop(scope, 0)
        _require(
            usage.running == found, f"{scope}: {usage.running} tasks are counted, and {found} are claimed"
        )
        fences = [fence for grants in usage.grants for fence in (grants.first, grants.fence)]
        _require(fences == sorted(fences), f"{scope}: the grants are out of order")
    _require(not running, f"tasks run under limits that are not counted: {running}")


def _check_permits(state: LedgerState) -> None:
    values = state.values
    # A table that is built anew from the permits must have the same counts and indexes.
    built = ValueTable(values.row(), values.added_row())
    for task_id, permit in values.permits.items():
        value = state.states.get(task_id)
        has_ended = isinstance(value, Cancelled | MergedTask) or state.executed.spans(ids_of([task_id]))[0][1]
        _require(not has_ended, f"{permit} belongs to a task that has ended")
        _require(permit.is_running == isinstance(value, OpenClaim), f"{permit} belongs to {value}")
        _require(
            not permit.is_open or values.open_permit(permit.key) is permit, f"{permit} is open beside another"
        )
        _require(
            not permit.merge or state.merged.count_under(permit.merge) > 0, f"{permit} stands for nothing"
        )
        _require(values.wait_ms(permit) == built.wait_ms(permit), f"the counts for {permit} are wrong")
    _require(values.unclaimed == built.unclaimed, f"{values.unclaimed} must be {built.unclaimed}")
    unclaimed = {each.id for each in values.permits.values() if not each.was_claimed}
    _require(values.unclaimed_queues.keys() <= unclaimed, "the queue of a task is kept after its claim")
    _require(values.submits.keys() <= values.permits.keys(), "the submit of a task without a permit is kept")
    _require(values.rules == built.rules, "the permits of the rules are counted wrongly")
    _require(values.leads == built.leads, "the merges are listed wrongly")
    _require(values.starts.total == built.starts.total, "the starts of values are counted wrongly")


def _require(holds: bool, message: str) -> None:
    if not holds:
        raise LedgerCorrupt(message)
