"""Asks the *ledger* (the cluster's replicated record of tasks) for permits for the first tasks of lines
(node/coordinator/waiting/value_lines.py; no I/O).

A *line* has the waiting tasks of one *value*, such as one account. A handler's option ``per`` names the arguments
that make up the value. A task may start only with a *permit* for its value, and is *admitted* when it has one. The
handler's *rule* says how many permits a value has. With ``unique`` or ``debounce`` it *merges* tasks, so that one
runs in place of several: the first with ``unique``, and the newest, after a wait, with ``debounce``. The lines of a
*group* take turns to ask. Their first tasks agree in partition, handler, queue, and whether they need a new permit
(``adds``); a task that will be merged usually needs none.

A *proposal* is the commands that the node sends to the ledger together. A *settlement* tells the ledger how a task
has ended, which may free its permit; a *closing* is one that waits to be proposed. After a success, the request for
the next task's permit can go into the same proposal. So can that task's *claim*, the request to run it
(node/coordinator/claimer.py). For this, the rule must not merge, the node must have a free worker of its own and no
remote ones, and nothing else may hold the task back. Then the next task of an account starts just one entry of the
ledger after the task before it has ended.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from operator import itemgetter

import msgspec
from attrs import define, field

from oncekeeper.dedup.ids import TaskId
from oncekeeper.dedup.submits import SubmitTimes
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.message.envelope import ENQUEUED
from oncekeeper.message.parent_names import parent_anywhere
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.settlements import Closing
from oncekeeper.node.coordinator.base.slices import TaskSlice, gather_ids, is_keyed
from oncekeeper.node.coordinator.waiting.delay_rules import expires_from_ms
from oncekeeper.node.coordinator.waiting.value_cache import ValueCache
from oncekeeper.node.coordinator.waiting.value_line import OPEN, InLine, ValueLine, slices_of
from oncekeeper.node.coordinator.waiting.value_lines import LineGroup, ValueLines
from oncekeeper.raft.ledger.answers import Answered, Outcome, Span
from oncekeeper.raft.ledger.commands import Admit, Result
from oncekeeper.raft.ledger.value_table import PERMITS_MAX, SUBMITS_SINCE, VALUES_SINCE

TASKS_MAX = 4_096  # the most tasks that ask for a permit in one proposal
COMMANDS_MAX = 500  # once a proposal has so many Admit commands, no further group adds any
PAUSED_PERMITS_MAX = PERMITS_MAX // 2
"""While the ledger has this many permits in all (half of its maximum), tasks of paused queues get no new ones. Such
tasks are not claimed, so they keep their permits. The bound on unclaimed permits (see ``Admissions._asked``) does
not help, because each combination of partition, handler and queue has its own. Many paused queues together could
take all permits of the ledger, and stop every handler with ``per``."""
REST_MS = 100
"""After the ledger has refused a request for permits as a whole, the next one waits for so long."""


class Admitting(msgspec.Struct):
    """The tasks of one ``Admit``, the command that asks the ledger for permits."""

    partition: int
    handler: str
    rule: ValueRule  # the rule that the tasks obey: their handler's, or a stricter one in their message
    queue: str
    """The queue of their group. Their permits count against that queue's bound on unclaimed permits. With
    ``unique``, later tasks of a line may have another queue. Those are usually merged, and take no permit. If the
    ledger does not merge one, its permit counts for ``named_queue``."""
    named_queue: str
    """The queue that the command tells the ledger. Usually it is ``queue``, or "" if the ledger's version is too
    old to count permits by queue. With ``unique="waiting"`` (a task is merged only into one that is not claimed
    yet), it is the tasks' own queue, and tasks of different queues get separate commands. The ledger needs that,
    because it must not merge a task into one that waits in a paused queue, unless its own queue is paused, too."""
    tasks: list[tuple[int, InLine]] = []
    """Each task's offset in the partition, and its entry in its line, which has the piece with its message.
    ``gather`` sorts them by offset."""
    lines: dict[int, ValueLine] = {}
    """The line of each task, by its offset."""
    pieces: list[TaskSlice] = []
    """The same tasks as *pieces* (neighbouring tasks of one batch), in the order of the command's ids."""
    counted: int = 0
    """About how many new permits this command takes; a task that is merged into another one takes none. The number
    is part of ``Admissions._asked`` until the ledger answers, and is subtracted then."""
    is_claimed: bool = False
    """Whether the proposal that asks for the permits also claims these tasks. The caller of ``gather`` sets it."""

    @property
    def goes_first(self) -> bool:
        """Whether this command stands before the claims of its proposal. It must if the proposal claims these
        tasks. With ``unique`` it stands first, too, so that these tasks can still be merged into one that the
        proposal claims. With ``debounce`` it must stand after the claims, or a due task could be replaced again and
        again, and never be claimed."""
        return self.is_claimed or bool(self.rule.unique)

    def unclaimed(self) -> list[TaskSlice]:
        return [] if self.is_claimed else self.pieces

    def command(self, ledger: LedgerReads, wall_ms: int, expires_ms: int) -> Admit:
        """Returns the Admit. ``expires_ms``: how long a task may wait before it is cancelled; 0: for ever. With
        ``unique``, the ledger merges no task into one that has expired, or will before its retry is due."""
        pieces = self.pieces
        offsets = tuple([offset for offset, _ in self.tasks])
        keys = b"".join([self.lines[offset].key for offset, _ in self.tasks])
        times: list[int] = []  # for each task: from when its debounce counts (wall clock)
        for piece in pieces if self.rule.debounce_ms else ():
            times += [min(wall_ms, max(piece.ready_ms, piece.batch.submitted_ms) or wall_ms)] * piece.count
        ids = gather_ids(pieces)
        parents = _parents(pieces) if self.rule.unique == "unfinished" else ()
        admit = Admit(
            ids,
            self.handler,
            self.rule,
            keys,
            self.partition,
            offsets,
            tuple(times),
            parents,
            self.named_queue,
        )
        if not self.rule.merges:
            return admit
        return msgspec.structs.replace(
            admit, submits=tuple(self._submits(ledger, wall_ms)), expires_ms=expires_ms
        )

    def _submits(self, ledger: LedgerReads, wall_ms: int) -> Iterator[SubmitTimes]:
        for offset, entry in self.tasks:
            batch = entry.piece.batch
            from_ms = expires_from_ms(entry.piece, ledger.expires_from_ms(entry.piece.id_at(offset)))
            # A message may have no time, or one from a clock that is ahead. Then the present time counts.
            # ``has_moved``: the task was appended to the log again after its delay. ``passes``: it may be
            # overtaking an earlier task of its value, which still waits for its time or for other tasks.
            yield SubmitTimes(
                at_ms=min(wall_ms, batch.submitted_ms or wall_ms),
                expires_from_ms=min(wall_ms, from_ms or wall_ms),
                has_waited=bool(batch.due_ms or batch.after),
                has_moved=batch.then == ENQUEUED,
                passes=bool(self.lines[offset].passed),
            )


