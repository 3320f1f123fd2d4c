"""The permits that tasks hold for their values (``per``). A part of the ledger's state from version 6 on.

A handler's option ``per`` names some of its arguments. What a task has there is its *value*, such as one customer,
and a ``ValueRule`` limits or orders the tasks of each value. A node asks for a *claim* (the right to run) for such
a task with ``Claim.needs_permit``. The *ledger*, the replicated record of tasks, then grants it only while the task
has a *permit* (raft/ledger/values.py gives it one). A rule's *limits* say how many tasks of a value may run at
once, and how many may start in a window of time (its *rate*: ``starts`` in ``window_ms``). A *debounced* task waits
until no newer one of its value has come for ``debounce_ms``, but at most until ``debounce_max_ms`` after the first.

The ledger keeps no list of the tasks that wait for a permit: the nodes do. A *lead* is a task that runs in place of
others, which were *merged* into it (``unique``: the first of them runs; ``debounce``: the last). It *stands for*
them. New tasks are normally merged into it until its first claim, or with ``unique="unfinished"`` until it has
ended. Each merged task has a state in the ledger, but no permit. That state names the lead by a number, which the
lead's permit has as ``Permit.merge`` (0: none was merged into it).

A value's *key* is a hash of the value and of its handler's name, or of the name in ``ordered`` if the rule has one.
*Ledger time* is the ledger's own clock. A *recovery* rebuilds the ledger after its last changes were lost. *The
log* is the task log, not Raft's.

    the rule has       the task keeps its permit until
    only limits        its attempt has ended or is in doubt; a retry needs a new permit
    ordered            it is executed or cancelled; a dead letter keeps it if ``if_dead`` is "wait"
    unique, debounce   it has ended, because the tasks that were merged into it end with it; or, with debounce,
                       a newer task replaces it

A task has *ended* when it is executed, cancelled, or a *dead letter*: it has failed for good, and only a person can
retry it. The rule's ``if_dead`` says whether the later tasks of its value wait for that person. A task is *in
doubt* (a ``Suspect``) while nobody knows whether its attempt took effect.

Under every rule, a task keeps its permit if its claim is given back unstarted, or if it is new and gets another
start time. It then waits, and ``Waiting.how`` is "released" or "held".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Reversible, Sequence
from itertools import filterfalse, groupby
from operator import attrgetter

import msgspec

from oncekeeper.dedup.claims import Dead, OpenClaim, Waiting
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.dedup.runmap import RunMap, in_spans
from oncekeeper.dedup.submits import SubmitTimes
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.raft.ledger.last_runs import LastRuns, LastRunsRow
from oncekeeper.raft.ledger.lost_leads import LostLeads, LostLeadsRow
from oncekeeper.raft.ledger.permit import Permit, order_of
from oncekeeper.raft.ledger.recent_starts import RecentStarts, StartGroup

VALUES_SINCE = 6
"""The first version of the ledger that has permits."""
IN_TURNS_SINCE = 7
"""The tasks of a value *take turns* if its rule is ordered, a debounce or ``unique="unfinished"``. Such a value may
still have several permits, for example after a recovery, after a running task was cancelled, or when a handler has
submitted the next task of its own value. From this version of the ledger on, only the task with the first permit
can be claimed. In earlier versions, that holds only for a debounce."""
SUBMITS_SINCE = 8
"""From this version on, the ledger has the tables of ``AddedRow``. One of them, ``submits``, says when each unique
or debounced task with a permit was submitted, and from when its time until expiry counts."""
UNCLAIMED_MAX = 32
"""While so many tasks of one value have a permit and are not claimed, it gets no further permit, unless its rule
merges. Without this bound, one value could fill a node's whole list of tasks that wait for workers."""
PERMITS_MAX = 1_048_576
"""When all values together have this many permits, further tasks must wait. Only a dead letter, or a task in doubt
that waits for a person, still gets a permit, because after a refusal no node would ask again."""
STARTS_MAX = 8_388_608
"""How many recent starts the ledger remembers for the rates of all values. Beyond that, values with a rate get no
permit, with the same exception as for PERMITS_MAX."""
RUNNING_LOOK_MS = 50
"""A task with a permit may still have to wait, because too many tasks of its value run, or it is not the first in
turn. Its node should then check again after this time whether the task may be claimed."""
RATE_LOOK_MS_MAX = 600_000
"""If the value's rate is used up, ``wait_ms`` suggests checking again after a tenth of ``window_ms / starts``, but
at least RUNNING_LOOK_MS, and at most this time. A node may check sooner. Or it waits longer, up to this time, if
the permit is old (node/coordinator/line_up.py)."""
FOR_EVER = -1
"""The key in ``ValueTable.spared`` for tasks whose id is a number (a *range id*). The ledger never forgets that
these were executed."""


