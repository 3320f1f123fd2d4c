"""What the ledger answers to commands.

The *ledger* is the replicated record of who may run which task, and how tasks have ended. An *entry* of the Raft
log holds a *proposal*: a batch of commands (raft/ledger/commands.py). Each command gets one answer, in the same
order. An answer about many ids is a list of ``Span``s: each gives one outcome for a number of neighbouring ids
(dedup/ids.py), so that a large batch costs few operations.

A *claim* is the right to run a task, and its *fence* is the index of the entry that granted it. Its *holder* is a
node's *session* or a remote worker's *lease*; the field ``session`` has the number of either. A holder that has
gone silent is *absent* while its tasks may still run.

A *suspect* is a task *in doubt*: nobody knows whether its attempt took effect. *Testimony* is its holder's report
on it. A task's *value* is the arguments that its handler's option ``per`` names, such as one customer. To start,
the task needs a *permit* under that value's limits. Of *merged* tasks one runs, and *stands for* the others.

A *range id* is a task's id that is a number; the others are 16 bytes. ``now_ms`` is the ledger's own clock (*ledger
time*), which only the command ``Advance`` moves. "Version N" means that an outcome occurs only from version N of
the ledger's rules on.

The command ``Hold`` keeps a task from starting while a person *reschedules* it (changes its due time). Only one
reschedule at a time may work on a task. That right is its *turn*, which has a number, and expires.

``Admit`` asks for permits, and ``Revive`` lets a dead or cancelled task run again. ``Close`` gives up a dead letter
for good. ``Enlist`` opens or renews a lease. With ``Lapse`` the leader reports a silent session, and with
``Abandon`` a person closes an absent holder, which puts its tasks in doubt. A command's *proposer* is its sender. A
*read* asks for the state of ids, without a command.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec


class Outcome(IntEnum):
    """The answer about one id. The numbers are part of the stored format: never change them."""

    GRANTED = 1
    """fence = the claim's fence; detail = the attempt to run, from 1. A session that asks again for its own open
    claim gets the same answer. A repeated claim for a lease gets HELD."""
    EXECUTED = 2
    """The task has succeeded, or counts as done: for example, a person has resolved a doubt so, or the task that
    stood for it has succeeded."""
    HELD = 3
    """The task is claimed; detail = the number of the session or lease that holds the claim, which may be absent.
    In two other cases detail = 0. To a ``Hold``: another reschedule of the task has the turn. To an ``Admit`` with
    a debounce (the newest task of a value stands for the older ones): a newer task would stand for this one, but
    somebody has cancelled it while it runs. This task must wait until the newer one has ended."""
    SUSPECT = 4  # fence = that of the claim whose attempt is in doubt
    CANCELLED = 5
    """The task was cancelled, has expired, or is a dead letter that was closed (given up for good). A ``Revive``
    with ``reopens`` (it revives closed dead letters, too) also gets this for a dead letter that has ended again
    since the proposer looked at it. That task is not revived."""
    DEAD = 6  # it is a dead letter: it has failed, and gets no further attempt
    STALE = 7
    """The task is at another attempt than the claim names; detail = the task's attempt. Or the id was submitted
    more than once, and the ledger lets only another of these submits run, which has other arguments or options
    (``Claim.fingerprints``); detail = 0. To a ``Hold``: this reschedule has lost its turn."""
    EARLY = 8
    """The task is not due. Or earlier commands of the same entry have granted the task and made it wait again, so
    that a second grant would have the same fence. detail = ms to wait."""
    UNALLOCATED = 9  # a range id that the command ``AllocateIds`` has not given out yet
    LAPSED = 10
    """To a Claim: nothing is granted, because the claiming session, or the lease for which it claims, is absent or
    closed. To a Settle (a holder's report on how its tasks ended): the holder is closed, and the task was a
    suspect. The report was taken as testimony, which may have ended the doubt."""
    FENCED = 11  # the command is about another claim than the ledger has, or an earlier report on it stands
    SETTLED = 12
    """What the command asks for is done, now or by an earlier command. To an ``Admit``: the task has its permit. To
    a ``Hold``: fence = the reschedule's turn; 0 if the ``Hold`` takes no turn, as in a recovery from a backup."""
    NEW = 13
    """To a read: the task is new, or waits and is due. To a command: the task has no state that the command could
    change."""
    BUSY = 14
    """A Cancel, Revive, Close or Hold came while the task is claimed or is a suspect. A Cancel that stops a running
    task, or denies a task further attempts, gets this too, although it has taken effect."""
    LIMITED = 15
    """A limit or the rule of ``per`` allows no more now, the task lacks a permit, or the node that claims does not
    know the latest change of the limits. detail = ms of ledger time to wait; 0: the ledger names no time."""
    MERGED = 16  # the task does not run, and ends with the task that stands for it. Version 6


class Span(msgspec.Struct, frozen=True, array_like=True):
    """The same answer for ``count`` ids in a row. ``Outcome`` says what ``fence`` and ``detail`` mean for each
    outcome. Where it does not name them, they are 0."""

    count: int
    outcome: Outcome
    fence: int = 0
    detail: int = 0


class Joined(msgspec.Struct, frozen=True, array_like=True, tag="j"):
    """The session or lease is open. A renewal of a lease gets this, too."""

    session: int
    now_ms: int


class Renewed(msgspec.Struct, frozen=True, array_like=True, tag="h"):
    """To a heartbeat: the session is renewed, and live even if it was absent. To a ``Lapse``: nothing has changed,
    because the session's expiry has moved meanwhile: by a renewal, or because the ledger has put off all expiries
    after an outage."""

    now_ms: int


class Gone(msgspec.Struct, frozen=True, array_like=True, tag="g"):
    """The session or lease is closed or unknown. ``Lapse`` also gets this if the session is absent, and ``Abandon``
    if the holder is live. To ``Enlist``: the worker's lease has ended, or the worker has registered anew since it
    sent this. ``session`` is the number that the command has named; 0 if an ``Enlist`` has asked for a new
    lease."""

    session: int


class Advanced(msgspec.Struct, frozen=True, array_like=True, tag="a"):
    now_ms: int  # after the ``Advance``


class Allocated(msgspec.Struct, frozen=True, array_like=True, tag="i"):
    """The ``count`` ids from ``start`` on belong to the proposer."""

    start: int
    count: int


class Answered(msgspec.Struct, frozen=True, array_like=True, tag="c"):
    """An outcome for each id of the command. The counts of the spans add up to the command's number of ids."""

    spans: tuple[Span, ...]


class Done(msgspec.Struct, frozen=True, array_like=True, tag="d"):
    """The command was accepted, and there is nothing more to say about it."""


class Stale(msgspec.Struct, frozen=True, array_like=True, tag="f"):
    """A command about a schedule has changed nothing, because the proposer's view of it is outdated.

    A schedule *fires* when it decides to submit its task for a certain time. It never fires for a time up to its
    *last time*, which is usually that of its last firing. A command to fire gets this answer if its time is not
    after the last time, or the schedule was deleted, paused or changed meanwhile. From version 7 on, the command
    may also name the last time that it expects, and gets this answer if the schedule has another.

    The leader creates, changes and deletes schedules to match those that the application's code declares. Such a
    command gets this answer if the leader has not seen the latest change of the declared schedules.

    After a jump of the wall clock, the leader may move a schedule's last time. That command gets this answer if the
    schedule or its last time has changed meanwhile. It also does if the last time would move to before the last
    firing, while a fired task is still on its way to the task log."""


class Rejected(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    """The command breaks a rule, and was not carried out. ``reason`` names the field and the rule. A repeated
    proposal whose first answers are forgotten gets this too, although it may have been applied."""

    reason: str


Answer = Joined | Renewed | Gone | Advanced | Allocated | Answered | Done | Stale | Rejected


def put(spans: list[Span], count: int, outcome: Outcome, fence: int = 0, detail: int = 0) -> None:
    """Appends a ``Span`` with these fields to a command's answer, or extends the last one if only its count
    differs."""
    if spans:
        last = spans[-1]
        if last.outcome is outcome and last.fence == fence and last.detail == detail:
            spans[-1] = Span(last.count + count, outcome, fence, detail)
            return
    spans.append(Span(count, outcome, fence, detail))
