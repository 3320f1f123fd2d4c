"""Decides what becomes of the tasks in doubt (``Suspect``) in this node's partitions (pure: no I/O, no clock).

A node or worker runs a task under a *claim*, a grant of the *ledger* (the cluster's replicated record of tasks). If
that node or worker is lost before it has reported the result, the task is in doubt (a *suspect*): it may have run.
So is a task whose worker process died, whose run the ledger may have forgotten, or that a restore from a backup has
brought back. A *ruling* tells the ledger whether it counts as executed. A *fence* is the number of a claim. A
*piece* is a part of one batch of tasks, or single tasks that the node has joined. A partition's *position* is the
offset at which its next owner would begin to read. Evidence is gathered in this order:

1. *The crash report* (*testimony*): workers note the start and end of each task in a file, their *journal*. The
   lost node starts again, reads the journals, and tells the ledger "never started", "finished" or "failed", which
   closes the suspect. A report such as "started" or "unknown" leaves it open. This node waits for a report for at
   most ``testimony_wait_ms``. It then assumes that the task is not running any more: a node that is cut off kills
   its tasks before they are put in doubt, and workers die with their node. (A frozen machine is an exception:
   raft/ledger/late_reports.py.) But an outside program that has *pulled* the task runs on without its node. So such
   a task waits until the program's time to run it is over.
2. *The handler's policy*: ``rerun`` rules "not executed" at once, and ``skip`` "executed". ``check`` runs the
   user's *check*, a function that looks for the task's effect, in a worker.
   - A task that somebody cancelled while it ran does not count as executed by ``skip``: it is cancelled.
   - If a workflow began before a restore from a backup, its further tasks may be in doubt (``_has_restored_step``).
     ``skip`` would count all of them as executed, even those that never ran, so a person decides. A person also
     decides in place of a check that finds effects by the task's id: before the restore, the id may have differed.
   - A log entry that cannot be decoded has no handler and never ran, so it is ruled "not executed".
   - A check that cannot tell is asked again, until the task has been in doubt for ``check_wait_ms``: the service
     that it asks may be down, or restarting.
3. *A person*: if the policy is ``hold``, if no node has the handler, or if the check could not tell in that time or
   has raised ``Undecidable``. The task's message is *parked* (stored outside of its partition), and the task is
   ruled *held*. Then nobody need read it from the log again, so the partition's position may pass it.
   Whatever the policy is, a person also decides if the task's key may have run in another queue of its handler
   (node/coordinator/moved_keys.py).

Each ruling names the fence of the claim that was lost, so it can never decide about a later claim.

A task may be the cause of its own loss. So its next attempt waits for the handler's retry delay, if it was in a
shared process that crashed or was blocked, or if it was lost more than once. In the first case its check also runs
in a process of its own.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from heapq import heapify, heappop, heappush

import msgspec
from attrs import define, field

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.pasts import NO_PAST, Past
from oncekeeper.dedup.suspects import Suspect, is_parked
from oncekeeper.message.firings import scheduled_ms
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.mailbox import Mailbox
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.older_attempts import may_be_of_recovery
from oncekeeper.node.coordinator.base.pasts import by_past, divided
from oncekeeper.node.coordinator.base.restored_steps import ASK_A_PERSON, may_have_other_id, restored_steps
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.settlements import make_work, retry_delay_ms
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice, is_keyed
from oncekeeper.node.coordinator.moved_keys import MovedKeys
from oncekeeper.node.coordinator.other_apps import OtherApps
from oncekeeper.node.coordinator.rulings import Ruling, take_commands
from oncekeeper.raft.ledger.commands import Rule, Verdict
from oncekeeper.raised.undecidable import is_undecidable
from oncekeeper.worker.messages import Culprit, Ended, HandlerInfo, Mode, Part, Report


@dataclass(slots=True, eq=False)
class _Doubt:
    """Tasks in doubt about which one decision can be made. Times are by the monotonic clock, unless they say so."""

    piece: TaskSlice
    fence: int
    """The number of the claim that was lost."""
    attempt: int
    """Which attempt of the tasks that claim was for, from 1. This field, ``began_ms``, ``past`` and ``is_stopped``
    are only placeholders until the first look reads them from the ledger."""
    since_ms: int
    """When this node learned of the doubt. The wait for testimony counts from here, as does ``is_early``. On a node
    without a disk, so does the wait for a missing handler."""
    look_ms: int
    """When this node next *looks* at the evidence. While a check runs, this is still the planned time of the look
    that started it. So ``is_early`` judges the check by when it began, and not by when it answers."""
    may_be_old: bool
    """Whether the tasks may be so old that the ledger has forgotten an earlier run. If so, a check must cover the
    whole time since their submit, and not only the time since the lost claim (``_claimed_ms``)."""
    tries: int = 0
    """How often the check could not tell. Each time doubles the delay before it is asked again (CHECK_AGAIN_MS)."""
    unsure_until_ms: int = 0
    """Until when a check that cannot tell is asked again. Then a person is asked. 0: no check has failed to tell
    yet."""
    began_ms: int = 0
    """When the doubt began, by the ledger's own clock, which outlasts a restart of this node. ``unsure_until_ms``
    is computed from it."""
    reason: str = ""
    """Why a person must decide. Empty until the tasks are to be parked."""
    past: Past = NO_PAST
    """What the ledger remembers of the tasks' attempts, such as how many earlier ones were lost, whether the tasks
    need a process of their own, and until when an outside program may run them. NO_PAST: nothing."""
    is_stopped: bool = False
    """Whether somebody has cancelled the tasks while they ran. The policy ``skip`` then does not count them as
    executed. It stays False for a cancel that lets the running attempt finish, and only forbids further ones."""
    is_apart: bool = False
    """Whether their check must run in a process of its own, because they or their check may have crashed a shared
    one."""

    def is_early(self, absent_ms: int) -> bool:
        """Returns whether the check begins so early that its "no effect" proves nothing yet. The lost attempt may
        have sent a request that is still on its way. ``absent_ms``: how long that can take, as the handler
        declares."""
        return self.look_ms < self.since_ms + absent_ms


LOOK_MS = 50
"""How soon a doubt is looked at again while it waits for testimony, or for the log to say which handler has used
its key in another queue (``_moved_keys``). Also the pause after a check that could not start."""
AWAY_LOOK_MS = 500
"""How often to look while an outside program may still run the task, because it may report late."""
# The delay before a check that could not tell is asked again. It doubles each time.
CHECK_AGAIN_MS = 500
CHECK_AGAIN_MS_MAX = 30_000
LOOKS_MAX = 500
"""The most doubts that one poll looks at. A bug may put thousands of tasks in doubt, and a long poll would block
the event loop, which also sends the node's heartbeats."""


