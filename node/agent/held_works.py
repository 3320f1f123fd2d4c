"""What a remote worker knows of the tasks that it has got, and to which node it reports on each. No I/O.

worker/remote_messages.py says why "not started" is true of every open claim that is not in here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import count
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.raft.ledger.commands import Fact
from oncekeeper.worker.messages import Ended, Mode, Part, Report, Work
from oncekeeper.worker.remote_messages import Ask, Outcomes, RunWork

NEVER_GOT = "the worker has never got it"
_FACTS = {
    Ended.DONE: Fact.FINISHED,
    Ended.RAISED: Fact.FAILED,
    Ended.INVALID: Fact.GAVE_UP,
    Ended.NOT_STARTED: Fact.NEVER_STARTED,
}


class Follower(NamedTuple):
    """A node that waits for reports, and its name for the Work."""

    node: str
    session: int
    number: int


class _Held(msgspec.Struct, eq=False):
    ids: Ids
    fence: int
    long_lane: str  # "": its tasks are short, or no runs
    follower: Follower
    left: int
    got_ms: int
    ends: list[Report] = []
    moved: dict[int, tuple[Follower, int]] = {}
    """The positions for which another node has asked, each with its position in that node's Work."""


class HeldWorks:
    def __init__(self) -> None:
        self._numbers = count(1)
        self._running: dict[int, _Held] = {}  # by the number that the pools know
        self._claims: dict[int, list[_Held]] = {}  # by fence
        self._refused_up_to = 0
        self._idle: dict[tuple[int, TaskId], Fact] = {}  # by fence and id, as of the last ``uncollected``
        self.long: Counter[str] = Counter()
        """How many long tasks of each lane have not ended."""

    @property
    def is_idle(self) -> bool:
        return not self._running

    @property
    def is_empty(self) -> bool:
        return not self._running and not self._claims

    def fences(self) -> set[int]:
        """Returns the claims that the ledger may still ask about."""
        return set(self._claims)

    def may_take(self, work: Work) -> bool:
        """False if this worker may have said of these tasks that it has never got them."""
        return work.mode is not Mode.RUN or work.fence > self._refused_up_to

    def refuse_up_to(self, fence: int) -> None:
        self._refused_up_to = max(self._refused_up_to, fence)

    def take(self, node: str, run: RunWork, now_ms: int = 0) -> Work:
        """Returns the Work for the pools. It has a number of our own, because those of two nodes may be equal."""
        work = run.work
        is_run = run.work.mode is Mode.RUN
        follower = Follower(node, run.session, work.number)
        long_lane = run.lane if is_run and work.is_long else ""
        held = _Held(work.ids, work.fence, long_lane, follower, len(work.bodies), now_ms)
        if is_run:
            self._claims.setdefault(work.fence, []).append(held)
        if held.long_lane:
            self.long[held.long_lane] += held.left
        self._running[number := next(self._numbers)] = held
        return replace(work, number=number)

    def ended(self, report: Report) -> Iterable[tuple[Follower, Report]]:
        """Notes a report of the pools. Returns it as the nodes must get it."""
        held = self._running[report.number]
        ended = sum(part.count for part in report.parts)
        held.left -= ended
        held.ends.append(report)
        if held.long_lane:
            self.long[held.long_lane] -= ended
        if not held.left:
            del self._running[report.number]
        if not held.moved:
            return ((held.follower, replace(report, number=held.follower.number)),)
        return list(_one_by_one(held, report))

    def held_ms(self, task_id: TaskId, now_ms: int) -> int | None:
        """Returns how long ago the task's last claim came; None if it is not here."""
        helds = (held for some in self._claims.values() for held in some if task_id in iter(held.ids))
        return min((now_ms - held.got_ms for held in helds), default=None)

    def follower_of(self, fence: int) -> Follower | None:
        """Returns the node that has last asked for tasks of this claim."""
        for held in self._claims.get(fence, ()):
            return next(reversed(held.moved.values()))[0] if held.moved else held.follower
        return None

    def ask(self, node: str, ask: Ask) -> list[Report] | None:
        """Reports on these tasks to ``node`` from now on. Returns the reports of those that have ended; None if
        another node follows some of them."""
        helds = self._claims.get(ask.fence, ())
        locations: dict[TaskId, tuple[_Held, int]] = {
            task_id: (held, at) for held in helds for at, task_id in enumerate(held.ids)
        }
        found = [locations.get(task_id) for task_id in ask.ids]
        for held, at in filter(None, found):
            session = held.moved.get(at, (held.follower, 0))[0].session
            if session != ask.session and (session in ask.live or session > ask.last_session):
                return None
        follower = Follower(node, ask.session, ask.number)
        unknown = []
        for asked_at, location in enumerate(found):
            if location is None:
                unknown.append(Part(asked_at, 1, Ended.NOT_STARTED, None, NEVER_GOT))
            else:
                location[0].moved.pop(location[1], None)  # so that the newest is last
                location[0].moved[location[1]] = follower, asked_at
        told = (each for held in helds for report in held.ends for each in _one_by_one(held, report))
        reports = [report for to, report in told if to == follower]
        if unknown:
            self.refuse_up_to(ask.fence)
            reports.append(Report(ask.number, tuple(unknown), 0, 0, 0, 0))
        return reports

    def forget_settled(self, index: int, still_open: Iterable[tuple[int, Ids]]) -> None:
        """Forgets the tasks that have ended, and that a ledger at the entry ``index`` no longer has as claimed."""
        open_ids: dict[int, set[TaskId]] = {}
        for fence, ids in still_open:
            open_ids.setdefault(fence, set()).update(ids)
        for fence in [fence for fence in self._claims if fence <= index]:
            claimed = open_ids.get(fence)
            kept = [
                held
                for held in self._claims[fence]
                if held.left or (claimed and not claimed.isdisjoint(held.ids))
            ]
            if kept:
                self._claims[fence] = kept
            else:
                del self._claims[fence]

    def uncollected(self, still_open: Iterable[tuple[int, Ids]]) -> tuple[Outcomes, ...]:
        """Returns the claimed tasks that do not run here, and did not at the last call either."""
        before = self._idle
        self._idle = self._facts(still_open)
        return self._told({claim: fact for claim, fact in self._idle.items() if before.get(claim) is fact})

    def testimony(self, doubted: Iterable[tuple[int, Ids]]) -> tuple[Outcomes, ...]:
        """Returns how those of the tasks have ended that do not run here."""
        return self._told(self._facts(doubted))

    def _facts(self, claims: Iterable[tuple[int, Ids]]) -> dict[tuple[int, TaskId], Fact]:
        found = {}
        known = cache(self._known)
        for fence, ids in claims:
            for task_id in ids:
                if (fact := known(fence).get(task_id, Fact.NEVER_STARTED)) is not None:
                    found[fence, task_id] = fact
        return found

    def _known(self, fence: int) -> dict[TaskId, Fact | None]:
        """Returns how each task of a claim has ended; None: it has not."""
        facts: dict[TaskId, Fact | None] = {}
        for held in self._claims.get(fence, ()):
            facts |= dict.fromkeys(held.ids)
            for part in (part for report in held.ends for part in report.parts):
                facts |= dict.fromkeys(held.ids.part(part.at, part.count), _fact_of(part))
        return facts

    def _told(self, facts: dict[tuple[int, TaskId], Fact]) -> tuple[Outcomes, ...]:
        found: dict[tuple[int, Fact], list[TaskId]] = {}
        for (fence, task_id), fact in facts.items():
            found.setdefault((fence, fact), []).append(task_id)
            if fact is Fact.NEVER_STARTED:
                self.refuse_up_to(fence)
        return tuple(Outcomes(fence, ids_of(some), fact) for (fence, fact), some in found.items())

    def outcomes(self) -> tuple[Outcomes, ...]:
        """Returns how all tasks have ended. Call it only if ``is_idle``."""
        assert self.is_idle
        return tuple(
            Outcomes(fence, held.ids.part(part.at, part.count), _fact_of(part))
            for fence, helds in self._claims.items()
            for held in helds
            for report in held.ends
            for part in report.parts
        )


def _fact_of(part: Part) -> Fact:
    if part.ended is Ended.INVALID and part.cause is None:
        return Fact.NEVER_STARTED  # its arguments were refused, and may fit another worker's code
    return _FACTS.get(part.ended, Fact.RAN_ON if part.ran_on else Fact.STARTED)


def _one_by_one(held: _Held, report: Report) -> Iterator[tuple[Follower, Report]]:
    """Yields a report for each task, for the node that follows it."""
    ran = sum(part.count for part in report.parts if part.ended is not Ended.NOT_STARTED)
    for part in report.parts:
        for index in range(part.count):
            follower, at = held.moved.get(part.at + index, (held.follower, part.at + index))
            one = replace(part, at=at, count=1, results=part.results and part.results[index : index + 1])
            busy_us = report.busy_us // max(1, ran)
            yield follower, replace(report, number=follower.number, parts=(one,), busy_us=busy_us, sampled=0)
