"""Finds the tasks whose idempotency key was used before, in another queue of their handler (no I/O).

A task's id is the hash of its queue and its key. So after a deploy has moved a handler to another queue, a repeated
submit gets a new id. The *ledger* (the cluster's replicated record of tasks) remembers which queues the code has
declared for each handler (raft/ledger/handler_queues.py). A task's *twins* are the ids that its key has in the
handler's other declared queues. A task has none if its handler has never moved, or if its submitter chose a queue
that was never declared for the handler.

A node looks at the twins when it has got the *claim* (the ledger's grant) for a task's first attempt. Its replica
then has all earlier claims, so of two twins that race, the later one always sees the earlier. A claim's *fence* is
the index of the ledger's entry that granted it. A node looks again before it decides a doubt about a first attempt
(node/coordinator/suspects.py), so the twins count even if the node with the claim was lost.

The ledger does not know a twin's handler, so the node asks the task *log*, which has the submitted messages. If the
twin belongs to another handler, the task runs. Otherwise it is put *in doubt* (its effect may have happened
already), and is *held*: it waits for a person. It is not dropped, because a program may use one key in two queues
on purpose. The handler's ``on_doubt`` does not decide either: it may call the user's *check*, which may look for
the effect by the task's id, which is not the twin's.

The options ``unique`` and ``debounce`` *merge* tasks: one runs in place of several. Such a task is never held for
its twins, because new tasks may be merged into it. They would be lost if a person decided that it counts as
executed.

A *piece* is a part of one batch of tasks, or single tasks that the node has joined.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from oncekeeper.dedup.ids import TaskId, keyed_id
from oncekeeper.dedup.runmap import in_spans
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.worker.messages import HandlerInfo

TWINS_KEPT: Final = 65_536
"""When a node has the handlers of more twins than this in memory, it forgets them, and asks the log again."""
LOOK_AHEAD: Final = 500
"""A question to the log also covers the twins of tasks that are not claimed yet: those of up to so many tasks of
the batch, counted from the first claimed one. A claim may have only a few tasks. With a question for each claim, a
large batch of repeats would take minutes, and new tasks would wait behind it."""


class Twin(NamedTuple):
    id: bytes  # the hash of ``queue`` and the task's key
    queue: str  # another queue that the code has declared for the task's handler


class MovedKeys:
    def __init__(self, ledger: m.LedgerReads) -> None:
        self._ledger = ledger  # this node's replica
        self._handlers: dict[TaskId, str] = {}
        """By a twin's id: the name of its handler, as the log has answered. "": the log has not found the twin's
        message. No entry: the log must still be asked."""
        self._waiting: list[tuple[TaskSlice, Callable[[], None]]] = []
        """The claimed pieces that wait for the log's answer, each with what to do after it."""
        self._unasked: set[bytes] = set()
        """The twins for the next question to the log."""
        self._is_asking = False
        """Whether a question to the log waits for its answer. That may take seconds on Kafka. Meanwhile further
        twins gather in ``_unasked``, and share the next question."""

    def repeats(self, piece: TaskSlice, fence: int, attempt: int, info: HandlerInfo) -> list[tuple[int, str]]:
        """Divides the tasks of a claim, in order, into (how many in a row, why they must wait for a person). The
        reason is "" for those that may run."""
        twins = self._earlier_twins(piece, fence, attempt, info)
        if not twins:
            return [(piece.count, "")]
        return list(in_spans(self._reason(some, info.name) for some in twins))

    def _reason(self, twins: list[Twin], handler: str) -> str:
        """Returns why the task must wait for a person; "" if all twins belong to other handlers. The ledger keeps
        this text unencrypted, so it does not name the idempotency key. If the log has not found a twin, the task
        may be no repeat. It then gets a text of its own, because a person can resolve all tasks with the same text
        at once."""
        queues = {self._handlers.get(each.id, ""): each.queue for each in twins}  # by the twin's handler
        moved = "its handler has changed its queue, and"
        if handler in queues:
            return f"{moved} a task with the same key may have run in the queue {queues[handler]}"
        if "" in queues:
            return f"{moved} its key was used in the queue {queues['']}, perhaps by another handler"
        return ""

    def _earlier_twins(
        self, piece: TaskSlice, fence: int, attempt: int, info: HandlerInfo
    ) -> list[list[Twin]]:
        """Returns for each task the twins that came before this claim. Empty if no task can have any."""
        own = piece.batch.queue
        declared = self._ledger.queues_of(info.name)
        if info.queue not in declared:  # this node has new code, and has not told the ledger yet
            declared = (*declared, info.queue)
        # A later attempt comes only after the first has passed this check, or a person has allowed it.
        if len(declared) == 1 or own not in declared or attempt > 1:
            return []
        if any(rule and rule.merges for rule in map(parse_rule, (piece.batch.per, info.per))):
            return []
        others = [queue for queue in declared if queue != own]
        # ``piece.keys`` has one text for each task, or is empty if no task has a key.
        twins = [
            list(self._before(task_id, key, others, fence))
            for task_id, key in zip(piece.ids, piece.keys, strict=False)
        ]
        if not any(twins):
            return []
        beside = self._queues_beside(info.name, own)
        return [[each for each in some if each.queue not in beside] for some in twins]

    def _before(self, task_id: TaskId, key: str, queues: Sequence[str], fence: int) -> Iterator[Twin]:
        """Yields the twins that have ended, have had an attempt, or were claimed before the task. A later twin need
        not hold this task back: it is checked when its own claim is granted, and then finds this task."""
        if not key or isinstance(task_id, int):
            return
        for queue in queues:
            twin = keyed_id(queue, key)
            known = self._ledger.describe(twin)
            # ``known.attempt`` is 1 until a task's first attempt is over, also if the ledger does not know the id.
            # A person's retry sets it to 1 again. It is 0 for a task that was executed, cancelled or merged. A task
            # that has failed for good ("dead") keeps the number of its last attempt.
            if known.attempt != 1 or known.state == "dead":
                yield Twin(twin, queue)  # it has ended, or has had an attempt
            elif known.state in ("claimed", "suspect") and (known.fence, twin) < (fence, task_id):
                yield Twin(twin, queue)  # if one entry has granted both, the lower id counts as the earlier

    def _queues_beside(self, handler: str, own: str) -> set[str]:
        """Returns the queues that the handler uses on purpose at the same time as the queue ``own``. The handler
        has not moved from these, so twins there are ignored.

        An application may take the queue from its environment, as with one queue for each region. This is assumed
        for two queues if each is declared by a live node or remote worker that is not set up to *serve* (run the
        tasks of) the other."""
        homes = list(self._homes(handler))
        served_with_own = [served for queue, served in homes if queue == own]
        return {
            queue
            for queue, served in homes
            if own not in served and any(queue not in each for each in served_with_own)
        }

    def _homes(self, handler: str) -> Iterator[tuple[str, frozenset[str]]]:
        """For each live node and remote worker that has the handler, and serves only some queues: yields the queue
        that its code declares for the handler, and those that it serves."""
        ledger = self._ledger
        for node, served in ledger.served_queues().items():
            if served and (queue := dict(ledger.declared_by(node)).get(handler)):
                yield queue, served
        for lease in ledger.leases.values():
            if lease.queues and (queue := _queues_in(ledger.codes[lease.code].handlers).get(handler)):
                yield queue, frozenset(lease.queues)

    # --- asking the log for the handlers of twins -----------------------------------------------------------------

    def asks_log(self, piece: TaskSlice, fence: int, attempt: int, info: HandlerInfo) -> bool:
        """Returns whether ``repeats`` needs an answer of the log first, and then prepares the question. Call it
        again after the answer, which may be to an earlier question."""
        if not (unknown := self._unknown(piece, fence, attempt, info)):
            return False
        if not (self._is_asking or self._unasked):
            count = min(LOOK_AHEAD, len(piece.batch) - piece.at)
            ahead = TaskSlice(piece.partition, piece.epoch, piece.offset, piece.batch, piece.at, count)
            unknown |= self._unknown(ahead, fence, attempt, info)
        self._unasked |= unknown
        return True

    def _unknown(self, piece: TaskSlice, fence: int, attempt: int, info: HandlerInfo) -> set[bytes]:
        twins = self._earlier_twins(piece, fence, attempt, info)
        return {each.id for some in twins for each in some if each.id not in self._handlers}

    def wait(self, piece: TaskSlice, go_on: Callable[[], None]) -> None:
        """Keeps a claimed piece until the log's next answer, and then calls ``go_on``."""
        self._waiting.append((piece, go_on))

    def pieces(self) -> list[TaskSlice]:
        return [piece for piece, _ in self._waiting]

    def questions(self) -> list[m.LookUpHandlers]:
        if self._is_asking or not self._unasked:
            return []
        self._is_asking = True
        question = m.LookUpHandlers(tuple(sorted(self._unasked)))
        self._unasked = set()
        return [question]

    def answered(self, event: m.HandlersFound) -> None:
        """Lets all waiting pieces go on. If the question lacked a piece's twins, its ``go_on`` calls ``asks_log``
        and ``wait`` again. That is why ``_unasked`` can be emptied here."""
        if len(self._handlers) > TWINS_KEPT:
            self._handlers = {}
        self._handlers.update(event.handlers)
        self._is_asking = False
        self._unasked = set()
        waiting = self._waiting
        self._waiting = []
        for _, go_on in waiting:
            go_on()


@lru_cache(maxsize=64)
def _queues_in(encoded: bytes) -> dict[str, str]:
    """Returns the queue of each handler in the list that a remote worker has declared."""
    return {info.name: info.queue for info in msgspec.msgpack.decode(encoded, type=list[HandlerInfo])}
