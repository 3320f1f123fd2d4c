"""Binds ids to the fingerprints that a command names (dedup/first_submits.py), from ledger version 8 on.

The task log may have several submits of one id, with different arguments, and only one of them may run. A
*fingerprint* is a checksum of a submit. The commands ``Claim`` and ``Admit`` ask the *ledger* (the replicated
record of tasks) to let a task run. The first of them that has a fingerprint for a new or waiting task *binds* its
id, even if a limit then refuses the task. The ledger refuses that id to a command with another fingerprint. The
binding ends when the task is executed or the ledger forgets it. Until then, only a retry of a dead or cancelled
task binds the id anew."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from oncekeeper.dedup.claims import Waiting, cut, repeats
from oncekeeper.dedup.first_submits import FINGERPRINT_BYTES, FIRSTS_SINCE
from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.dedup.runmap import in_spans
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Revive
from oncekeeper.raft.ledger.input_checks import reject
from oncekeeper.raft.ledger.state import LedgerState


def check_fingerprints(state: LedgerState, fingerprints: tuple[bytes, ...] | None, count: int) -> None:
    if state.version < FIRSTS_SINCE or not fingerprints:
        return
    if len(fingerprints) != count or not set(map(len, fingerprints)) <= {0, FINGERPRINT_BYTES}:
        reject(f"fingerprints must be empty, or have {FINGERPRINT_BYTES} bytes or none for each id")


def bind(
    state: LedgerState, ids: Ids, fingerprints: tuple[bytes, ...] | None
) -> Iterable[tuple[Ids, int, bool]]:
    """Binds each unbound id to its fingerprint, if the task is new or waits for an attempt. Returns all ``ids`` in
    their order, in groups of neighbours: (ids, count, whether the command may go on with them). That is False for
    an id that is bound to another fingerprint.

    ``fingerprints`` has one for each id, or is one of two special values. ``()``: the node that sent the command
    has computed none, so only the unbound ids may go on; ``b""`` says the same of a single id. None: nothing is
    compared, and all may go on, as for idempotency keys in a task log that drops repeated submits."""
    firsts = state.firsts
    count = len(ids)
    if fingerprints is None or state.version < FIRSTS_SINCE:
        return ((ids, count, True),)
    if not fingerprints:
        if not firsts.has_any(ids):
            return ((ids, count, True),)
        return cut(ids, in_spans(task_id not in firsts.bound for task_id in ids))
    free = _claimable(state, ids)
    fits = []
    for task_id, fingerprint in zip(ids, fingerprints, strict=True):
        if fingerprint and task_id in free and task_id not in firsts.bound:
            firsts.bind(task_id, fingerprint)
        fits.append(firsts.bound.get(task_id, fingerprint) == fingerprint)
    return ((ids, count, True),) if all(fits) else cut(ids, in_spans(fits))


def bind_all_new(state: LedgerState, ids: Ids, fingerprints: tuple[bytes, ...] | None) -> bool:
    """A short cut for ``bind`` in the usual claim: each id has a fingerprint, occurs once, is new and unbound, and
    consists of 16 bytes (``ids.keys``) rather than being a number (``ids.runs``). Then it binds them all and
    returns True, and the caller need not look them up again. Otherwise it changes nothing, and returns False."""
    if not fingerprints or state.version < FIRSTS_SINCE or ids.runs or state.firsts.has_any(ids):
        return False
    count = len(ids)
    if not all(fingerprints) or repeats(ids) or state.states.spans(ids) != [(count, None)]:
        return False
    if state.executed.spans(ids) != [(count, False)]:
        return False
    state.firsts.bound.update(zip(ids.keys, fingerprints, strict=True))
    return True


def parked_submits(state: LedgerState, command: Revive, count: int) -> dict[TaskId, tuple[bytes, int]]:
    """For a person's retry (``Revive``): returns, by task id, the fingerprint of the message that the retry has
    stored (*parked*), and the time before which the task must not start (wall clock; 0: at once). Empty if the
    command has no fingerprints. A node sends them only if the task log has no index of ids, like Kafka, which
    keeps repeated submits."""
    if state.version < FIRSTS_SINCE or not command.fingerprints:
        return {}
    check_fingerprints(state, command.fingerprints, count)
    if not all(command.fingerprints):
        reject(f"fingerprints must be empty, or have {FINGERPRINT_BYTES} bytes for each id")
    if len(command.due_times_ms) != count or not all(0 <= ms < 2**62 for ms in command.due_times_ms):
        reject("due_times_ms must have a time for each fingerprint")
    return dict(zip(command.ids, zip(command.fingerprints, command.due_times_ms, strict=True), strict=True))


def bind_revived(state: LedgerState, ids: Ids, parked: Mapping[TaskId, tuple[bytes, int]]) -> None:
    """When a person retries a task, its parked message is appended to the task log again. So that message's
    fingerprint replaces any earlier one. If its due time lies ahead, the ledger notes that time, so that no other
    submit of the id starts the task earlier. ``parked`` is the result of ``parked_submits``; if it is empty,
    nothing changes."""
    for task_id in ids if parked else ():
        fingerprint, due_ms = parked[task_id]
        state.firsts.bind(task_id, fingerprint)
        if due_ms > state.wall_ms:
            state.steering.reschedule(ids_of([task_id]), due_ms, is_stored=True)


def _claimable(state: LedgerState, ids: Ids) -> set[TaskId]:
    """Returns the ids that are new, or wait for an attempt, whether or not it is due."""
    found: set[TaskId] = set()
    for part, _, value in state.parts(ids):
        if value is None:
            for some, _, outcome in state.unknown(part):
                found.update(some if outcome is Outcome.NEW else ())
        elif isinstance(value, Waiting):
            found.update(part)
    return found
