"""Finds the task that keeps a flow from being over (``after=parent.with_children``; no I/O).

A *flow* is a task with all that it has submitted, and that those have submitted in turn. Its *dependents* are tasks
that wait until all of these have ended. A *walk* goes from each task to its *children*, the tasks that it has
submitted. Each *round* of a walk finds the children of the tasks that have ended meanwhile. A task is *open* until
the *ledger* (the cluster's replicated record of tasks) has shown the walk that it is executed:

    open --it has ended--> its lists are read (oncekeeper/log/children.py) --> its children are open

The *log*, which stores the submitted tasks, has *lists* of each task's children. By the time a task ends, all of
them are listed, or are rows of the *outbox* (a table in the user's database, from which they will be submitted). So
the caller first sees the end in the ledger, then waits for the outbox, and then reads the lists. A task without a
list has no children, with one exception. Old releases wrote no lists, but may have recorded in the log that the
task has submitted others. Then the list is *missing* (``unlisted``). "Executed" is final, so a walk need not look
at an executed task again. A walk is only in memory, so after a restart it begins anew.

With ``unique`` or ``debounce``, a task may be *merged* into another one, its *lead*, which runs in its place. The
merged task then also has the children of its lead. At first only the ledger records which task is the lead, and
later the log does, so a walk asks the ledger first. The lead itself is no part of the flow: if it fails, so does
the merged task. If a recovery from a backup has lost that record, each *possible lead* is a part of the flow. These
are tasks of the same handler and value of ``per`` (such as one customer) that had not ended at the recovery, or
whose own flow had not.

A *failed* task is *dead* (given up after its last attempt) or cancelled. It stays open, because a person may retry
it. With ``if_fails="run"`` its lists are read, too: before it failed, it may have submitted tasks that did not wait
for its success.

A task in a flow may itself wait for that flow, directly or through other tasks. Such tasks are *inner* ones. For an
inner dependent, the flow is over without its inner tasks. Otherwise they would wait for themselves or for each
other, and never start. Dependents outside of the flow do wait for the inner tasks. The lists say what each child
waits for. They are read in any order, so a task may turn out to be an inner one long after it was found. If a
task's idempotency key was submitted several times, one submit that waits for the flow is enough to make the task
inner.

A round stops early when it has found STEP_IDS tasks that have not ended, so a long backlog costs little. Only a
*full* round is sure to look at all of them, and so to find every failure. Each round checks the known failed tasks
and the unfinished inner ones again, however many they are.
"""

from __future__ import annotations

import itertools
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from oncekeeper.dedup.claims import cut
from oncekeeper.dedup.ids import NO_IDS, Ids, TaskId, ids_of, united
from oncekeeper.dedup.runmap import RunMap, in_spans
from oncekeeper.log.children import Children, Listed
from oncekeeper.message.flows import parents_in
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.reads import LedgerReads

STEP_IDS = 1_024
"""About how many tasks one step of a round looks at. Between two steps the event loop does other work."""
FAILED = (Outcome.DEAD, Outcome.CANCELLED)


class Flow(NamedTuple):
    """What some dependents wait for."""

    after: Ids
    """The tasks that the dependents wait for. Children count only for those that were named ``with_children``. The
    subclass ``FlowIds`` lists these, and ``parents_in`` returns them (oncekeeper/message/flows.py)."""
    if_fails: str
    """What the dependents do if one of the tasks fails: "wait" (or ""), "cancel" or "run"."""


@dataclass(frozen=True)
class FlowState:
    """What a round has found."""

    unended: TaskId | None = None
    """A task that has neither been executed nor failed, and is no inner one. None: there is no such task."""
    failed: Ids = NO_IDS
    """The dead and cancelled tasks, except inner ones. A round that has stopped early may have missed some."""
    unlisted: TaskId | None = None
    """A task whose children are unknown, so that nobody can tell whether the flow is over. Its list is missing or
    unreadable, or the record that would name its lead is unreadable. None: there is no such task."""
    inner: Ids = NO_IDS
    """The inner tasks that have neither been executed nor failed."""
    inner_failed: Ids = NO_IDS
    """The inner tasks that are dead or cancelled."""
    executed: int = 0
    """How many tasks of the flow were seen to be executed. People see it as progress, and a node drops its walk
    when this reaches ``tasks``."""
    tasks: int = 0
    """How many tasks of the flow are known so far. This includes all tasks of ``Flow.after``, and ``executed``
    includes the executed ones among them."""

    @cached_property
    def all_inner(self) -> _IdSet:
        """``inner`` and ``inner_failed``. The set is made only once, because each dependent is looked up in it."""
        return _IdSet(_union((self.inner, self.inner_failed)))


Round = Generator[Ids, Children, FlowState]
"""One round of a walk. It yields the tasks whose lists it needs, perhaps none, and the caller sends back their
children. It returns what it has found."""