def away_until_ms(piece: TaskSlice, suspect: Suspect, past: Past, info: HandlerInfo) -> int:
    """Returns until when an outside program that has pulled these tasks may still run them, by the ledger's clock;
    0: none may."""
    until_ms = past.away_until_ms if past.away_fence == suspect.fence else 0
    if info.kind == "pulled" and suspect.why != "doubt":
        # ``why`` is "doubt" if the claim's holder has itself reported the doubt. Here the holder was lost instead.
        # It may have given the task to a program just before, so wait for the task's whole time limit (``ttr_ms``).
        until_ms = max(until_ms, suspect.since_ms + (piece.batch.ttr_ms or info.ttr_ms))
    return until_ms


@define(eq=False, slots=False)
class Suspects:
    _ledger: LedgerReads
    _settings: CoordinatorSettings
    _numbers: Iterator[int]
    """Gives out the number of each Work, the message in which a worker gets tasks to check."""
    _other_apps: OtherApps
    """Knows whether another node has a handler that this one lacks."""
    _moved_keys: MovedKeys
    """A deploy may move a handler to another queue. This knows whether a task's idempotency key was used before in
    another queue of its handler."""

    handlers: Mapping[str, HandlerInfo] = field(factory=dict, init=False)
    """What the application registers, by name."""
    _undecided: dict[_Doubt, None] = field(factory=dict, init=False)
    """An ordered set of the doubts with a task that has no ruling yet. Each of them is also in ``_waiting``,
    ``_parking`` or ``_checking``."""
    _waiting: list[tuple[int, int, _Doubt]] = field(factory=list, init=False)
    """A heap of the doubts that wait for testimony, an outside program, an answer of the log, a node with their
    handler, or the next check. The entries are (``look_ms``, serial, doubt)."""
    _parking: dict[TaskSlice, _Doubt] = field(factory=dict, init=False)
    """Those that are being parked, by their piece."""
    _checking: dict[int, tuple[_Doubt, int]] = field(factory=dict, init=False)
    """The doubts whose check runs. The Work's number maps to (doubt, how many of its tasks have no answer yet)."""
    _serials: Iterator[int] = field(factory=itertools.count, init=False)
    """Orders the doubts that have the same ``look_ms``."""
    _rulings: deque[Ruling] = field(factory=deque, init=False)
    """The decisions that were not proposed yet."""
    _submitted_ms: dict[int, int] = field(factory=dict, init=False)
    """By fence: the earliest submit time (wall clock) among the tasks of that claim that this node has read; 0 if
    one of their messages has no time. A claim comes after the first submit of each of its tasks, so this tells a
    check how far back the lost attempt can lie (``_claimed_ms``). Messages that may be repeated submits of an
    idempotency key, which a log like Kafka stores, do not count, because they may be later than the claim."""
    _forgotten: set[int] = field(factory=set, init=False)
    """The fences of the lost claims that have a task so old that the ledger may have forgotten an earlier run.
    If such a claim was for a first attempt, its checks are told to cover the forgotten attempts, too
    (``covers_older``). This is noted by fence, and not in the doubt, because the log may also have a recent repeat
    of that task's submit. The repeat looks young, and becomes a doubt of its own, but it has the same fence."""
    returned: Mailbox[TaskSlice] = field(factory=Mailbox, init=False)
    """The pieces that the ledger no longer has in doubt under their doubt's fence, for example because testimony
    has ended the doubt. The caller takes them out, and decides anew what becomes of them. The caller also empties
    ``to_park``, ``held`` and ``unsure``."""
    to_park: Mailbox[tuple[TaskSlice, str, int]] = field(factory=Mailbox, init=False)
    """The pieces that a person must decide about, each with the reason and the fence of the lost claim. The caller
    parks them, and then calls ``parked``."""
    held: Mailbox[TaskSlice] = field(factory=Mailbox, init=False)
    """The pieces that the ledger shows as held for a person. Their messages were parked before, so nobody need read
    them from the log again."""
    unsure: Mailbox[m.CheckUnsure] = field(factory=Mailbox, init=False)
    """A message for people about each piece whose check has just failed to tell for the first time."""

    def add(self, piece: TaskSlice, fence: int, now_ms: int, may_be_old: bool, is_old: bool) -> None:
        """``fence``: the claim that was lost. ``is_old``: the tasks are known to be so old that the ledger may have
        forgotten an earlier run. ``may_be_old``: that, or their age is unknown."""
        piece.enter(SliceState.IN_DOUBT)
        if not (self._undecided or self._checking or self._rulings):  # a check may outlast ``drop``
            self._submitted_ms.clear()
            self._forgotten.clear()
        if is_old:
            self._forgotten.add(fence)
        if (submitted_ms := piece.first_submit_ms) is not None:
            self._submitted_ms[fence] = min(submitted_ms, self._submitted_ms.get(fence, submitted_ms))
        self._wait(_Doubt(piece, fence, 1, now_ms, now_ms, may_be_old), now_ms)

    def _wait(self, doubt: _Doubt, look_ms: int) -> None:
        doubt.look_ms = look_ms
        self._undecided[doubt] = None
        heappush(self._waiting, (look_ms, next(self._serials), doubt))

    def drop(self, partitions: frozenset[int]) -> None:
        """These partitions are another node's now, and so are their suspects.

        A doubt whose check is running, or whose ruling is made, still takes its course here. So both nodes may rule
        on it, and the first ruling that ends the doubt counts."""
        self._undecided = {each: None for each in self._undecided if each.piece.partition not in partitions}
        self._parking = {piece: each for piece, each in self._parking.items() if each in self._undecided}
        self._waiting = [entry for entry in self._waiting if entry[2] in self._undecided]
        heapify(self._waiting)

    def pieces(self) -> list[TaskSlice]:
        return [doubt.piece for doubt in self._undecided] + [ruling.piece for ruling in self._rulings]

    def next_look_ms(self) -> int | None:
        return self._waiting[0][0] if self._waiting else None

    # --- looking at the evidence ------------------------------------------------------------------------------

    def poll(self, now_ms: int, session: int) -> list[m.Effect]:
        """Decides about the suspects whose time to look has come. Returns the checks to dispatch.

        ``session`` is this node's registration in the ledger; 0: it has none now. Then it may be cut off, and have
        lost its partitions, so it decides nothing.
        """
        effects: list[m.Effect] = []
        for _ in range(LOOKS_MAX if session else 0):
            if not self._waiting or self._waiting[0][0] > now_ms:
                break
            _, _, doubt = heappop(self._waiting)
            del self._undecided[doubt]
            self._look_at(doubt, now_ms, effects)
        return effects

    def _look_at(self, doubt: _Doubt, now_ms: int, effects: list[m.Effect]) -> None:
        """Goes on with each part of a doubt. The ledger may have decided some of its tasks."""
        for part, suspect in divided(doubt.piece, self._ledger.suspicions(doubt.piece.ids)):
            if suspect is None or suspect.fence != doubt.fence:
                self.returned.append(part)
            elif is_parked(suspect.held_by):
                self.held.append(part)
            elif suspect.held_by:
                # The task is held, but not parked. A restore from a backup has left it to a person, and could not
                # park it, because the log lacked its message or its dead letter. Now this node has read the
                # message, for example from a second submit, so park it.
                self._park(replace(doubt, piece=part), suspect.held_reason)
            else:
                for alike in self._alike(doubt, part, suspect):
                    self._decide(alike, suspect, now_ms, effects)

    def _alike(self, doubt: _Doubt, piece: TaskSlice, suspect: Suspect) -> Iterator[_Doubt]:
        """Yields a doubt for each part of the piece about which one decision can be made, with the ledger's facts
        filled in. Tasks that need a process of their own get a doubt each."""
        for some, past in by_past(self._ledger, piece):
            is_apart = doubt.is_apart or past.runs_apart
            stops = self._ledger.stops(some.ids)
            if is_apart:
                stops = [(1, by) for count, by in stops for _ in range(count)]
            for part, by in divided(some, stops):
                known = replace(
                    doubt, piece=part, attempt=suspect.attempt, past=past, began_ms=suspect.since_ms
                )
                known.is_stopped = by is not None
                known.is_apart = is_apart
                yield known

    def _decide(self, doubt: _Doubt, suspect: Suspect, now_ms: int, effects: list[m.Effect]) -> None:
        """Decides about one suspect, or takes the next step towards that."""
        if not suspect.testified and now_ms - doubt.since_ms < self._settings.testimony_wait_ms:
            self._wait(doubt, now_ms + LOOK_MS)
            return
        handler = doubt.piece.batch.handler
        if not handler:
            # This is a log entry that cannot be decoded, or stands for a refused task. If the former were held, a
            # person's "not executed" would have to append it to the log again, which is impossible. After this
            # ruling it is claimed again, and becomes a dead letter.
            self._rule(doubt, Verdict.NOT_EXECUTED, "policy:undecodable", "what cannot be decoded never ran")
            return
        info = self.handlers.get(handler)
        if info is None:
            self._follow_policy(doubt, suspect, now_ms, effects)
            return
        if (away_ms := away_until_ms(doubt.piece, suspect, doubt.past, info) - self._ledger.now_ms) > 0:
            self._wait(doubt, now_ms + min(away_ms, AWAY_LOOK_MS))
            return
        if self._moved_keys.asks_log(doubt.piece, doubt.fence, doubt.attempt, info):
            # The handler's other queue has had a task with this key. Wait until the log has told whether that task
            # belongs to another handler, in which case the policy decides as usual.
            self._wait(doubt, now_ms + LOOK_MS)
            return
        repeats = self._moved_keys.repeats(doubt.piece, doubt.fence, doubt.attempt, info)
        for part, reason in divided(doubt.piece, repeats):
            if reason:
                self._park(replace(doubt, piece=part), reason)
            else:
                self._follow_policy(replace(doubt, piece=part), suspect, now_ms, effects)

    def _follow_policy(self, doubt: _Doubt, suspect: Suspect, now_ms: int, effects: list[m.Effect]) -> None:
        handler = doubt.piece.batch.handler
        info = self.handlers.get(handler)
        match info.on_doubt if info is not None else "unknown":
            case "rerun":
                self._rule(doubt, Verdict.NOT_EXECUTED, "policy:rerun", "the handler may run more than once")
            case "skip" if doubt.is_stopped:
                # "Not executed" would usually allow another attempt. But somebody has cancelled this task, so the
                # ledger cancels it instead.
                reason = "it was stopped before it ended, and may have had a part of its effect"
                self._rule(doubt, Verdict.NOT_EXECUTED, "policy:skip", reason)
            case "skip" | "hold" if info is not None and self._has_restored_step(doubt, info):
                self._park(doubt, ASK_A_PERSON)
            case "skip":
                self._rule(doubt, Verdict.EXECUTED, "policy:skip", "the handler must not run twice")
            case "check" if info is not None and self._may_have_other_id(doubt, info):
                self._park(doubt, ASK_A_PERSON)
            case "check" if info is not None:
                self._check(doubt, suspect, info, effects)
            case "hold":
                self._park(doubt, "the handler asks for a person where a task may have run")
            case _:
                # This node lacks the handler, so wait while another node may have it. ``keeps_journals`` is false
                # only in the set-up without disks, where each node is a container that a deploy replaces. A new
                # container with the handler may start at any time. So there ``_other_apps`` never gives up on a
                # handler, and the wait needs an end of its own.
                may_wait = (
                    self._settings.keeps_journals or now_ms < doubt.since_ms + self._settings.check_wait_ms
                )
                if may_wait and (wait_ms := self._other_apps.wait_ms(handler, now_ms)):
                    self._wait(doubt, now_ms + wait_ms)
                else:
                    self._park(doubt, f"handler={handler!r} is not registered any more")

    def _has_restored_step(self, doubt: _Doubt, info: HandlerInfo) -> bool:
        """A *run* is one call of a workflow, and its *steps* are the tasks that it starts. After a restore from a
        backup, a run goes on from an older state, and may start steps again that have run. Returns whether one of
        these tasks is in doubt for that reason."""
        parts = restored_steps(self._ledger, doubt.piece, doubt.fence, doubt.attempt, info)
        return any(is_restored for _, is_restored in parts)

    def _may_have_other_id(self, doubt: _Doubt, info: HandlerInfo) -> bool:
        return may_have_other_id(self._ledger, doubt.piece.keys, doubt.fence, doubt.attempt, info)

    def _check(self, doubt: _Doubt, suspect: Suspect, info: HandlerInfo, effects: list[m.Effect]) -> None:
        self._undecided[doubt] = None
        number = next(self._numbers)
        self._checking[number] = (doubt, doubt.piece.count)
        work = make_work(number, Mode.CHECK, doubt.piece, doubt.fence, doubt.attempt, info, self._ledger)
        is_forgotten = doubt.attempt == 1 and doubt.fence in self._forgotten
        covers_older = is_forgotten or may_be_of_recovery(self._ledger, suspect.why, doubt.fence)
        claimed_ms = self._claimed_ms(doubt, info, covers_older)
        has_waited = info.absent_ms > 0 and not doubt.is_early(info.absent_ms)
        work = msgspec.structs.replace(
            work,
            runs_apart=doubt.is_apart,
            claimed_ms=claimed_ms,
            has_waited=has_waited,
            covers_older=covers_older,
        )
        effects.append(m.Dispatch(work))

    def _claimed_ms(self, doubt: _Doubt, info: HandlerInfo, covers_older: bool) -> int:
        """Returns a time before which the tasks cannot have taken effect (wall clock); 0: unknown. A check can
        prove "no effect" only if the records that it searches reach back so far.

        If this is surely the first attempt since the submit or a person's retry, the result is a lower bound for
        the time of the claim, provided that our replica knows one. Otherwise it is the time of the submit.
        ``covers_older``: the doubt is about attempts before this claim, which the ledger has forgotten, or lost in
        a *recovery* (a restore from a backup)."""
        # A task whose id is a number counts by its own submit time: a recovery claims thousands of tasks under one
        # fence, so the fence's earliest time could be needlessly early. A task with an id of 16 bytes
        # (``is_keyed``) counts by that earliest time, because its own message may be a later repeat of the submit.
        own_ms = None if is_keyed(doubt.piece) else doubt.piece.first_submit_ms
        submitted_ms = own_ms or self._submitted_ms.get(doubt.fence, 0)
        if covers_older:
            # After a recovery, a schedule may submit its task again, later than the lost attempt. So if a schedule
            # has submitted this task, go back to the time for which it was scheduled.
            return min(submitted_ms, scheduled_ms(doubt.piece.batch) or submitted_ms)
        if doubt.attempt > 1 or doubt.may_be_old or self._has_restored_step(doubt, info):
            return submitted_ms
        return self._ledger.claimed_not_before_ms(doubt.fence) or submitted_ms

    def _rule(self, doubt: _Doubt, verdict: Verdict, by: str, reason: str) -> None:
        past = doubt.past
        info = self.handlers.get(doubt.piece.batch.handler)
        delay_ms = 0
        if verdict is Verdict.NOT_EXECUTED and info is not None and (past.lost or past.runs_apart):
            # The task may be the cause of its own loss: it has lost an attempt before this one (``past.lost``), or
            # was in a shared process that crashed or was blocked (``past.runs_apart``). So it waits like a retry.
            # The delay's random part is computed from the fence, and not from the task's id, so that tasks of one
            # claim can get the same delay, and share a command.
            delay_ms = retry_delay_ms(Ids(((doubt.fence, 1),)), past.lost + 1, info)
        may_repeat = info is not None and (info.on_doubt == "rerun" or info.stops_repeats)
        self._rulings.append(Ruling(doubt.piece, doubt.fence, verdict, by, reason, delay_ms, may_repeat))

    def _park(self, doubt: _Doubt, reason: str) -> None:
        self._undecided[doubt] = None
        self._parking[doubt.piece] = doubt
        doubt.reason = reason
        self.to_park.append((doubt.piece, reason, doubt.fence))

    # --- answers ----------------------------------------------------------------------------------------------

    def reported(self, report: Report, now_ms: int) -> bool:
        """Handles the report of a check. Returns False if the report is not about a check."""
        found = self._checking.get(report.number)
        if found is None:
            return False
        doubt, left = found
        at_end = left - sum(part.count for part in report.parts)
        if at_end > 0:
            self._checking[report.number] = (doubt, at_end)
        else:
            del self._checking[report.number]
            self._undecided.pop(doubt, None)  # ``drop`` may have removed it
        for part in report.parts:
            self._checked(replace(doubt, piece=doubt.piece.part(part.at, part.count)), part, now_ms)
        return True

    def _checked(self, doubt: _Doubt, part: Part, now_ms: int) -> None:
        info = self.handlers.get(doubt.piece.batch.handler)
        absent_ms = info.absent_ms if info else 0
        match part.ended:
            case Ended.FALSE if doubt.is_early(absent_ms):
                self._wait(doubt, doubt.since_ms + absent_ms)
            case Ended.TRUE:
                self._rule(doubt, Verdict.EXECUTED, "check", "the handler's check found its effect")
            case Ended.FALSE:
                self._rule(doubt, Verdict.NOT_EXECUTED, "check", "the handler's check found no effect")
            case Ended.NOT_STARTED:
                self._wait(doubt, now_ms + LOOK_MS)
            case _ if part.culprit is Culprit.ANY_TASK and not doubt.is_apart:
                # The check was lost with a shared process, or another task has disturbed it there. It may also have
                # caused the crash, or may not have run yet. Run it again in a process of its own.
                doubt.is_apart = True
                self._wait(doubt, now_ms)
            case _ if is_undecidable(part.error):
                self._park(doubt, f"the check could not tell: {part.error}")
            case _:
                self._unsure_check(doubt, part.error or "it answered None", now_ms)

    def _unsure_check(self, doubt: _Doubt, reason: str, now_ms: int) -> None:
        if not doubt.tries:
            # Count the wait from the start of the doubt by the ledger's clock, so that a restart of this node does
            # not begin it anew. But a check that begins late still gets a tenth of the time.
            wait_ms = self._settings.check_wait_ms
            in_doubt_ms = self._ledger.now_ms - doubt.began_ms
            doubt.unsure_until_ms = now_ms + max(wait_ms - in_doubt_ms, wait_ms // 10)
            self.unsure.append(m.CheckUnsure(doubt.piece.ids, doubt.piece.batch.handler, reason))
        left_ms = doubt.unsure_until_ms - now_ms
        if left_ms <= 0:
            self._park(doubt, f"the check could not tell: {reason}")
            return
        self._wait(doubt, now_ms + min(left_ms, CHECK_AGAIN_MS << min(doubt.tries, 16), CHECK_AGAIN_MS_MAX))
        doubt.tries += 1

    def parked(self, piece: TaskSlice) -> bool:
        """The piece is parked now, so this proposes to hold it. Returns False if it is no suspect of ours."""
        if (doubt := self._parking.pop(piece, None)) is None:
            return False
        del self._undecided[doubt]
        piece.enter(SliceState.IN_DOUBT)
        # The reason may end with a colon and the text of an error. The ledger is not encrypted, so the settings may
        # forbid such texts there. Then only the parked task keeps it.
        told = doubt.reason if self._settings.tells_errors else doubt.reason.partition(":")[0]
        self._rulings.append(Ruling(piece, doubt.fence, Verdict.HELD, "policy:hold", told))
        return True

    @property
    def has_rulings(self) -> bool:
        return bool(self._rulings)

    def rulings(self) -> Iterator[tuple[Rule, list[TaskSlice]]]:
        """Takes out the rulings for one proposal, and yields each command with the pieces that it is about."""
        return take_commands(self._rulings)