_Found = dict[object, Admitting]
"""The requests of one proposal. The key is what the tasks of one request must have in common: (partition, handler,
queue), the rule, ``named_queue``, and whether their ids have 16 bytes or are numbers."""


def _parents(pieces: Iterable[TaskSlice]) -> tuple[TaskId, ...]:
    """Returns for each task its *parent*, the task that has submitted it, or 0. Empty if all would be 0. The ledger
    merges no task into its running parent, because that run is nearly over, and cannot do the new task's work."""
    parents: list[TaskId] = []
    for piece in pieces:
        parents += [parent_anywhere(piece.batch.submitted_by) or 0] * piece.count
    return tuple(parents) if any(parents) else ()


@define(eq=False, slots=False)
class Admissions:
    _settings: ValueSettings
    _ledger: LedgerReads
    _lines: ValueLines
    """The lines of this node's partitions. Its ``ready`` lists those whose first task waits to ask."""
    _cache: ValueCache
    """Decides which lines stay in memory. Its ``examine`` goes through the lines that have changed (``_lines.wake``
    marks them). It adds a line to ``_lines.ready`` only if its next task is in memory and may get a permit."""

    rest_ms: int | None = None
    """After the ledger has refused a whole request: until when no other is made (monotonic clock). None: there is
    no such pause."""
    _asked: Counter[tuple[int, str, str]] = field(factory=Counter, init=False)
    """How many permits the unanswered requests will probably add, by partition, handler and queue. The ledger
    does not show these yet, but they count against the bound on permits that are not claimed (``merging_max`` if
    the rule merges, else ``admitted_max``)."""

    @property
    def has_business(self) -> bool:
        return bool(self._lines.changed or self._lines.ready) or self.rest_ms is not None

    def gather(self, closings: Iterable[Closing], now_ms: int) -> list[Admitting]:
        """Takes from the lines the tasks that may ask for a permit now. It counts on the permits that the
        ``closings`` free, so these must stand earlier in the same proposal. Call ``answered`` once for each
        Admitting that it returns, because its lines wait until then."""
        lines = self._lines
        if self.rest_ms is not None and now_ms >= self.rest_ms:
            self.rest_ms = None
        if self.rest_ms is not None or self._ledger.version < VALUES_SINCE:
            return []
        if lines.tasks:
            lines.ending = Counter(self._given_up(closings))
            lines.freed(lines.ending)
        found: _Found = {}
        left = TASKS_MAX
        # Twice, because ``_take`` gives back a line that has changed since it became ready. That line is examined
        # again, and may then ask in the second pass.
        for _ in range(2):
            self._cache.examine()
            for group in list(lines.ready):
                if left <= 0 or len(found) >= COMMANDS_MAX:
                    break
                left -= self._take(group, left, found)
                if waiting := lines.ready.pop(group):
                    lines.ready[group] = waiting  # at the end, so that the others go first next time
            if not lines.changed:
                break
        lines.ending = {}
        for admitting in found.values():
            admitting.tasks.sort(key=itemgetter(0))  # neighbours are then claimed and run as one piece
            admitting.pieces += slices_of(admitting.tasks)
        return list(found.values())

    def _given_up(self, closings: Iterable[Closing]) -> Iterator[bytes]:
        """Yields the value's *key* (a hash of it) for each permit that these settlements free by a success. Other
        results may free one, too, but the node does not count on that."""
        for closing in closings if self._ledger.values.permits else ():
            if closing.result is Result.DONE:
                yield from [permit.key for permit in self._ledger.values.of(closing.piece.ids)]

    def _take(self, group: LineGroup, most: int, found: _Found) -> int:
        """Takes the first tasks of the ready lines of one group, line by line, and adds them to ``found``.
        Returns how many it has taken, which is at most ``most``."""
        lines = self._lines
        waiting = self._lines.ready[group]
        partition, handler, queue, adds = group
        where = (partition, handler, queue)
        total = 0
        is_paused = queue in self._ledger.paused_queues()
        if is_paused and adds and len(self._ledger.values.permits) >= PAUSED_PERMITS_MAX:
            return 0
        unclaimed = self._ledger.values.unclaimed_in(*where)
        used = unclaimed + self._asked[where]
        known_queue = queue if self._ledger.version >= SUBMITS_SINCE else ""
        entry: InLine | None = None
        while waiting and total < most:
            line = waiting[0]
            head = lines.head(line)
            if is_paused and head is not None and head.rule.ordered and head.piece.batch.queue == queue:
                # With ``ordered``, a value's tasks run in the order of their submits. Such a task gets no permit
                # while its queue is paused. A delayed task that was submitted earlier may become due during the
                # pause, and must then run first.
                break
            count = most - total
            if head is not None and adds:
                room = (
                    self._settings.merging_max if head.rule.merges else self._settings.admitted_max
                ) - used
                if room <= 0:
                    break
                count = count if head.rule.merges or count < room else room
            waiting.popleft()
            if head is None or lines.group_of(line, head) != group or not (free := lines.free(line, head)):
                line.state = OPEN  # no longer queued to ask
                lines.wake(line)
                continue
            rule = head.rule
            if rule.debounce_ms and lines.strays.has_other_lines(line.key):
                # With ``debounce`` the newest task replaces the others, and usually many ask at once. But this
                # value may also have tasks in another partition (*strays*, whose submitter did not know the rule).
                # A stray may be older than our later tasks. If a later task started before the stray has asked for
                # a permit, the older arguments would run last. So take only one task.
                count = 1
            tasks = lines.take(line, line.next_tasks(head, count if rule.merges or count < free else free))
            for task in tasks:
                if task[1] is not entry:
                    entry = task[1]
                    named_queue = entry.piece.batch.queue if rule.unique == "waiting" else known_queue
                    if (alike := (where, rule, named_queue, is_keyed(entry.piece))) not in found:
                        found[alike] = Admitting(partition, handler, rule, queue, named_queue)
                    admitting = found[alike]
                admitting.tasks.append(task)
                admitting.lines[task[0]] = line
            admitting.counted += (added := adds if rule.merges else len(tasks))
            used += added
            total += len(tasks)
        self._asked[where] = used - unclaimed
        return total

    def answered(self, admitting: Admitting, answer: object, now_ms: int) -> Sequence[Span]:
        """Lets the lines ask again, and returns the ledger's outcomes for the tasks. If a task got no permit
        (LIMITED), the line keeps the task's place (its offset), but not its message. So the line waits until the
        caller gives the task back (``LineUp.add``). If the whole command was refused, all are LIMITED. Each Span
        has the outcome of some consecutive tasks. The result is empty if this node has lost the partition
        meanwhile."""
        self._asked -= Counter({(admitting.partition, admitting.handler, admitting.queue): admitting.counted})
        if not isinstance(answer, Answered):
            answer = Answered((Span(len(admitting.tasks), Outcome.LIMITED),))
            self.rest_ms = now_ms + REST_MS
        owned = self._lines.owned.get(admitting.partition)
        tasks = iter(admitting.tasks)
        if owned is None or owned.epoch != admitting.pieces[0].epoch:
            return ()
        for span in answer.spans:
            is_refused = span.outcome is Outcome.LIMITED
            for offset, _ in islice(tasks, span.count):
                line = admitting.lines[offset]
                line.state = OPEN
                if not is_refused:
                    line.active_ms = now_ms  # a line that is inactive for long may be evicted from memory
                    line.finish(offset)
                self._lines.wake(line)
        return answer.spans