class FlowWalk:
    def __init__(self, flow: Flow) -> None:
        self._reads_failed = flow.if_fails == "run"
        """Whether the children of failed tasks count, too."""
        self._parents = _IdSet(parents_in(flow.after))
        """The tasks with which the flow begins: those in ``flow.after`` that were named ``with_children``."""
        self._seen = _IdSet(NO_IDS)
        """``_parents``, and all tasks that were found from them so far. A task may submit the idempotency key of
        its own ancestor, which makes a cycle. So each task is added only once."""
        self._inner = _IdSet(NO_IDS)
        """The tasks in ``_seen`` that wait for this flow themselves, or for a task that does."""
        self._followers = _Followers()
        """The children that wait for other tasks (``after``), but are not inner ones so far. Each becomes inner as
        soon as a task that it waits for does."""
        self._open: list[Ids] = []
        """A stack of the open tasks, except inner ones and those in ``_failed``. A task that turns out to be an
        inner one stays here until a round has looked at it."""
        self._inner_open: list[Ids] = []
        """The open inner tasks, except those in ``_inner_failed``."""
        self._inner_failed: list[Ids] = []
        """The inner tasks that were dead or cancelled at the last look."""
        self._failed: list[Ids] = []
        """The other tasks that were dead or cancelled at the last look."""
        self._unlisted: TaskId | None = None
        """A task whose children are unknown (``FlowState.unlisted``), so that the dependents must wait; None: none
        was met. This field never becomes None again, even if the list can be read later, so only a new walk can end
        that wait. Once all tasks that a walk knows are executed, the node drops the walk, and begins a new one at
        its next look at the flow (node/coordinator/waiting/flows.py)."""
        self._tasks = 0
        """How many tasks are in ``_seen``."""
        self._executed = 0
        """How many of them were seen to be executed."""
        self._add(parents_in(flow.after), self._open)
        self._plain = self._parents.others(flow.after)
        """The tasks in ``flow.after`` that were not named ``with_children``, so that only their own end counts."""

    def round(self, ledger: LedgerReads, is_full: bool) -> Round:
        """Makes one round. While it runs, some open tasks are only in its local variables. So a caller that does
        not run it to its end must drop the whole walk."""
        inner = self._inner_open + self._inner_failed
        failed_before = self._failed
        self._inner_open = []
        self._inner_failed = []
        self._failed = []
        while failed_before:
            ended, failed, rest = _by_end(ledger, _take(failed_before))
            self._failed += filter(None, (failed,))
            self._open += filter(None, (ended, rest))
            yield NO_IDS
        unended: list[Ids] = []
        found = read = 0
        while True:
            if inner:
                ended, failed, rest = _by_end(ledger, _take(inner))
                self._inner_failed += filter(None, (failed,))
                self._inner_open += filter(None, (rest,))
                wanted = _union((ended, failed)) if self._reads_failed else ended
            elif self._open and (is_full or found < STEP_IDS):
                ended, failed, rest = _by_end(ledger, _take(self._open))
                self._failed += filter(None, (failed,))
                unended += filter(None, (rest,))
                wanted = ended
                found += len(rest)
            elif self._reads_failed and (is_full or not unended) and read < len(self._failed):
                # Read the lists of the failed tasks. If unended tasks were found, a round may put that off. A full
                # round does not, because these lists may show that the unended tasks are inner ones.
                ended = NO_IDS
                wanted = self._failed[read]
                read += 1
            else:
                break
            self._executed += len(ended)
            self._add(ledger.values.lost_leads.of(ended), self._open)
            if leads := ledger.leads_of(wanted):
                wanted = _union((wanted, ids_of(leads)))
            self._take_in((yield wanted), inner)
        self._failed = self._without_inner(self._failed, self._inner_failed)
        awaited = self._without_inner(unended, self._inner_open)
        self._open += reversed(awaited)
        if unended and not awaited and not is_full:
            # All unended tasks that this round has found have turned out to be inner ones. It may have stopped
            # early because of them, and missed a task that counts. So make a full round.
            return (yield from self.round(ledger, is_full=True))
        return self._state(ledger)

    def _without_inner(self, parts: list[Ids], inner: list[Ids]) -> list[Ids]:
        """Adds the inner tasks among ``parts`` to ``inner``, and returns the others."""
        others: list[Ids] = []
        for ids in parts:
            for part, _, is_inner in cut(ids, self._inner.spans(ids)):
                (inner if is_inner else others).append(part)
        return others

    def _state(self, ledger: LedgerReads) -> FlowState:
        plain = with_lost_leads(ledger, self._plain)
        ended, failed, rest = _by_end(ledger, plain)
        return FlowState(
            last_of(self._open[-1] if self._open else rest),
            _union((*self._failed, failed)),
            self._unlisted,
            _union(self._inner_open),
            _union(self._inner_failed),
            self._executed + len(self._seen.others(ended)),
            self._tasks + len(self._seen.others(plain)),
        )

    def _take_in(self, children: Children, inner: list[Ids]) -> None:
        self._unlisted = next(iter(children.unlisted), self._unlisted)
        found: list[Ids] = []
        for each in children.listed:
            if not each.after:
                continue
            if self._makes_inner(each.after):
                found.append(each.ids)
            else:
                self._followers.add(each)
        while new := self._inner.others(_union(found)):
            self._inner.add(new)
            self._add(new, inner)
            found = self._followers.take(new)
        # The other children become open. ``_add`` skips the inner ones, which are in ``_seen`` by now.
        self._add(_union(each.ids for each in children.listed), self._open)

    def _makes_inner(self, after: Ids) -> bool:
        return self._parents.has_any(parents_in(after)) or self._inner.has_any(after)

    def _add(self, ids: Ids, to: list[Ids]) -> None:
        if new := self._seen.others(ids):
            self._seen.add(new)
            self._tasks += len(new)
            to += _in_steps(new)


