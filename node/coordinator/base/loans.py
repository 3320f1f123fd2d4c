"""What nodes tell each other to share ready tasks (no I/O). docs/internals/sharing.md has the argument.

A node *offers* the tasks for which its workers have no *slot* (room for one more task). A node with a free slot
sends it a *wish*, and gets a *loan*. The node that has read the tasks from the log stays their *owner*. Either node
must still *claim* a task, which is to get the cluster's grant to run it, so a loan cannot make a task run twice.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import NO_IDS, Ids, MixedIds, key_places
from oncekeeper.log.delay_port import WaitRow
from oncekeeper.message.envelope import Header, TaskBatch
from oncekeeper.message.flows import order_of, parents_in, with_flows, with_order
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.worker.messages import HandlerInfo

LOAN_TASKS_MAX: Final = 256  # in one wish
LOAN_MS: Final = 300
"""The borrower drops a lent task that it has not asked to claim within this time after the loan arrived. The owner
waits this long from the loan, plus a multiple of the time that a claim takes. If the task is still unclaimed then,
the owner queues it for its own workers again."""
ASK_MS: Final = 2_000
"""How long a node waits for the answer to a wish."""
OLDER_MS: Final = 1_000
"""Among tasks of one queue and level (``Offer.waited_ms``), a node prefers another node's task to its own only if
it has waited this much longer. Without such a margin, nodes with equal backlogs would swap tasks all the time."""

Kind = tuple[str, str]
"""A queue and a handler."""


def code_of(info: HandlerInfo) -> str:
    """Returns a text that is equal on two nodes if they may run each other's tasks of this handler.

    During a deploy or an upgrade, the other node might refuse the arguments (``takes`` is a digest of their names
    and types), ignore the handler's order or limit for each customer (``per``), or drop an option of the message
    (``Header`` has a field for each)."""
    return f"{len(Header.__struct_fields__)} {info.takes} {info.per}"


class Offer(msgspec.Struct, frozen=True, array_like=True):
    """Ready tasks of one queue and handler, for which their node has no slot."""

    queue: str
    handler: str
    code: str
    """What ``code_of`` returns on the offering node. Only a node with the same text may borrow the tasks."""
    count: int
    """How many such tasks wait in that node's memory. It may refuse to lend some of them."""
    waited_ms: int
    """How urgent the first of them is; higher is more urgent. It is how long the task has waited, plus its
    *level* times 2**44, so the wait decides only within a level. Levels can be negative. This number is no point in
    time, so the nodes' clocks need not agree.

    A task that others keep passing may be raised to their level. Otherwise, the first of these that differs decides
    which level is higher (node/coordinator/scheduling/urgency.py):

    - the task's priority;
    - its queue's place in a fixed order, earlier first. Only workers of Celery, another task system, can ask for
      such an order. Without one, all queues are equal here;
    - whether the task goes ahead of the others in its queue, as a delayed task does when it is due."""

    @property
    def kind(self) -> Kind:
        return self.queue, self.handler


class Offers(msgspec.Struct, frozen=True, array_like=True):
    """All that a node offers."""

    number: int
    """Grows with each Offers that a node sends during one *session*, its registration in the cluster. Offers travel
    in heartbeats and in loans, which may overtake each other, so the receiver keeps the one with the highest."""
    offers: tuple[Offer, ...] = ()


class Wish(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    session: Annotated[int, Meta(description="of the node that has offered the tasks")]
    """The number of that node's session when it made the offer. If it has a new one by now, it lends nothing."""
    queue: str
    handler: str
    code: Annotated[str, Meta(description="as in the offer")]
    count: Annotated[int, Meta(ge=1, le=LOAN_TASKS_MAX)]
    waited_ms: Annotated[int | None, Meta(description="only tasks that have waited at least so long")] = None
    """The least urgency of the wanted tasks, counted as in ``Offer.waited_ms``. None: any will do."""


class LentTasks(msgspec.Struct, frozen=True):
    """Lent tasks that stand next to each other in the log, with what the borrower needs to run them."""

    partition: int
    offset: int
    """With ``partition``: where the first of them stands in the log."""
    batch: TaskBatch  # has only the lent tasks
    row: WaitRow | None
    """Their row in the *store*, a table of waiting tasks beside the log. The row says where they stand in the log
    and what they waited for. The borrower uses it to tell whether they have expired. None: they came from the
    log."""
    ready_ms: int
    """Since when they could run (wall clock); 0: unknown."""
    waited_ms: int
    """As in Offer."""
    key_places: tuple[int, ...] = ()
    parents: Ids = NO_IDS
    """With ``key_places``: the parts of ``batch.after`` (the tasks that these have waited for) that are lost when
    ``batch`` is serialized. An id is a number or 16 bytes, and serializing puts all ranges of numbers first.
    ``key_places`` restores the order in which the tasks were named: for each 16-byte id, how many ranges came
    before it; empty if all ranges came first. The borrower needs that order, because the handler gets the awaited
    tasks' results in it.

    ``parents`` are the awaited tasks whose children (all tasks that they submit, to any depth) were awaited, too.
    They travel so that the borrower has the whole message, which it stores if a task fails for good."""
    after_order: str = ""
    """A third part of ``batch.after`` that serializing loses. If the awaited tasks make very many separate ranges
    and 16-byte ids, they are sorted to save room, and this text encodes the order in which they were named
    (oncekeeper/message/after_order.py), or says that it was too long to keep. Otherwise it is empty."""

    @classmethod
    def of(cls, piece: TaskSlice, waited_ms: int) -> LentTasks:
        after = piece.batch.after
        place = piece.partition, piece.offset
        return cls(
            *place,
            piece.own_batch,
            piece.row,
            piece.ready_ms,
            waited_ms,
            key_places(after),
            parents_in(after),
            order_of(after),
        )

    @property
    def whole_batch(self) -> TaskBatch:
        """``batch``, with ``key_places``, ``after_order`` and ``parents`` put back into its ``after``."""
        after = self.batch.after
        if self.key_places:
            after = MixedIds(after.runs, after.keys, self.key_places)
        after = with_order(after, self.after_order)
        return msgspec.structs.replace(self.batch, after=with_flows(after, self.parents))


class Loan(msgspec.Struct, frozen=True):
    """The answer to a wish. It may have no task."""

    tasks: tuple[LentTasks, ...]
    left: Offers
    """What the node still offers after this loan."""