class _Value(msgspec.Struct, gc=False):
    """What is known of one value that has permits."""

    permits: dict[TaskId, Permit] = {}
    """Its permits, by task, in the order in which they were given (but see ``put_before_newer``). If its tasks take
    turns (see IN_TURNS_SINCE), only the first one may be claimed."""
    offset_max: int = 0
    """None of these permits has a higher offset. It is not lowered when one is removed."""
    running: int = 0
    """How many of these tasks are claimed."""
    open: Permit | None = None
    """The permit into whose task new ones are merged, if any."""


class ValuesRow(msgspec.Struct, frozen=True, array_like=True):
    """The fields of ``ValueTable`` that a snapshot has from version 6 on. See there for each.

    A snapshot also has ``AddedRow``, and ``queues`` in a field of its own (``queues_of_permits`` in
    raft/ledger/snapshot.py). ``add`` rebuilds ``_values``, ``rules``, ``unclaimed`` and ``leads`` from the permits.
    ``freed`` is empty between two Raft entries."""

    permits: tuple[Permit, ...] = ()
    starts: tuple[StartGroup, ...] = ()
    merges_given: int = 0
    spared: tuple[tuple[int, int], ...] = ()
    ended: tuple[tuple[Ids, TaskId], ...] = ()


class AddedRow(msgspec.Struct, frozen=True, array_like=True):
    """The fields of ``ValueTable`` that version 8 has added, as they stand in a snapshot. See there for each."""

    submits: tuple[tuple[TaskId, SubmitTimes], ...] = ()
    last_runs: LastRunsRow = LastRunsRow()
    lost_leads: LostLeadsRow = LostLeadsRow()
    strays_until_ms: tuple[tuple[str, int], ...] = ()
    unclaimed_queues: tuple[tuple[TaskId, str], ...] = ()
    noted_rules: tuple[tuple[str, str], ...] = ()