class FlowTasks:
    """Gives out each task of some flows once, whatever its state is. The caller adds their children.

    The leader uses it to renew the records of a flow before they expire (node/leader/memory_renewer.py). A recovery
    uses it to search flows for lost merges and unfinished tasks (node/recovery/lost_merges.py)."""

    def __init__(self, parents: Ids) -> None:
        self._seen = _IdSet(parents)
        """All tasks that were added so far."""
        self._rest = list(_in_steps(parents))
        """Those of them that were not given out yet."""

    def take(self) -> Ids:
        """Returns the next tasks, about STEP_IDS of them; none if all were given out."""
        return _take(self._rest)

    def add(self, children: Iterable[Ids]) -> None:
        self._seen.add(new := self._seen.others(_union(children)))
        self._rest += _in_steps(new)


class Before(NamedTuple):
    """What the ledger knows of the tasks that a dependent names in ``after``, or of their flows."""

    awaited: TaskId | None
    """The task for which the dependent must wait: it has not ended, has failed (with ``if_fails="wait"``), or has
    unknown children. 0, which is no task's id: the flow must be walked first. None: the dependent may start, or is
    to be cancelled."""
    failed: TaskId | None
    """One of these tasks that is dead or cancelled; None: none is known. If ``awaited`` is None, such a failure
    cancels the dependent, unless it has ``if_fails="run"``."""

    @property
    def key(self) -> int:
        """The index key of ``awaited`` (``key_of``); 0 if no task is awaited."""
        return 0 if self.awaited is None else key_of(self.awaited)


def with_lost_leads(ledger: LedgerReads, ids: Ids) -> Ids:
    """Adds the tasks into which these may have been merged, if a recovery from a backup has lost that record
    (raft/ledger/lost_leads.py)."""
    leads = ledger.values.lost_leads.of(ids)
    return _union((ids, leads)) if leads else ids


def key_of(task_id: TaskId) -> int:
    """Returns 40 bits of an id, by which dependents are indexed. If two awaited tasks share these bits, the end of
    one only causes a needless check of the other's dependents."""
    return task_id & ((1 << 40) - 1) if isinstance(task_id, int) else int.from_bytes(task_id[:5], "big")


def before_as_walked(state: FlowState, if_fails: str, dependents: Ids) -> Before:
    """Returns what the state of their flow means for these dependents."""
    awaited, failed = _hindrances(state, dependents)
    if failed and if_fails != "run":
        return Before(None if if_fails == "cancel" else last_of(failed), last_of(failed))
    return Before(state.unlisted if awaited is None else awaited, last_of(failed))


def before_in(ledger: LedgerReads, state: FlowState, if_fails: str, dependents: Ids) -> Before | None:
    """Like ``before_as_walked``, but returns None if the ledger shows that the state is out of date."""
    awaited, failed = _hindrances(state, dependents)
    if awaited is not None and not _by_end(ledger, ids_of([awaited]))[2]:
        return None
    if len(_by_end(ledger, failed)[1]) < len(failed):
        return None
    return before_as_walked(state, if_fails, dependents)


def _hindrances(state: FlowState, dependents: Ids) -> tuple[TaskId | None, Ids]:
    """Returns a task that has not ended, and the failed ones, as far as they count for these dependents. Inner
    tasks count only once all others have ended or failed, and only if one of the dependents is no inner task.

    Dependents that were submitted together may be partly inner and partly not, if a task of the flow has submitted
    only some of their idempotency keys again. Such a mixed group gets the answer for dependents outside of the
    flow, so no task starts early. But its inner tasks would wait for themselves, so the coordinator divides the
    group first (``Dependents.alike``)."""
    if state.unended is None and state.all_inner.others(dependents):
        return last_of(state.inner), _union((state.failed, state.inner_failed))
    return state.unended, state.failed


