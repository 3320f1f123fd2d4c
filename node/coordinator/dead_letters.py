"""Parks the tasks that need a person (no I/O).

To *park* a task is to store its message outside of the log's partitions, so it holds up no other task. That is done
with *dead letters*, which have failed for good, and with *suspects* (tasks in doubt) that are *held* for a person's
decision. Log entries that cannot be decoded are parked here, too, and so are tasks that were refused because of
their ids. A *notice* is a task that tells the application of a parked one. An application gets notices only if it
has the handler for them: ON_DEAD for dead letters, ON_HELD for suspects.

A *piece* is a part of one batch of tasks, or single tasks that the node has joined. A task that has failed is
parked before the node settles its *claim*, the grant of the *ledger* (the cluster's replicated record of tasks) to
run it; a ``Closing`` is such a claim. A *fence* is a claim's number.

A dead letter's notice is stored before the ledger hears of the failure, so that no crash can lose it. But if the
node crashes in between, the task may be claimed again, and succeed. So the notice waits for the task's end
(``after``), and its handler is not called if the task was executed or cancelled.

The notice's handler is called anyway if the ledger's version is too old (``may_wait``), or if that handler has
``unique`` or ``debounce``, by which one task runs in place of several. In both cases, not calling it could hide a
real dead letter. It is also called if a person has *closed* the letter (given it up for good), and at each attempt
of the notice after the first, so that a handler that has begun can finish its work.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from hashlib import blake2b

import msgspec

from oncekeeper.dedup.ids import Ids, id_text, ids_of, keyed_id
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.letters import ON_DEAD, ON_HELD
from oncekeeper.log.delay_port import enqueued
from oncekeeper.log.port import Fetched, ParkedTask, Undecodable
from oncekeeper.message.envelope import BODY_BYTES_MAX, TaskBatch
from oncekeeper.message.wire import encode_refused, encode_task
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settlements import Closing
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice
from oncekeeper.raft.ledger.lost_fences import LOST_FENCES_SINCE
from oncekeeper.runs.names import STEP_KEY
from oncekeeper.worker.messages import HandlerInfo

# The reasons that ``refused`` takes as ``why``. People read them in the dead letter. A *key* is an idempotency key.
# A task without one may have a number as its id, which the ledger gives out. If an id belongs to a different task,
# the reason is KEY_TAKEN for a task with a key, and ID_TAKEN for one without, whether its id is a number or not.
KEY_TAKEN = "this submit was refused, because task {id} has its key and asks for something else"
ID_TAKEN = "this task was refused, because id {id} belongs to another task"
ID_USED = (
    "this task was refused, because id {id} was used before, by a task whose arguments are not known any more. "
    "It may be a repeat of that one. If it is none, submit it with a key instead"
)
NEVER_GIVEN_OUT = "this task was refused, because id {id} was never given out. Use a key instead"
_DEAD_KEY = "oncekeeper/dead/"  # how the idempotency key of a dead letter's notice begins


def id_of_entry(partition: int, offset: int, raw: bytes) -> bytes:
    """Returns the id of a log entry that is no task, made of its place and its bytes.

    The place alone is not enough: if the log was deleted and made anew, another entry stands at the same place.
    """
    content = blake2b(raw, digest_size=8).hexdigest()
    return keyed_id("undecodable", f"{partition}/{offset}/{content}")


class UndecodableBatch(TaskBatch, frozen=True, kw_only=True):
    """Stands for log entries that cannot be decoded. It has no handler.

    Each entry gets an id (``id_of_entry``). So it is claimed like a task, and the ledger sees to it that it becomes
    a dead letter only once. The same class stands for a task that must not run under its own id (``refused``).
    """

    raw: bytes
    """The bytes that are parked: those of the log entry, or a new message for the ``refused`` task."""
    reason: str
    """Why they are no task, or why the task was refused."""
    refused: TaskBatch | None = None
    """That task, if the batch stands for one. None: it stands for entries that cannot be decoded."""


def batch_of(item: Fetched | Undecodable) -> TaskBatch:
    if isinstance(item, Fetched):
        return item.batch
    offsets = range(item.base, item.base + item.count)
    return UndecodableBatch(
        queue="",
        handler="",
        ids=Ids((), tuple(id_of_entry(item.partition, offset, item.raw) for offset in offsets)),
        bodies=(b"{}",) * item.count,
        raw=item.raw,
        reason=item.reason,
    )


def _message(piece: TaskSlice, at: int) -> bytes:
    """Returns the message to park for the task at index ``at`` of the piece."""
    if isinstance(piece.batch, UndecodableBatch):
        return piece.batch.raw
    batch = piece.part(at, 1).own_batch
    # A delayed task that gets here was due, or may have started before a recovery from a backup. If a person lets
    # it run again, it must not wait a second time, so ``enqueued`` marks its due time as over. That time may still
    # lie ahead, because a reschedule to an earlier time does not change the message.
    return encode_task(enqueued(batch) if batch.due_ms else batch)


def refused(task: TaskSlice, why: str) -> TaskSlice:
    """Returns an entry that becomes a dead letter in place of one task, which must not run under its id.

    The entry's id is made of the task's id, handler and arguments, so all copies of the task share one dead letter.
    A person can retry the letter, which then runs under this new id. But that is not possible for a task with an
    idempotency key, nor for one that may be a repeat (ID_USED): a retry of all dead letters could run these
    twice."""
    batch = task.own_batch
    (task_id,) = batch.ids
    content = blake2b(batch.bodies[0], digest_size=8).hexdigest()
    ids = Ids((), (keyed_id("+refused", f"{id_text(task_id)}/{batch.handler}/{content}"),))
    if any(batch.keys) or why == ID_USED:
        raw = encode_refused(batch)
    else:
        raw = encode_task(msgspec.structs.replace(batch, ids=ids, keys=()))
    reason = f"{batch.handler}: {why.format(id=id_text(task_id))}"
    entry = UndecodableBatch(
        queue="", handler="", ids=ids, bodies=(b"{}",), raw=raw, reason=reason, refused=batch
    )
    return TaskSlice(task.partition, task.epoch, task.offset, entry, 0, 1, task.row, ready_ms=task.ready_ms)


def occasions_of(put: Closing | TaskSlice, fence: int, ledger: m.LedgerReads) -> list[str]:
    """Returns for each task its *occasion*: a text that tells this failure or doubt from the task's other ones. It
    becomes a part of the notice's idempotency key. So a task that is parked twice for one failure causes only one
    notice, and a new failure causes a new one.

    For a suspect (``put`` is a piece), the occasion is ``fence``, the number of the claim that was *lost*: it has
    ended without a known result.

    For a dead letter (a ``Closing``), a failure is new if a person or a recovery has retried the task, or the
    ledger has forgotten it. But a node may park a task, and lose its claim before the ledger hears of the failure.
    The next node then parks it again, and must use the same text. So the occasion is the fence of the first claim
    that was lost or given back since the submit or that retry (raft/ledger/lost_fences.py). If there is none, it is
    the present fence. Older ledger versions do not remember such claims, so with them it is the task's place in the
    log.
    """
    if not isinstance(put, Closing):
        return [str(fence)] * put.count
    if ledger.version < LOST_FENCES_SINCE:
        return [f"{put.piece.partition}/{offset}" for offset in put.piece.offsets]
    # ``lost_fence`` is that first lost claim, if there is one. Our own claim may have been lost long ago, and the
    # task retried since. Then ``lost_fence`` may be higher than our fence, and name a later occasion. Take the
    # lower number, or our notice would use up the key of that occasion's notice.
    return [str(min(put.fence, ledger.lost_fence(each) or put.fence)) for each in put.piece.ids]


def may_wait(kind: str, ledger: m.LedgerReads) -> bool:
    """Whether notices of this ``kind`` wait for the end of their tasks. Those of dead letters do, except with older
    ledger versions. With these, a failure after a retry may get the same notice key as the first
    (``occasions_of``). A skipped notice would then use up the key of a later, real one."""
    return kind == "dead" and ledger.version >= LOST_FENCES_SINCE


def notices(
    kind: str,
    piece: TaskSlice,
    occasions: Sequence[str],
    reason: str,
    handlers: Mapping[str, HandlerInfo],
    wall_ms: int,
    bytes_max: int = BODY_BYTES_MAX,
    waits: bool = False,
) -> tuple[TaskBatch, ...]:
    """Returns tasks that tell the application of dead letters or held suspects, if it wants to be told. Most dead
    steps of workflows get none (``_left_to_runs``). Nor do entries that cannot be decoded, because their
    application is unknown.

    ``kind``: "dead" or "suspect". ``occasions``: from ``occasions_of``. A notice whose body would have more than
    ``bytes_max`` comes without the task's arguments. ``waits``: from ``may_wait``.
    """
    refused_task = piece.batch.refused if isinstance(piece.batch, UndecodableBatch) else None
    handler = (piece.batch if refused_task is None else refused_task).handler
    arguments = piece.bodies if refused_task is None else refused_task.bodies
    info = told_handler(handler, ON_DEAD if kind == "dead" else ON_HELD, handlers)
    if info is None:
        return ()
    ids = list(piece.ids)
    left_out = _left_to_runs(piece, handlers) if kind == "dead" else ()

    def notice(at: int) -> TaskBatch:
        key = f"oncekeeper/{kind}/{id_text(ids[at])}/{occasions[at]}"
        return TaskBatch(
            queue=info.queue,
            handler=info.name,
            ids=Ids((), (keyed_id(info.queue, key),)),
            bodies=(notice_body(id_text(ids[at]), handler, arguments[at], reason, bytes_max),),
            keys=(key,),
            submitted_ms=wall_ms,
            submitted_by="the cluster",
            after=ids_of([ids[at]] if waits else []),
            if_fails="run" if waits else "",  # so the notice runs although the task has failed
            per=info.per,
        )

    return tuple(notice(at) for at in range(piece.count) if at not in left_out)


def is_false_alarm(batch: TaskBatch, ledger: m.LedgerReads) -> bool:
    """Whether this is the notice of a dead letter, and may be skipped because its task was executed or cancelled
    instead. A dead letter that somebody has given up ("closed") is cancelled, too, but its notice is no false
    alarm."""
    if not _is_waiting_notice(batch):
        return False
    if (rule := parse_rule(batch.per)) is not None and rule.merges:
        return False  # it may run in place of the notice of a real dead letter
    tasks = map(ledger.describe, batch.after)
    return all(task.state in ("executed", "cancelled") and task.why != "closed" for task in tasks)


def tells_of_recent_death(batch: TaskBatch, ledger: m.LedgerReads, span_ms: int) -> bool:
    """Whether this is the notice of a task that has become a dead letter within the last ``span_ms`` (by the
    ledger's clock). The option ``expires`` of the notice's handler must not cancel it then. The notice itself may
    be much older, if the task was in doubt in between."""
    tasks = map(ledger.describe, batch.after if _is_waiting_notice(batch) else ())
    return any(task.state == "dead" and ledger.now_ms - task.since_ms < span_ms for task in tasks)


def _is_waiting_notice(batch: TaskBatch) -> bool:
    if not (batch.if_fails and batch.submitted_by == "the cluster"):
        return False
    return any(key.startswith(_DEAD_KEY) for key in batch.keys)


def _left_to_runs(piece: TaskSlice, handlers: Mapping[str, HandlerInfo]) -> set[int]:
    """Returns the indexes of the dead tasks that get no notice, because they are steps of a workflow.

    The *run* (the call of the workflow that has started the step) hears of the failure, and closes the step's dead
    letter. If it does not catch the failure, the run becomes a dead letter itself. But with ``unique`` or
    ``debounce`` a step may run in place of other tasks, so it keeps its letter and its notice."""
    info = handlers.get(piece.batch.handler)
    rules = map(parse_rule, (piece.batch.per, "" if info is None else info.per))
    if any(rule is not None and rule.merges for rule in rules):
        return set()
    return {at for at, key in enumerate(piece.keys) if key.startswith(STEP_KEY)}


def told_handler(handler: str, told: str, handlers: Mapping[str, HandlerInfo]) -> HandlerInfo | None:
    """Returns the handler that is told about tasks of ``handler``; None if its application has none. ``told``: the
    name of that handler within the application, such as ON_DEAD."""
    app, _, name = handler.rpartition(".")
    if name in (ON_DEAD, ON_HELD, told):  # a notice that fails must not cause the next one
        return None
    while app and f"{app}.{told}" not in handlers:  # names of applications and of tasks may contain dots
        app = app.rpartition(".")[0]
    return handlers.get(f"{app}.{told}")


def notice_body(task: str, handler: str, arguments: bytes, reason: str, bytes_max: int) -> bytes:
    letter = {"id": task, "handler": handler, "arguments": msgspec.Raw(arguments), "reason": reason}
    body = msgspec.json.encode({"letter": letter})
    if len(body) > bytes_max:
        body = msgspec.json.encode({"letter": {**letter, "arguments": {}}})
    return body


class Parking:
    """The tasks that are being parked: the log has not confirmed the write yet."""

    def __init__(self, numbers: Iterator[int]) -> None:
        self._numbers = numbers  # gives out the tickets, by which the log's answers name their writes
        self._storing: dict[int, Closing | TaskSlice] = {}
        """What is being written, by ticket."""

    def __bool__(self) -> bool:
        return bool(self._storing)

    def put(
        self,
        kind: str,
        put: Closing | TaskSlice,
        reason: str,
        wall_ms: int,
        notices: tuple[TaskBatch, ...] = (),
    ) -> m.Park:
        """Returns the request that parks the tasks of ``put``: a claim to settle once they are stored, or suspects,
        which have no open claim. ``kind``: "dead" or "suspect"."""
        piece = put.piece if isinstance(put, Closing) else put
        piece.enter(SliceState.PARKING)
        ticket = next(self._numbers)
        self._storing[ticket] = put
        tasks = (
            ParkedTask(kind, task_id, _message(piece, at), reason, wall_ms)
            for at, task_id in enumerate(piece.ids)
        )
        return m.Park(ticket, tuple(tasks), piece.batch.handler, isinstance(put, Closing), notices)

    def pieces(self) -> list[TaskSlice]:
        return [put.piece if isinstance(put, Closing) else put for put in self._storing.values()]

    def stored(self, ticket: int) -> Closing | TaskSlice:
        """The log has confirmed the write: returns what was given to ``put``."""
        return self._storing.pop(ticket)
