"""What the ledger remembers so that something late cannot undo a person's cancel or reschedule.

The *ledger* is the replicated record of tasks, and a *claim* is its permission to run one. *Ledger time* is its own
clock. A *reschedule* gives a waiting task another due time.

A person may retry a dead or cancelled task. The retry first *parks* the task's message (stores it apart). Then a
command makes the task waiting, and the leader moves the parked message into the task log. The command may arrive
late, when another retry has already moved that message, and the task was cancelled again. A cancel parks no new
message, so the late command would leave the task waiting for ever. So the command names the Raft index and the
ledger time that its sender had seen, and the ledger refuses it after a later cancel. But a cancelled task's state
has only the ledger time of the cancel, and that clock moves in steps. So if a cancel follows a retry within one
step, the ledger also keeps the index of the cancel's entry (``cancels``).

A reschedule changes the due time of all copies that the task log has of a task. But a leader that was frozen in the
middle of a person's retry may append another copy of the task at any time, with the old due time. And a busy node
may just have lent the task to another node, which is about to claim it. So the ledger keeps the new time
(``due_times``), and grants no claim before it, by the clock of the claiming node.

If two reschedules overlapped, the task log could keep the time of one, and the ledger that of the other. The task
could then be due in the log, while the ledger refuses its claim. So only one reschedule at a time may work on a
task (``turns``).

A task is cancelled if it waits for longer than its handler's option ``expires``, counted from when it was due.
After a reschedule the task log cannot say when that was: the message has the old time, and the new one is
overwritten if the task then waits for something else, such as a paused queue. So the ledger keeps the start of that
count, too (``expires_from``). Nodes add such times if the ledger lacks them (raft/ledger/expiry.py).

The cancel of a workflow's run must not interrupt the tasks that it has started, and must not let them be tried
again. So the ledger notes that their present attempt is the last (``last_attempts``). It also does so for those *in
doubt*, of which nobody knows yet whether their attempt took effect.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from oncekeeper.dedup.claims import Cancelled, OpenClaim, Waiting, cut
from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.dedup.task_states import TaskValue

STEERING_SINCE: Final = 8
"""The first version of the ledger's rules that has these tables."""


class Turn(msgspec.Struct, frozen=True, array_like=True):
    """The right of one reschedule to work on a task."""

    number: int
    """The index of the Raft entry that gave it. The reschedule's later commands name it, to show whose turn it
    is."""
    until_ms: int
    """From this ledger time on, another reschedule may take the turn, in case this one has died. A reschedule that
    ends sets it to the present, which frees the turn at once."""
    is_stored: bool = False
    """Whether the reschedule has ended, and the task log has its time. If not, the task's time in ``due_times``
    only says that it must not start earlier: the reschedule may have failed, or may still be at work."""


_ONLY_STORED: Final = Turn(0, 0, is_stored=True)
"""A turn that belongs to no reschedule, and only remembers ``is_stored``. It replaces the turn of a successful
reschedule if the task is claimed or put in doubt before its new time, which a recovery from a backup may do. The
flag must stay for a later recovery, which may restore an older task log. That recovery writes a time from
``due_times`` into the log only if the flag is set."""


class SteeringRow(msgspec.Struct, frozen=True, array_like=True):
    """``Steering`` as it stands in a snapshot, with the same fields."""

    revived_ms: int = -1
    cancels: tuple[tuple[Ids, int], ...] = ()
    due_times: tuple[tuple[Ids, int], ...] = ()
    last_attempts: tuple[tuple[Ids, str], ...] = ()
    turns: tuple[tuple[Ids, Turn], ...] = ()
    expires_from: tuple[tuple[Ids, int], ...] = ()


