"""A model of one task's life, as a state machine. It does not use the ledger's code.

So the model and the ledger check each other:

    new -> claimed -> executed | dead | waiting | suspect        suspect -> executed | waiting | dead
    new, waiting -> cancelled                                    dead, cancelled -> waiting (revived)
    new, waiting -> merged -> executed | cancelled               dead -> cancelled (closed)
    waiting -> executed, if an attempt has finished that was resolved as "not executed"
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field
from enum import Enum
from operator import itemgetter
from typing import NamedTuple, assert_never
from weakref import WeakKeyDictionary

from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording.events import History
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.raft.ledger.commands import Fact, Result, Verdict
from oncekeeper.raft.ledger.events import TESTIMONY
from oncekeeper.raft.ledger.state import LEASES_FROM


class LifeStage(Enum):
    NEW = "new"
    CLAIMED = "claimed"
    WAITING = "waiting"
    SUSPECT = "suspect"
    MERGED = "merged"
    EXECUTED = "executed"
    DEAD = "dead"
    CANCELLED = "cancelled"


TERMINAL = (LifeStage.EXECUTED, LifeStage.DEAD, LifeStage.CANCELLED)


class Standing(NamedTuple):
    """The state of a task from the entry ``since`` on."""

    since: int
    state: LifeStage
    fence: int = 0
    """The fence of the last claim; 0: there was none."""
    session: int = 0
    """The session or lease that has held the last claim."""


UNTOUCHED = Standing(0, LifeStage.NEW)


@dataclass
class TaskLife:
    """Follows one task through all decisions, and collects the forbidden decisions in ``wrong``."""

    id: TaskId
    forgets: bool = False
    """Whether the ledger may forget the task: its attempts, and that it was executed, dead or cancelled. A
    forgotten task must still not start again."""
    state: LifeStage = LifeStage.NEW
    fence: int = 0
    session: int = 0
    attempt: int = 1
    """The number of the present or last attempt. For a new or waiting task, that of the next one."""
    fences: list[int] = field(default_factory=list)
    standings: list[Standing] = field(default_factory=list)
    # How often it was allowed to run again, after an attempt that failed or may have taken effect.
    reruns: int = 0
    # How many of these reruns were allowed by a check, a policy or a person, rather than by a worker's report.
    rulings: int = 0
    revivals: int = 0
    by: str = ""  # what closed the task, if a ruling did
    into: TaskId | None = None
    """The task whose run has executed this one, which was merged into it."""
    suspected_at: int = 0
    wrong: list[str] = field(default_factory=list)
    _dead_by_word: int = 0
    _word: Fact | None = None
    _is_revived: bool = False
    _overruled: set[int] = field(
        default_factory=set
    )  # the fences that were resolved without their holder's word

    def at(self, index: int) -> list[Standing]:
        """Returns the task's state before the entry ``index``, and after each decision of that entry."""
        begin = bisect_left(self.standings, index, key=itemgetter(0))
        end = bisect_right(self.standings, index, lo=begin, key=itemgetter(0))
        return [self.standings[begin - 1] if begin else UNTOUCHED, *self.standings[begin:end]]

    def on(self, decision: h.Decision) -> None:
        match decision:
            case h.Claimed():
                self._claimed(decision)
            case h.Settled(index, _, fence, result):
                self._settled(index, fence, result)
            case h.Suspected(index, _, fence):
                if self.state is not LifeStage.CLAIMED or fence != self.fence:
                    self._bad(decision, "is no open claim")
                self.state = LifeStage.SUSPECT
                self.suspected_at = index
            case h.Testified(fence=fence, fact=Fact.FINISHED | Fact.RAN_ON) if fence in self._overruled:
                self._word = decision.fact
            case h.Ruled(index, _, fence, Verdict.EXECUTED, by) if fence in self._overruled:
                is_open = self.state in (LifeStage.WAITING, LifeStage.SUSPECT)
                if not (is_open and by == TESTIMONY and self._word is Fact.FINISHED):
                    self._bad(decision, "cannot be decided by a late word")
                self._ruled(index, Verdict.EXECUTED, by)
            case h.Testified(_, _, fence, _, fact):
                if self.state is not LifeStage.SUSPECT or fence != self.fence:
                    self._bad(decision, "is no suspect")
                self._word = fact
            case h.Ruled(index, _, fence, verdict, by):
                if self.state is not LifeStage.SUSPECT or fence != self.fence:
                    self._bad(decision, "is no suspect")
                self._ruled(index, verdict, by)
            case h.Cancelled() if self.forgets and self.state is LifeStage.EXECUTED:
                # The ledger has forgotten the task, so it accepts a cancel as for a new task. The task must still
                # not start again.
                return
            case h.Cancelled():
                if self.state not in (LifeStage.NEW, LifeStage.WAITING) and not self._may_be_forgotten:
                    self._bad(decision, "had started or ended")
                self.state = LifeStage.CANCELLED
            case h.Revived():
                self._revived(decision)
            case h.Postponed(hold_ms=hold_ms):
                if self._may_be_forgotten:
                    return  # the ledger has forgotten the task and lets it wait; that does not allow it to start
                if self.state not in (LifeStage.NEW, LifeStage.WAITING):
                    self._bad(decision, "had started or ended")
                elif hold_ms:
                    self.state = LifeStage.WAITING
            case h.Closed():
                if self.state is not LifeStage.DEAD and not self._may_be_forgotten:
                    self._bad(decision, "is no dead letter")
                self.state = LifeStage.CANCELLED
            case h.Merged(is_late=is_late):
                # A late task may have had a failed attempt before a deploy added ``debounce``. Its retry gives way
                # to a newer task, or the older arguments would run last.
                may_have_failed = self._is_revived or is_late
                if self.state not in (LifeStage.NEW, LifeStage.WAITING) or (
                    self.fences and not may_have_failed
                ):
                    self._bad(decision, "had started or ended")
                self.state = LifeStage.MERGED
            case h.MergeEnded(_, _, into, is_executed):
                if self.state is not LifeStage.MERGED:
                    self._bad(decision, "was not merged")
                self.state = LifeStage.EXECUTED if is_executed else LifeStage.CANCELLED
                self.into = into if is_executed else None
            case _:
                assert_never(decision)
        self.standings.append(Standing(decision.index, self.state, self.fence, self.session))

    @property
    def _may_be_forgotten(self) -> bool:
        return self.forgets and self.state in (LifeStage.DEAD, LifeStage.CANCELLED)

    def _bad(self, decision: h.Decision, why: str) -> None:
        self.wrong.append(f"{id_text(self.id)}: {decision} of what {why} (it is {self.state.value})")

    def _claimed(self, claim: h.Claimed) -> None:
        if self.state is LifeStage.CLAIMED and (claim.fence, claim.session) == (self.fence, self.session):
            if claim.session > LEASES_FROM:
                self._bad(claim, "was already granted for this remote worker")
            return  # the same session asked again, and got the same answer
        if self.state not in (LifeStage.NEW, LifeStage.WAITING):
            self._bad(claim, "may not be claimed")
        elif claim.attempt != self.attempt and not self.forgets:
            self._bad(claim, f"is to run for the {self.attempt}. time")
        if claim.fence != claim.index:
            self._bad(claim, "has another fence than its entry")
        self.state = LifeStage.CLAIMED
        self.fence = claim.fence
        self.session = claim.session
        self.attempt = claim.attempt
        self._is_revived = False
        self.fences.append(claim.fence)

    def _settled(self, index: int, fence: int, result: Result) -> None:
        if self.state is LifeStage.SUSPECT and fence == self.fence and result is Result.DEAD:
            self._dead_by_word = index  # the next testimony must say "failed", and this was the last attempt
        if self.state is not LifeStage.CLAIMED:
            return  # a repeated settlement, or one that counts as testimony; the next events tell what it changed
        if fence != self.fence:
            self.wrong.append(f"{id_text(self.id)}: settled under {fence}, claimed under {self.fence}")
        match result:
            case Result.DONE:
                self.state = LifeStage.EXECUTED
            case Result.DEAD:
                self.state = LifeStage.DEAD
            case Result.RETRY:
                self.state = LifeStage.WAITING
                self.attempt += 1
                self.reruns += 1
            case Result.RELEASED:
                self.state = LifeStage.WAITING
            case Result.DOUBT:
                pass  # the event Suspected follows

    def _ruled(self, index: int, verdict: Verdict, by: str) -> None:
        if verdict is Verdict.HELD:
            return
        self.by = by
        if verdict is Verdict.EXECUTED:
            self.state = LifeStage.EXECUTED
        elif self._dead_by_word == index:
            self.state = LifeStage.DEAD
        else:
            self.state = LifeStage.WAITING
            self.reruns += 1
            self.rulings += by != TESTIMONY
            if by != TESTIMONY:
                self._overruled.add(self.fence)
            # A task that never started keeps the number of its attempt. After a failure or a ruling the number
            # grows.
            self.attempt += by != TESTIMONY or self._word is not Fact.NEVER_STARTED

    def _revived(self, decision: h.Revived) -> None:
        if self.state is LifeStage.WAITING and self._is_revived:
            return  # the same request again, with the same answer
        if self.state not in (LifeStage.DEAD, LifeStage.CANCELLED):
            self._bad(decision, "was neither dead nor cancelled")
        self.state = LifeStage.WAITING
        self.attempt = 1
        self._is_revived = True
        self.revivals += 1


_known: WeakKeyDictionary[History, tuple[list[h.Decision], int, dict[TaskId, TaskLife]]] = WeakKeyDictionary()
"""The lives of the tasks of each history, with the decisions from which they were made. Cached, because many
checkers need them."""


def lives(history: History) -> dict[TaskId, TaskLife]:
    decisions = history.decisions
    known = _known.get(history)
    if known is not None and known[0] is decisions and known[1] == len(decisions):
        return known[2]
    found: dict[TaskId, TaskLife] = {}
    for decision in decisions:
        life = found.get(decision.id)
        if life is None:
            life = found[decision.id] = TaskLife(decision.id, history.forgets)
        life.on(decision)
    _known[history] = (decisions, len(decisions), found)
    return found
