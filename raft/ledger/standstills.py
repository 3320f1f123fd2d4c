"""Lets the ledger's clock catch up after it has stood still, because no container ran or reached the database.

A *container* is a node without a disk, whose *ledger* (the replicated record of tasks) is in the database. *Ledger
time* moves only by the command ``Advance``. The leader sends it, and so does a starting container that finds the
clock behind. Retries, rates and the memory of idempotency keys count in ledger time. So the first ``Advance`` after
a standstill adds the time that has passed. A *proposal* is a batch of commands, and its *proposer* is its sender.
Three rules guard against ending things early:

- The time is measured by the database's clock and by the containers' wall clocks, and the shorter one counts.
- It counts from the last command that called ``state.note_work``, or from the previous ``Advance`` if that is
  later. Those commands ask to run tasks (``Claim``), report how attempts have ended (``Settle``), or begin a
  debounce or another wait (``state.begin_wait``). After an outage they may come before the first ``Advance``, and
  the times that they begin must not be cut short.
- The deadlines of nodes and remote workers (*holders*) move with the clock, and so does the time until which the
  ledger recognises a repeated proposal (``state.tokens``). A holder may still be running, and only have lost the
  database. Its tasks must not be put in doubt, and a proposal that it sends again must not be applied twice.

Nodes with disks have no common clock, so their ``Advance`` has no ``database_ms``, and nothing catches up.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from oncekeeper.raft.ledger.absences import absent_named
from oncekeeper.raft.ledger.commands import Advance
from oncekeeper.raft.ledger.records import Session, WorkerLease
from oncekeeper.raft.ledger.state import LedgerState

STANDSTILLS_SINCE: Final = 8  # the first version of the ledger's rules whose clock catches up
STANDSTILL_MS: Final = 5_000
"""Only a longer gap between two ``Advance`` commands, by the database's clock, is a standstill. A change of the
leader usually takes less."""
RETURN_MS_MAX: Final = 60_000
"""After an outage of the database, other containers may come back later than the first. So the deadlines of all
holders move by the clock's jump plus an extra time: the length of the outage, but at most this. If the proposer has
no *session* (registration in the ledger), not even an expired one whose tasks may still run, the standstill counts
as a time in which no container ran, and there is no extra time."""
RETENTION_PARTS: Final = 4
"""The ledger remembers for a time, the *retention*, how tasks have ended. One standstill counts for at most the
retention (of executed keys or of dead and cancelled tasks, whichever is shorter) divided by this number. A longer
jump could make the ledger forget an ended task for which others still wait, before the leader has had time to
restart its retention (node/leader/memory_renewer.py)."""


def catch_up(state: LedgerState, command: Advance) -> None:
    # ``command.database_ms`` is the time, by the database's clock, of the last row of the ledger that the proposer
    # had read. ``state.database_ms`` is the last such time that this function has accepted (0: none yet), and
    # ``command.after_ms`` is ``state.database_ms`` as the proposer last saw it. If these two differ, another
    # Advance has come between. This command's time is then outdated, and it catches up nothing.
    if state.version < STANDSTILLS_SINCE or not command.database_ms or command.after_ms != state.database_ms:
        return
    away_ms = command.database_ms - state.database_ms if state.database_ms else 0  # by the database's clock
    # The first two rules at the top of this file. ``wall_ms`` is the proposer's wall clock now, and ``worked_ms``
    # the wall clock at the last ``note_work`` or Advance.
    passed_ms = min(away_ms, state.wall_ms - state.worked_ms)
    state.database_ms = command.database_ms
    state.worked_ms = state.wall_ms
    if away_ms <= STANDSTILL_MS:
        return
    leap_ms = _leap_ms(state, passed_ms)
    # If the proposer (``timekeeper``) is still registered from before the standstill, containers were running, and
    # the database was away. *Absent*: its session has expired, but its tasks may still run.
    has_outlived = command.timekeeper in state.session_of or absent_named(state, command.timekeeper)
    _prolong_holders(state, leap_ms + (min(away_ms, RETURN_MS_MAX) if has_outlived else 0))
    # A rate limit allows N starts in a window of time. Each step of the clock calls ``tick``. The window for a
    # start begins only at the second tick after that start, because the first two steps of the clock may add time
    # from before the start. Tick twice before the jump, so that the standstill counts for all windows. ``limits``
    # has the rates of queues and handlers, and ``values`` those of each customer or the like.
    for _ in range(2):
        state.limits.tick(state.now_ms, state.sessions)
        state.values.tick(state.now_ms)
    state.tokens.prolong(leap_ms)
    state.now_ms += leap_ms


def time_at(state: LedgerState, wall_ms: int) -> int:
    """Estimates what ledger time would be if it caught up at ``wall_ms`` (wall clock). Use it only for times that
    people see: unlike ``catch_up``, it trusts one wall clock without checking it against the database's."""
    passed_ms = wall_ms - max(state.database_ms, state.worked_ms)
    if not state.database_ms or passed_ms <= STANDSTILL_MS:
        return state.now_ms
    return state.now_ms + _leap_ms(state, passed_ms)


def _leap_ms(state: LedgerState, passed_ms: int) -> int:
    settings = state.settings
    most_ms = min(settings.keyed_retention_ms, settings.closed_retention_ms) // RETENTION_PARTS
    # Leave room for the ordinary step of the Advance, which adds at most ``advance_ms_max``.
    return max(0, min(passed_ms, most_ms) - settings.advance_ms_max)


def _prolong_holders(state: LedgerState, by_ms: int) -> None:
    def prolonged[Holder: Session | WorkerLease](holders: dict[int, Holder]) -> dict[int, Holder]:
        return {number: replace(each, expires_ms=each.expires_ms + by_ms) for number, each in holders.items()}

    state.sessions.update(prolonged(state.sessions))
    state.leases.update(prolonged(state.leases))
    state.absent.update(prolonged(state.absent))
