"""Changes the state of an id in the ledger, and keeps the indexes and counters beside it in step.

The *ledger* is the replicated record of who may run which task, and how tasks have ended. Its tables are in
raft/ledger/state.py. An id's *value* is its entry in ``state.states``, such as an OpenClaim. New and executed ids
have none. ``state.values`` is about something else: the arguments that a handler's option ``per`` names, such as
one customer. A task of such a handler needs a *permit* to run. With ``unique`` or ``debounce``, tasks are *merged*
into a *lead*, which runs in their place.

A *claim* is the right to run a task, and its *fence* is the index of the Raft entry that granted it. A *suspect* is
a task in doubt. A *dead* task has failed for good. An id's *retention* is the time for which the ledger remembers
it.

Commands change an id's value only by ``move``, ``amend``, ``execute`` and ``forget``. The rules that decide which
change to make are in the modules beside this one (see raft/ledger/ledger.py). If a function here finds a
contradiction, it raises ``LedgerCorrupt``. Then the node must stop, because the ledger could grant a task a second
start.
"""

from __future__ import annotations

from collections.abc import Callable

from oncekeeper.dedup.claims import Cancelled, IdIndex, OpenClaim, Waiting, cut
from oncekeeper.dedup.ids import Ids, id_text
from oncekeeper.dedup.pasts import NO_PAST, PASTS_SINCE, Past
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.raft.ledger.cancel_causes import LEAD_FAILED
from oncekeeper.raft.ledger.events import Deleted, LimitChanged, MergeEnded
from oncekeeper.raft.ledger.lost_fences import LOST_FENCES_SINCE, note_change
from oncekeeper.raft.ledger.permit import Permit
from oncekeeper.raft.ledger.state import LedgerCorrupt, LedgerState, TaskValue


def move(state: LedgerState, ids: Ids, count: int, old: TaskValue | None, new: TaskValue) -> None:
    """Changes the value of ``ids`` from ``old`` (None: they are new) to ``new``, or cancels them (see below).

    ``count`` is the number of ids. No id may occur twice."""
    # Somebody may have cancelled a running task (``stopped``), or the further attempts of one that runs or is
    # in doubt (``last_attempts``). If it would now wait for another attempt, it is cancelled instead.
    last_attempts = state.steering.last_attempts
    if last_attempts and isinstance(old, OpenClaim | Suspect) and isinstance(new, Waiting):
        for part, _, by in cut(ids, last_attempts.spans(ids)):
            if by is not None:
                state.stopped.set(part, by)
    if not state.stopped or not isinstance(old, OpenClaim | Suspect) or isinstance(new, Suspect):
        _move(state, ids, count, old, new)
        return
    for part, number, by in cut(ids, state.stopped.spans(ids)):
        if by is None or not isinstance(new, Waiting):
            _move(state, part, number, old, new)
        else:
            _move(state, part, number, old, Cancelled(new.fence, by, state.now_ms))
            state.events.append(Deleted(part, by))
    state.stopped.remove(ids)


def _move(state: LedgerState, ids: Ids, count: int, old: TaskValue | None, new: TaskValue) -> None:
    if old is not None:
        _leave(state, count, old)
        _uncharge(state, ids, old)
    state.states.change(ids, old, new)
    enter(state, ids, count, new)
    if old is not None:
        _tidy(state, old)
        state.steering.changed(ids, old, new, state.index, state.now_ms, state.wall_ms)
        if state.version >= LOST_FENCES_SINCE:
            note_change(state.lost_fences, ids, old, new)
    if state.values.permits:
        _follow(state, ids, new)


def _follow(state: LedgerState, ids: Ids, new: TaskValue | None) -> None:
    """Updates the permits of tasks that have a new value (None: they were executed). If one of them is a lead
    and has ended, this also ends the tasks that it has replaced (``state.merged``)."""
    for lead in state.values.changed(ids, new):
        end_merged(state, lead, is_executed=new is None)


def end_merged(state: LedgerState, lead: Permit, is_executed: bool) -> None:
    """Ends the tasks that were merged into a lead that has ended: they count as executed if it was, and are
    cancelled otherwise."""
    for part, count, value in list(state.under(state.merged, lead.merge)):
        state.events.append(MergeEnded(part, lead.id, lead.handler, is_executed))
        state.values.ended.set(part, lead.id)
        if is_executed:
            execute(state, part, count, value)
            state.values.spare(part, state.executed.generation_starts)
        else:
            by = LEAD_FAILED + id_text(lead.id)
            _move(state, part, count, value, Cancelled(value.fence, by, state.now_ms))
            state.events.append(Deleted(part, by))