def last_of(ids: Ids) -> TaskId | None:
    return ids.keys[-1] if ids.keys else sum(ids.runs[-1]) - 1 if ids.runs else None


def _in_steps(ids: Ids) -> Iterator[Ids]:
    """Yields the ids in parts for a stack. Hashed ids (``keys``) are cut into steps. Ranges of numbers (``runs``)
    stay whole, because ``_take`` can cut them at no cost."""
    yield from (Ids((run,)) for run in ids.runs)
    yield from (Ids((), ids.keys[at : at + STEP_IDS]) for at in range(0, len(ids.keys), STEP_IDS))


def _take(stack: list[Ids]) -> Ids:
    """Takes about STEP_IDS tasks from the top."""
    taken: list[Ids] = []
    room = STEP_IDS
    while stack and room > 0:
        ids = stack.pop()
        if (more := len(ids) - STEP_IDS) > 0:
            stack.append(ids.part(0, more))
            ids = ids.part(more, STEP_IDS)
        taken.append(ids)
        room -= len(ids)
    return _union(reversed(taken))


def _by_end(ledger: LedgerReads, ids: Ids) -> tuple[Ids, Ids, Ids]:
    """Divides tasks into the executed ones, the failed ones, and the rest."""
    parts: Sequence[list[Ids]] = [], [], []
    for part, _, outcome in cut(ids, [(span.count, span.outcome) for span in ledger.classify(ids)]):
        parts[0 if outcome is Outcome.EXECUTED else 1 if outcome in FAILED else 2].append(part)
    return _union(parts[0]), _union(parts[1]), _union(parts[2])


def _union(parts: Iterable[Ids]) -> Ids:
    some = list(parts)
    runs = tuple(run for ids in some for run in ids.runs)
    return united(Ids(runs, tuple(key for ids in some for key in ids.keys)))


class _Followers:
    """Finds children by the tasks that they wait for.

    A child's ``after`` is the tasks that it waits for. Each awaited task has a linked list, with an *entry* for
    each ``after`` that names it. Tasks that are awaited together share the entries, so a range of any length costs
    one entry. Further children with the same ``after`` cost none."""

    def __init__(self) -> None:
        self._by_after: dict[Ids, dict[Ids, None]] = {}
        """The children that wait for the same tasks, as an ordered set: the lists of a failed task are read again
        and again, and must not take more memory each time."""
        self._newest: RunMap[int] = RunMap()
        """For each awaited task: the number of its newest entry."""
        self._entries: dict[int, tuple[Ids, int | None]] = {}
        """By their numbers: a key of ``_by_after``, and the number of the entry before (None: there is none)."""
        self._numbers = itertools.count()

    def add(self, listed: Listed) -> None:
        if listed.after not in self._by_after:
            after = united(listed.after)
            for part, _, before in cut(after, self._newest.spans(after)):
                number = next(self._numbers)
                self._entries[number] = listed.after, before
                self._newest.set(part, number)
        self._by_after.setdefault(listed.after, {})[listed.ids] = None

    def take(self, awaited: Ids) -> list[Ids]:
        """Returns the children that wait for one of these tasks, and forgets them."""
        found: list[Ids] = []
        for _, number in self._newest.spans(awaited):
            while number is not None and number in self._entries:
                after, number = self._entries.pop(number)
                found += self._by_after.pop(after, ())
        return found


class _IdSet:
    """A set of task ids. An id is a number or 16 bytes (a *key*). A range of numbers (a *run*: first, count) takes
    one entry."""

    def __init__(self, ids: Ids) -> None:
        self._runs: RunMap[bool] = RunMap()
        self._keys: set[bytes] = set()
        self.add(ids)

    def add(self, ids: Ids) -> None:
        self._runs.set(Ids(ids.runs), True)
        self._keys.update(ids.keys)

    def others(self, ids: Ids) -> Ids:
        """Returns those of ``ids`` that are not in this set."""
        return Ids(tuple(self._other_runs(ids)), tuple(key for key in ids.keys if key not in self._keys))

    def _other_runs(self, ids: Ids) -> Iterator[tuple[int, int]]:
        for run in ids.runs:
            at = run[0]
            for count, is_in in self._runs.spans(Ids((run,))):
                if not is_in:
                    yield at, count
                at += count

    def spans(self, ids: Ids) -> list[tuple[int, bool]]:
        """Divides ``ids``, in their order, into (how many in a row, whether they are in this set)."""
        runs = [(count, bool(is_in)) for count, is_in in self._runs.spans(Ids(ids.runs))]
        return runs + in_spans(key in self._keys for key in ids.keys)

    def has_any(self, ids: Ids) -> bool:
        return len(self.others(ids)) < len(ids)