class ValueTable:
    def __init__(self, row: ValuesRow = ValuesRow(), added: AddedRow = AddedRow()) -> None:  # noqa: B008 - frozen
        self.permits: dict[TaskId, Permit] = {}
        """All permits, by task."""
        self._values: dict[bytes, _Value] = {}
        """The same permits, by the key of their value."""
        self.rules: dict[tuple[str, ValueRule], int] = {}
        """How many permits there are, by handler and rule. By this a node sees that some permits still have a rule
        that a deploy has replaced (node/coordinator/waiting/former_turns.py)."""
        self.unclaimed: dict[tuple[int, str, str], int] = {}
        """How many permits were not used for a claim yet (``was_claimed`` is False), by (partition, handler,
        queue). That includes a retry's new permit. A node asks for no more permits while such a number is too high.
        Each queue has its own, so the permits of a paused queue do not block another queue. The queue is "" if it
        is not known."""
        self.unclaimed_queues = dict(added.unclaimed_queues)
        """The queue of each task that ``unclaimed`` counts, by id, so that the right count is lowered later. No
        entry: the queue is not known, as always before version 8."""
        self.leads: dict[int, Permit] = {}
        """The permits into whose tasks others were merged, by ``Permit.merge``."""
        self.queues: dict[TaskId, str] = {}
        """With ``unique="waiting"``, new tasks are merged into one unclaimed task of their value, its *open* task.
        But if the open task's queue is paused and theirs is not, they must run themselves. So raft/ledger/values.py
        notes here the queue of each open task, by id. Without an entry, the queues count as equal. From version 7
        on. Neither ``ValuesRow`` nor ``AddedRow`` has this table: raft/ledger/snapshot.py saves and restores it."""
        self.submits = dict(added.submits)
        """When each task with a permit was submitted and from when its expiry counts, if its rule merges. A permit
        from before version 8, or from a recovery, may have no entry."""
        self.last_runs = LastRuns(added.last_runs)
        """For debounced values: the task that was executed last. If an older task asks for a permit later, it must
        not run, because its arguments are outdated. Only a limited number of values is remembered."""
        self.lost_leads = LostLeads(added.lost_leads)
        """A recovery counts a task as executed if the nodes had read past it in the log, and it waits nowhere else.
        But the task may only have been merged, into a lead that has yet to run, and the recovery cannot tell into
        which. So this has the possible leads of each such task: tasks of its value that had not ended, or whose
        submitted tasks (direct or not) had not all ended. A task that waits for the merged one (``after``) waits
        for these, too."""
        self.strays_until_ms = dict(added.strays_until_ms)
        """All tasks of an ordered or debounced value belong into one partition. But a client that does not know the
        rule may put its task (a *stray*) into any. Nodes must then search all partitions for earlier tasks, which
        is slow. This table says until when they must (ledger time). Its key is the name of the order
        (``ValueRule.ordered``), which several handlers may share, or for a debounce the handler's name. A node that
        knows of a stray keeps moving that time on. No entry: no search was reported yet, so nodes must search
        (node/coordinator/waiting/strays.py)."""
        self.noted_rules = dict(added.noted_rules)
        """By handler: a text of its ``per`` and ``ordered`` in the code of the node that last reported on strays;
        "" if a deploy has removed its order. Which tasks are strays depends on these options. So a node whose code
        sets them differently cannot rely on that report, and must search."""
        self.merges_given = row.merges_given
        """The highest ``Permit.merge`` so far; 0: none. The next task that becomes a lead gets the number after
        it."""
        self.spared = Counter(dict(row.spared))
        """How many merged tasks count as executed without having run. People want to know how many tasks have
        really run, so displays subtract this from the number of executed tasks. Executed ids other than range ids
        are kept in groups (*generations*), which the ledger forgets in time. This count must then shrink, too. So
        the key of each count is the start of the tasks' generation (ledger time), or FOR_EVER for range ids."""
        self.ended: RunMap[TaskId] = RunMap()
        """The lead's id for each merged task that has ended in any way. A task may wait for a merged task, and for
        all tasks that the merged one's handler submits. But that handler ran only for the lead. An entry stays
        until the cluster's leader has copied it to the task log, or has found that the lead has submitted no
        task."""
        for ids, lead in row.ended:
            self.ended.set(ids, lead)
        self.starts = RecentStarts(row.starts)
        """The starts that still count for the rates of values."""
        self.freed: list[bytes] = []
        """The keys of the values that may have got room for another permit or start, in the Raft entry that is
        being applied. After that entry the ledger empties the list, and names them in an event, so that the nodes
        look at their waiting tasks again."""
        self.add(row.permits)

    def row(self) -> ValuesRow:
        spared = tuple(sorted(self.spared.items()))
        ended = tuple(self.ended.items())
        return ValuesRow(tuple(self.permits.values()), self.starts.groups(), self.merges_given, spared, ended)

    def added_row(self) -> AddedRow:
        return AddedRow(
            tuple(self.submits.items()),
            self.last_runs.row(),
            self.lost_leads.row(),
            tuple(self.strays_until_ms.items()),
            tuple(self.unclaimed_queues.items()),
            tuple(self.noted_rules.items()),
        )

    # --- questions --------------------------------------------------------------------------------------------

    def holders(self, key: bytes) -> Reversible[Permit]:
        value = self._values.get(key)
        return () if value is None else value.permits.values()

    def unclaimed_in(self, partition: int, handler: str, queue: str) -> int:
        """Returns the count in ``unclaimed`` for this queue, plus that of the permits whose queue is not known."""
        return sum([self.unclaimed.get((partition, handler, each), 0) for each in (queue, "")])

    def is_in_use(self, key: bytes) -> bool:
        """Whether the value has a permit or a recent start. If so, ``freed`` will name the value when that permit
        is removed or that start no longer counts, and a node can wait for this event."""
        return key in self._values or self.starts.of(key) > 0

    def open_permit(self, key: bytes) -> Permit | None:
        """Returns the permit of the task into which a new task of this value would be merged."""
        value = self._values.get(key)
        return None if value is None else value.open

    def expires_from_ms(self, task_id: TaskId) -> int:
        """A task is cancelled if it waits for longer than its handler's ``expires``, counted from its submit, or
        from its due time if that is later. Returns the latest such starting time among this task and those that it
        stands for (wall clock); 0 if the task is not in ``submits``."""
        submit = self.submits.get(task_id)
        return 0 if submit is None else submit.expires_from_ms

    def stands_for_newer(self, task_id: TaskId, since_ms: int) -> bool:
        """Whether others were merged into this task, and the time until expiry counts from ``since_ms`` or later
        for one of them or for the task itself."""
        permit = self.permits.get(task_id)
        return permit is not None and bool(permit.merge) and self.expires_from_ms(task_id) >= since_ms

    def free(self, key: bytes, rule: ValueRule, ending: int = 0) -> int:
        """Returns how many more tasks of the value may get a permit, counting ``ending`` of its running tasks as if
        they had given up their permits already. With a rule that merges, the answer is 1 unless PERMITS_MAX or
        STARTS_MAX forbids it, and the limits are checked only at the claim. If they were checked here, a value at
        its limit would have no waiting task with a permit, into which new ones can be merged."""
        if len(self.permits) >= PERMITS_MAX or (rule.starts and self.starts.total >= STARTS_MAX):
            return 0
        if rule.merges:
            return 1
        value = self._values.get(key)
        if rule.ordered and not rule.starts:
            return value is None or len(value.permits) <= ending
        held = 0 if value is None else len(value.permits)
        waiting = 0 if value is None else held - value.running
        free = UNCLAIMED_MAX - waiting
        # This runs for each task on each replica, so it avoids ``min`` and ``max`` unless the rule has a rate.
        if rule.at_once and (left := rule.at_once - held + ending) < free:
            free = left
        if rule.starts:
            free = min(free, rule.starts - self.starts.of(key) - waiting)
        return free if free > 0 else 0

    def are_free(self, keys: Sequence[bytes], rule: ValueRule) -> bool:
        """Whether tasks with these keys may surely all get a permit: the rule has no rate, the table has room, and
        the values differ and have no permit yet. It is a quick check; after False, ask ``free`` for each task."""
        has_room = len(self.permits) + len(keys) <= PERMITS_MAX and not rule.starts
        return has_room and self._values.keys().isdisjoint(keys) and len(set(keys)) == len(keys)

    def wait_ms(self, permit: Permit, granted: int = 0, version: int = IN_TURNS_SINCE) -> int:
        """Returns 0 if the rule of its value lets this task be claimed now, else after how long to look again.
        ``granted``: how many other tasks of the value are about to be claimed. ``version``: that of the ledger's
        rules."""
        rule = permit.rule
        if rule.starts and self.starts.of(permit.key) + granted >= rule.starts:
            return min(max(rule.window_ms // rule.starts // 10, RUNNING_LOOK_MS), RATE_LOOK_MS_MAX)
        value = self._values[permit.key]
        if not (value.running or granted) and len(value.permits) == 1:
            return 0
        is_full = 0 < rule.at_once <= value.running + granted
        # If tasks take turns, only the value's first permit may be claimed. Otherwise the retry of a debounced task
        # could follow a later task's run, and undo it with older arguments.
        if rule.debounce_ms or (rule.takes_turns and version >= IN_TURNS_SINCE):
            is_full |= next(iter(value.permits)) != permit.id
        return RUNNING_LOOK_MS if is_full else 0

    def may_claim(self, ids: Ids, version: int) -> list[tuple[int, bool]]:
        """Divides the ids, in their order, into (how many in a row, whether they may be claimed)."""
        permits = [*map(self.permits.get, ids)]
        values = self._values
        # The usual case: each task has the only permit of its value, and no rate.
        alone = {
            each.key
            for each in permits
            if each and not (each.is_running or each.rule.starts) and len(values[each.key].permits) == 1
        }
        if len(alone) == len(permits):
            return [(len(permits), True)]
        allowed: list[bool] = []
        granted: dict[bytes, int] = {}
        for permit in permits:
            if permit is None or self.wait_ms(permit, before := granted.get(permit.key, 0), version):
                allowed.append(False)
            else:
                granted[permit.key] = before + 1
                allowed.append(True)
        return in_spans(allowed)

    def have_lined_up(self, ids: Ids, carries_rule: bool) -> list[tuple[int, bool]]:
        """A task may have to wait for other tasks (``after``), and a node asks for its permit only when that wait
        is over. So a permit usually proves the end of the wait. Divides the ids into (how many in a row, whether
        they have such a permit).

        The exception is a recovery, which gives permits to tasks that wait for a person without checking ``after``.
        These permits have the offset 0. ``carries_rule``: the submitter knew the rule, and wrote it into these
        tasks' messages. A recovery gives permits only to such tasks. So for them, a permit with the offset 0 proves
        nothing. For other tasks, 0 is a real offset."""
        if not self.permits:
            return [(len(ids), False)]
        first = 1 if carries_rule else 0
        return in_spans(
            [permit is not None and permit.offset >= first for permit in map(self.permits.get, ids)]
        )

    def of(self, ids: Ids) -> Iterator[Permit]:
        return filter(None, map(self.permits.get, ids))

    # --- changes ----------------------------------------------------------------------------------------------

    def add(self, permits: Iterable[Permit], queue: str = "") -> None:
        """Adds the permits one by one. So a generator of permits may call ``free``, which counts those that it has
        yielded before. Only ``unclaimed`` and ``unclaimed_queues`` are updated at the end, for all permits at once.
        ``queue``: that of their tasks, if it is known."""
        by_id = self.permits
        values = self._values
        unclaimed = []
        for permit in permits:
            by_id[permit.id] = permit
            self._count_rule(permit, 1)
            if (value := values.get(permit.key)) is None:
                value = values[permit.key] = _Value({permit.id: permit}, permit.offset)
            else:
                value.permits[permit.id] = permit
                value.offset_max = max(value.offset_max, permit.offset)
            if permit.is_running:
                value.running += 1
            if permit.is_open:
                value.open = permit
            if permit.merge:
                self.leads[permit.merge] = permit
            if not permit.was_claimed:
                unclaimed.append(permit)
        if queue:
            self.unclaimed_queues.update({permit.id: queue for permit in unclaimed})
        self._count_unclaimed(unclaimed, 1)

    def remove(self, permits: Iterable[Permit]) -> None:
        by_id = self.permits
        values = self._values
        freed = self.freed
        for permit in permits:
            if permit.is_open:
                self.close(permit)
            if permit.merge:
                self.leads.pop(permit.merge, None)
            if not permit.was_claimed:
                self._count_unclaimed([permit], -1)
            del by_id[permit.id]
            self._count_rule(permit, -1)
            self.submits.pop(permit.id, None)
            freed.append(key := permit.key)
            if len((value := values.pop(key)).permits) > 1:
                del value.permits[permit.id]
                value.running -= permit.is_running
                values[key] = value

    def set_rule(self, permit: Permit, rule: ValueRule) -> None:
        self._count_rule(permit, -1)
        permit.rule = rule
        self._count_rule(permit, 1)

    def _count_rule(self, permit: Permit, sign: int) -> None:
        name = permit.handler, permit.rule
        if count := self.rules.pop(name, 0) + sign:
            self.rules[name] = count

    def close(self, permit: Permit) -> None:
        """Stops merging further tasks into this one. It keeps its permit, and the tasks that it stands for."""
        if permit.is_open:
            permit.is_open = False
            self._values[permit.key].open = None
            self.queues.pop(permit.id, None)

    def put_before_newer(self, permit: Permit) -> None:
        """A newer task of the value may have got its permit first. Restores the order of the submits: each permit
        with a higher offset in the same partition moves to the end, behind ``permit``."""
        value = self._values[permit.key]
        holders = value.permits
        for other in list(holders.values()) if permit.offset < value.offset_max else ():
            if other.partition == permit.partition and other.offset > permit.offset:
                holders[other.id] = holders.pop(other.id)
                self.permits[other.id] = self.permits.pop(other.id)  # a snapshot has them in this order

    def _count_unclaimed(self, permits: Iterable[Permit], sign: int) -> None:
        queue_of = self.unclaimed_queues.get if sign > 0 else self.unclaimed_queues.pop
        for where, same in groupby(
            [(each.partition, each.handler, queue_of(each.id, "")) for each in permits]
        ):
            if count := self.unclaimed.pop(where, 0) + sign * len([*same]):
                self.unclaimed[where] = count

    def merge_number(self, permit: Permit) -> int:
        if not permit.merge:
            self.merges_given = permit.merge = self.merges_given + 1
            self.leads[permit.merge] = permit
        return permit.merge

    def spare(self, ids: Ids, generations: list[int]) -> None:
        """Counts these merged tasks in ``spared``, after they were added to the set of executed ids.
        ``generations``: the start times of that set's generations, the newest last."""
        self.spared[FOR_EVER] += len(ids) - len(ids.keys)
        if ids.keys:
            self.spared[generations[-1]] += len(ids.keys)

    def retire(self, generations: list[int]) -> None:
        """Drops the counts in ``spared`` of the generations that were forgotten. ``generations``: the start times
        of the others."""
        for start_ms in self.spared.keys() - {FOR_EVER, *generations}:
            del self.spared[start_ms]

    def started(self, ids: Ids, fence: int, within_ms: int) -> None:
        """Counts these tasks for the rates of their values. The Raft entry with the index ``fence`` has granted
        their claim. Their node may start them up to ``within_ms`` after it asked, so they count for that much
        longer than the rate's window."""
        for permit in self.of(ids):
            if permit.rule.starts:
                self.starts.add(permit.key, permit.rule.window_ms, within_ms, fence)

    def never_started(self, ids: Ids, fence: int) -> None:
        """Undoes ``started`` for tasks whose claim was given back."""
        for permit in self.of(ids):
            if permit.rule.starts:
                self.starts.take_back(permit.key, permit.rule.window_ms, fence)

    def tick(self, now_ms: int) -> None:
        """Call it at each step of ledger time. Drops the starts that no longer count for a rate."""
        self.freed += self.starts.tick(now_ms)

    def changed(self, ids: Ids, new: object) -> list[Permit]:
        """Updates the permits of tasks that have the new state ``new``; None: they were executed. Returns the
        permits of the leads that have ended, so that the caller ends their merged tasks."""
        permits = ended = list(self.of(ids))
        if not permits:
            return ended
        if type(new) is OpenClaim:
            self._claim(permits)
            return []
        if new is not None:
            ended = [permit for permit in permits if not _keeps_permit(permit.rule, new)]
            for permit in permits:
                self._values[permit.key].running -= permit.is_running
                permit.is_running = False
        if self.submits:
            self._note_debounced(ended, is_executed=new is None)
        self.remove(ended)
        return [*filter(attrgetter("merge"), ended)]

    def _note_debounced(self, ended: list[Permit], is_executed: bool) -> None:
        for permit in ended:
            if not permit.rule.debounce_ms or (submit := self.submits.get(permit.id)) is None:
                continue
            if is_executed:
                self.last_runs.executed(permit.key, order_of(permit, submit))
            else:
                # A person may retry this task after a newer one has run. It must then count as executed without
                # running, because its arguments are older. That needs the value's last run. So move the value to a
                # separate, larger list in ``last_runs``, where the ordinary runs of other values do not push it
                # out.
                self.last_runs.expect(permit.key)

    def _claim(self, permits: list[Permit]) -> None:
        self._count_unclaimed(filterfalse(attrgetter("was_claimed"), permits), -1)
        for permit in permits:
            value = self._values[permit.key]
            if len(value.permits) - value.running >= UNCLAIMED_MAX:
                self.freed.append(permit.key)  # the value was at UNCLAIMED_MAX, and has room again
            permit.is_running = permit.was_claimed = True
            value.running += 1
            if permit.is_open and permit.rule.unique != "unfinished":
                self.close(permit)  # a submit after this start needs a run of its own


def _keeps_permit(rule: ValueRule, new: object) -> bool:
    if isinstance(new, Dead):
        return bool(rule.ordered) and rule.if_dead == "wait"
    if rule.ordered or rule.merges:
        return isinstance(new, Waiting | Suspect)
    return isinstance(new, Waiting) and new.how in ("released", "held")