def amend(state: LedgerState, ids: Ids, count: int, old: Suspect, new: Suspect) -> None:
    """Changes the evidence about suspects, or notes that a person must decide them (``held_by``). The fence
    stays the same."""
    state.states.unended.set(ids, new)
    state.suspects_version += 1
    state.held += count * (bool(new.held_by) - bool(old.held_by))
    if new.held_by and state.stopped:
        # The task may have been cancelled while it ran. Forget that, because the person now decides whether it
        # runs again. Only a cancel of its further attempts (``steering.last_attempts``) still holds.
        state.stopped.remove(ids)


def execute(state: LedgerState, ids: Ids, count: int, old: TaskValue) -> None:
    """Marks ``ids``, which have the value ``old``, as executed, and also the tasks in whose place they ran. For
    ``count``, see ``move``."""
    _leave(state, count, old)
    _uncharge(state, ids, old)
    removed = state.states.unended.remove(ids)
    if state.stopped:
        state.stopped.remove(ids)
    if state.pasts:
        state.pasts.remove(ids)
    if state.lost_fences:
        state.lost_fences.remove(ids)
    _tidy(state, old)
    state.steering.forget(ids)
    state.firsts.executed(ids, state.now_ms)
    added = state.executed.add(ids, state.now_ms)
    if removed != count or added != count:
        raise LedgerCorrupt(f"of {count} ids to execute, {removed} had a state and {added} were not executed")
    if state.values.permits:
        _follow(state, ids, None)


def forget(state: LedgerState, ids: Ids, count: int, old: TaskValue) -> None:
    """Makes ``ids``, which have the value ``old``, new again, because their retention is over. They must be
    waiting, dead or cancelled, and have no permit."""
    _leave(state, count, old)
    state.states.change(ids, old, None)
    state.steering.forget(ids)
    state.firsts.forget(ids)
    if state.pasts:
        state.pasts.remove(ids)
    if state.lost_fences:
        state.lost_fences.remove(ids)


def remember(state: LedgerState, ids: Ids, change: Callable[[Past], Past]) -> None:
    """Changes ``pasts`` for ``ids``, which must have a value. Does nothing before version 6 (PASTS_SINCE)."""
    if state.version < PASTS_SINCE:
        return
    for part, _, past in cut(ids, state.pasts.spans(ids)):
        changed = change(past or NO_PAST)
        if changed == NO_PAST:
            state.pasts.remove(part)
        else:
            state.pasts.set(part, changed)


def enter(state: LedgerState, ids: Ids, count: int, new: TaskValue) -> None:
    """Adds ``ids`` to the counters and indexes. ``states`` must map them to ``new`` already."""
    state.count_by_state[type(new)] += count
    if isinstance(new, Suspect):
        state.suspects_version += 1
        if new.held_by:
            state.held += count
        if new.node not in state.suspects:
            state.suspects[new.node] = IdIndex()
    if home := state.home(new):
        home[0].add(home[1], ids, count)


def _leave(state: LedgerState, count: int, old: TaskValue) -> None:
    kind = type(old)
    state.count_by_state[kind] -= count
    remain = home[0].drop(home[1], count) if (home := state.home(old)) else 0
    if isinstance(old, Suspect):
        state.suspects_version += 1
        if old.held_by:
            state.held -= count
        if state.suspects[old.node].count == 0:
            del state.suspects[old.node]
    if remain < 0 or state.count_by_state[kind] < 0:
        raise LedgerCorrupt(f"{count} ids leave {old}, which holds fewer")


def _uncharge(state: LedgerState, ids: Ids, old: TaskValue) -> None:
    """If these ids were claimed, they no longer count as running for the limits of their queue and handler."""
    if state.limits.charged and type(old) is OpenClaim:
        state.events += map(LimitChanged, state.limits.release(ids))


def _tidy(state: LedgerState, old: TaskValue) -> None:
    """An index goes on listing ids whose value has changed. If the list that ``state.home(old)`` names is long,
    and over three quarters of it are such ids, this removes them."""
    if isinstance(old, Suspect) and old.node not in state.suspects:
        return
    if (home := state.home(old)) and home[0].wasteful(home[1]):
        held, key = home
        held.relist(key, [part for part, _, _ in state.under(held, key)])