class Steering:
    """Five tables, each for one problem that the top of this file describes."""

    def __init__(self, row: SteeringRow | None = None) -> None:
        row = row or SteeringRow()
        self.revived_ms = row.revived_ms
        """The ledger time of the last retry of any dead or cancelled task; -1: there was none."""
        self.cancels = _map_of(row.cancels)
        """For tasks that were cancelled while the ledger's clock still showed ``revived_ms``: the index of the Raft
        entry that did it. The clock cannot tell whether such a cancel came before or after a retry, so a retry is
        refused if its sender had not seen this entry. Tasks that had no state in the ledger when they were
        cancelled are not listed."""
        self.due_times = _map_of(row.due_times)
        """For waiting tasks that were rescheduled: the time before which no copy of them may start (wall clock). If
        the log stores every submit, as Kafka does, a person's retry also notes the parked message's due time, if
        that lies ahead. Otherwise another submit of the id, with an earlier time, could start the task.

        A recovery from a backup may put a task in doubt before this time, for example because the backup may lack a
        later reschedule that has let the task run. The time then stays, so that the task does not start early if it
        waits again."""
        self.last_attempts = _map_of(row.last_attempts)
        """For tasks that run or are in doubt, and whose further attempts were cancelled: who has done that. If such
        a task would wait for another attempt, it is cancelled in that name instead. The node or worker that has
        claimed it is told not to start it, if it has not yet."""
        self.turns = _map_of(row.turns)
        """For waiting tasks: the turn of their last reschedule, even if that has ended. When a task stops waiting,
        its turn is removed, or replaced by ``_ONLY_STORED`` (see there). That stays if the task waits again before
        its time in ``due_times``."""
        self.expires_from = _map_of(row.expires_from)
        """For postponed tasks: the time from which their handler's ``expires`` counts (wall clock). A successful
        reschedule sets the new due time, or the present if that is later. ``PutOffExpiry`` may raise it. Unlike
        ``due_times``, it stays after a claim and for a task that has failed for good, because retries expire, too.
        A cancel removes it, because a cancelled task that is retried waits for its original time."""

    def row(self) -> SteeringRow:
        return SteeringRow(
            self.revived_ms,
            tuple(self.cancels.items()),
            tuple(self.due_times.items()),
            tuple(self.last_attempts.items()),
            tuple(self.turns.items()),
            tuple(self.expires_from.items()),
        )

    def changed(
        self, ids: Ids, old: TaskValue, new: TaskValue, index: int, now_ms: int, wall_ms: int
    ) -> None:
        """Call it when ids that had a state in the ledger get another one. Their notes in the five tables stay if
        they go on waiting, or go on running or being in doubt. Otherwise the notes are dropped, with two
        exceptions: a due time that is still ahead stays unless the task ends (with ``_ONLY_STORED``, if its
        reschedule has succeeded), and ``expires_from`` is dropped only by a cancel. A cancel at the time
        ``revived_ms`` is noted in ``cancels``. ``index`` is that of the entry being applied, ``now_ms`` the ledger
        time, and ``wall_ms`` the wall clock of the node that sent the entry."""
        stays_waiting = isinstance(old, Waiting) and isinstance(new, Waiting)
        stays_at_work = isinstance(old, OpenClaim | Suspect) and isinstance(new, OpenClaim | Suspect)
        if not (stays_waiting or stays_at_work):
            goes_on = isinstance(new, Waiting | OpenClaim | Suspect)
            ahead = self._ahead(ids, wall_ms) if goes_on else []
            moved = [
                part
                for some, _ in ahead
                for part, _, turn in cut(some, self.turns.spans(some))
                if turn is not None and turn.is_stored
            ]
            self._forget_races(ids)
            for part, due_ms in ahead:
                self.due_times.set(part, due_ms)
            for part in moved:
                self.turns.set(part, _ONLY_STORED)
        if isinstance(new, Cancelled) and now_ms == self.revived_ms:
            self.cancels.set(ids, index)
        if isinstance(new, Cancelled) and self.expires_from:
            self.expires_from.remove(ids)

    def _ahead(self, ids: Ids, wall_ms: int) -> list[tuple[Ids, int]]:
        """Returns (ids, due time) for those of the tasks whose time in ``due_times`` is after ``wall_ms``."""
        if not self.due_times:
            return []
        return [(part, wall_ms + ms) for part, _, ms in self.early(ids, len(ids), wall_ms) if ms]

    def forget(self, ids: Ids) -> None:
        """Call it when the tasks were executed, or the ledger forgets them."""
        self._forget_races(ids)
        if self.expires_from:
            self.expires_from.remove(ids)

    def _forget_races(self, ids: Ids) -> None:
        if self.cancels:
            self.cancels.remove(ids)
        if self.due_times:
            self.due_times.remove(ids)
        if self.last_attempts:
            self.last_attempts.remove(ids)
        if self.turns:
            self.turns.remove(ids)

    def has_turn(self, ids: Ids, number: int, now_ms: int) -> bool:
        """Whether the reschedule whose turn has this ``number`` still has the turn of all these tasks. With 0:
        whether a new reschedule may take it, because no earlier turn lasts beyond ``now_ms`` (ledger time)."""
        turns = (turn for _, turn in self.turns.spans(ids))
        if number:
            return all(turn is not None and turn.number == number for turn in turns)
        return all(turn is None or turn.until_ms <= now_ms for turn in turns)

    def reschedule(self, ids: Ids, due_ms: int, is_stored: bool) -> None:
        """Notes the new time of these tasks. A reschedule takes several steps, and its node may die after any of
        them. Until the task log has the new time (``is_stored``), either the old or the new time may turn out to
        hold. So until then ``due_times`` keeps the earlier of the two, and a task that is not in it is not added.
        Whichever time holds, the ledger then does not delay the task beyond it."""
        for part, _, former_ms in cut(ids, self.due_times.spans(ids)):
            if is_stored or (former_ms is not None and due_ms < former_ms):
                self.due_times.set(part, due_ms)

    def early(self, ids: Ids, count: int, wall_ms: int) -> Iterable[tuple[Ids, int, int]]:
        """Divides the ids into (ids, count, by how many milliseconds a claim would be early). ``wall_ms``: the
        claiming node's wall clock; with 0, nothing is early."""
        if not (self.due_times and wall_ms):
            return ((ids, count, 0),)
        parts = cut(ids, self.due_times.spans(ids))
        return [(part, number, max(0, (due_ms or 0) - wall_ms)) for part, number, due_ms in parts]


def _map_of[T](items: Iterable[tuple[Ids, T]]) -> RunMap[T]:
    found: RunMap[T] = RunMap()
    for ids, value in items:
        found.set(ids, value)
    return found
