"""Commands for id ranges, queues, limits and handler classes, and to cancel, close, revive and hold tasks.

The *ledger* is the replicated record of tasks. To *revive* is to let a dead or cancelled task run again. A dead
task (*dead letter*) has failed and gets no retry by itself; to *close* it is to give it up for good. To *hold* a
task is to delay its start while it is rescheduled. An *id range* is consecutive numbers that a client reserves for
its tasks. A *fence* is the index of the Raft entry that last let a task run. A handler's *class* says whether its
tasks are short or long, and whether they compute. A task is *in doubt* (``Suspect``) if nobody knows how its
attempt ended. The *proposer* is the sender of a command.

A command for tasks answers with a list of ``Span``, each with one outcome for some neighbouring ids (``put``
appends one). SETTLED means that the command has done what it asks for, BUSY that the task runs or is in doubt,
MERGED that another task runs in its place, and NEW that the task is unknown or waits, so the command had nothing to
change.

``state.parts`` splits the ids into groups of neighbours with the same *value*, their state in the ledger. None is
the value of unknown and of executed tasks, which ``state.unknown`` tells apart. A value's first field is its fence
(0: never claimed). The further fields of ``Waiting`` are the next attempt's number, when that is due, why the task
waits, and since when.
"""

from __future__ import annotations

import msgspec

from oncekeeper.dedup.claims import Cancelled, Closed, Dead, MergedTask, OpenClaim, Waiting, cut
from oncekeeper.dedup.ids import RANGE_ID_MAX, Ids
from oncekeeper.dedup.pasts import Past
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.raft.ledger.answers import Allocated, Answered, Done, Outcome, Span, put
from oncekeeper.raft.ledger.commands import (
    AllocateIds,
    Cancel,
    Close,
    Hold,
    PutClass,
    PutLimit,
    PutQueue,
    Revive,
    StartIds,
)
from oncekeeper.raft.ledger.events import (
    Deleted,
    Freed,
    LastAttempt,
    LettersClosed,
    LimitChanged,
    QueueChanged,
)
from oncekeeper.raft.ledger.fingerprints import bind_revived, parked_submits
from oncekeeper.raft.ledger.id_checks import check_ids, check_room
from oncekeeper.raft.ledger.input_checks import check_name, check_number, check_text, reject
from oncekeeper.raft.ledger.leaps import TIME_MS_MAX
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.raft.ledger.records import HandlerClass, QueueSetting
from oncekeeper.raft.ledger.standstills import time_at
from oncekeeper.raft.ledger.state import SEEN_ENDS_SINCE, STOPPED_SINCE, LedgerState
from oncekeeper.raft.ledger.steering import STEERING_SINCE, Turn
from oncekeeper.raft.ledger.transitions import move, remember
from oncekeeper.raft.ledger.value_table import IN_TURNS_SINCE

KINDS = ("cpu", "io")  # with LENGTHS: the two parts of a handler's class
LENGTHS = ("short", "long")
HOLD_MS_MAX = 60_000
"""The longest hold. A reschedule renews its hold until it has ended."""
SCOPES = ("queue", "handler")  # what can have a limit; its *scope* is "queue:NAME" or "handler:NAME"
OWNERS = ("code", "hand")  # who has set a limit: the application, or a person
LIMIT_MAX = 1_000_000_000
"""The most for a limit's ``starts`` (tasks that start within ``window_ms``), ``running`` (tasks that run at once),
and ``reserved`` (slots in each pool of workers that other queues' long tasks must leave to this queue). 0 means no
limit for the first two, and no slots for the third."""
WINDOW_MS_MAX = 31 * 86_400_000
WEIGHT_MAX = 1_000
"""The highest weight of a queue. Queues that have work share the workers' time in the ratio of their weights."""


def allocate_ids(state: LedgerState, command: AllocateIds) -> Allocated:
    check_number("count", command.count, 1, state.settings.range_ids_max)
    start = state.next_id
    if start + command.count - 1 > RANGE_ID_MAX:
        reject(f"count={command.count} must fit into the {RANGE_ID_MAX - start + 1} range ids that are left")
    state.next_id = start + command.count
    return Allocated(start, command.count)


def start_ids(state: LedgerState, command: StartIds) -> Done:
    """Makes later id ranges begin at ``first`` or above. After a restore from a backup, clients may hold ranges
    that the ledger has forgotten, and these must not be given out a second time."""
    check_number("first", command.first, 1, RANGE_ID_MAX)
    state.next_id = max(state.next_id, command.first)
    return Done()


def cancel(state: LedgerState, command: Cancel) -> Answered:
    """Cancels the tasks among ``ids`` that never started or wait for a retry. They cannot start until a revive, or
    until the ledger forgets them after ``closed_retention_ms``. Running tasks are answered BUSY. But if
    ``command.running`` or ``command.after_attempt`` is set, they get no further attempt."""
    check_ids(state, "ids", command.ids)
    check_text("by", command.by)
    check_room(state, "ids", command.ids)
    spans: list[Span] = []
    cancelled = Cancelled(0, command.by, state.now_ms)
    for part, count, value in state.parts(command.ids):
        if value is None:
            for fresh, number, outcome in state.unknown(part):
                if outcome is Outcome.NEW:
                    move(state, fresh, number, None, cancelled)
                    state.events.append(Deleted(fresh, cancelled.by))
                    outcome = Outcome.SETTLED
                put(spans, number, outcome)
        elif isinstance(value, MergedTask):
            put(spans, count, Outcome.MERGED)
        elif isinstance(value, Waiting):
            move(state, part, count, value, Cancelled(value.fence, cancelled.by, cancelled.at_ms))
            state.events.append(Deleted(part, cancelled.by))
            put(spans, count, Outcome.SETTLED)
        elif isinstance(value, Cancelled):
            put(spans, count, Outcome.SETTLED)
        elif isinstance(value, Dead):
            put(spans, count, Outcome.DEAD)
        else:
            # The task runs, or is in doubt. ``after_attempt`` lets this attempt end, and allows no further one.
            if command.after_attempt and state.version >= STEERING_SINCE:
                state.steering.last_attempts.set(part, command.by)
                if isinstance(value, OpenClaim):
                    state.events.append(LastAttempt(part, value.session))
            # ``running`` also makes the node or remote worker that runs the task interrupt it.
            if command.running and isinstance(value, OpenClaim) and state.version >= STOPPED_SINCE:
                state.stopped.set(part, command.by)
                for permit in state.values.of(part) if state.version >= IN_TURNS_SINCE else ():
                    # With the handler's option ``unique``, this task may run in place of later submits for the same
                    # customer or the like: they are *merged* into it, and would be cancelled with it. So stop
                    # merging further submits into it. ``values.close`` does only that: the task keeps its *permit*,
                    # its right to run under that customer's limits.
                    state.values.close(permit)
            put(spans, count, Outcome.BUSY)
    return Answered(tuple(spans))


def revive(state: LedgerState, command: Revive) -> Answered:
    """Allows the dead and cancelled tasks among ``ids`` to run again, from attempt 1.

    A person's retry has first stored (*parked*) the tasks' messages, which a node appends to the task log again.
    To bound its memory, the ledger forgets dead tasks after ``closed_retention_ms``. ``command.forgotten`` revives
    such tasks, too: the proposer has found their failure in the task log, or in a workflow's history."""
    parked = parked_submits(state, command, check_ids(state, "ids", command.ids))
    check_text("by", command.by)
    takes_forgotten = command.forgotten and state.version >= STEERING_SINCE
    if takes_forgotten:
        check_room(state, "ids", command.ids)
    now = state.now_ms
    spans: list[Span] = []

    def revive_part(ids: Ids, count: int, old: Dead | Cancelled | None) -> None:
        move(state, ids, count, old, Waiting(old.fence if old else 0, 1, now, "revived", now))
        # The task gets all its retries again, so forget its earlier attempts. Keep only the flag ``runs_apart``,
        # which says that the task once ran in a shared process that died or hung, so it gets a process of its own.
        remember(state, ids, lambda past: Past(runs_apart=past.runs_apart))
        if state.version >= STEERING_SINCE:
            state.steering.revived_ms = now
        bind_revived(state, ids, parked)
        state.events.append(Freed(ids))
        put(spans, count, Outcome.SETTLED)

    for part, count, value in state.parts(command.ids):
        if value is None:
            for fresh, number, outcome in state.unknown(part):
                if outcome is Outcome.NEW and takes_forgotten:
                    revive_part(fresh, number, None)
                else:
                    put(spans, number, outcome)
        elif isinstance(value, MergedTask):
            put(spans, count, Outcome.MERGED)
        elif isinstance(value, Dead | Cancelled) and command.reopens and state.version >= STEERING_SINCE:
            # A workflow runs tasks as its *steps*, and itself closes the dead letter of a failed step. So the
            # workflow's retry (``reopens``) may undo a close, as nothing else may. ``Closed`` is a subclass of
            # ``Cancelled``. Here ``seen_index`` and ``seen_ms`` are the ``fence`` and ``at_ms`` that the task had
            # when the retry began, so that a late or repeated command does not undo a later end.
            if value.fence <= command.seen_index and value.at_ms <= command.seen_ms:
                revive_part(part, count, value)
            else:
                put(spans, count, Outcome.CANCELLED)
        elif isinstance(value, Closed) or _was_cancelled_later(state, command, value):
            put(spans, count, Outcome.CANCELLED)
        elif isinstance(value, Dead | Cancelled):
            # ``_was_cancelled_later`` compares times, but the ledger's clock advances in ticks. If another retry
            # has revived the task and it was cancelled again, all in the tick in which the proposer looked, that
            # cancel has exactly the time ``seen_ms``, and is missed. For such a cancel, ``steering.cancels`` has
            # the index of its Raft entry. So compare that with ``seen_index``, too.
            for some, number, index in cut(part, state.steering.cancels.spans(part)):
                if index is not None and 0 < command.seen_index < index:
                    put(spans, number, Outcome.CANCELLED)
                else:
                    revive_part(some, number, value)
        elif isinstance(value, OpenClaim | Suspect):
            put(spans, count, Outcome.BUSY)
        else:
            # A waiting task stays as it is. Answer SETTLED if this or another revive has made it wait.
            put(spans, count, Outcome.SETTLED if value.how == "revived" else Outcome.NEW)
    return Answered(tuple(spans))


def _was_cancelled_later(state: LedgerState, command: Revive, value: object) -> bool:
    """Whether the task was cancelled after the proposer had begun this retry. ``seen_index`` and ``seen_ms`` are
    the Raft index and the ledger's clock at that moment; ``seen_index`` 0 asks for no such check. Such a task must
    stay cancelled: another retry may have used up its parked message in between, so no node would ever read the
    task again."""
    if state.version < SEEN_ENDS_SINCE or not command.seen_index or not isinstance(value, Cancelled):
        return False
    return value.fence > command.seen_index or value.at_ms > command.seen_ms


def close(state: LedgerState, command: Close) -> Answered:
    """Closes the dead letters among ``ids``. With ``forgotten`` it also closes unknown ids, whose failure the
    proposer has found elsewhere. All other tasks stay as they are."""
    check_ids(state, "ids", command.ids)
    check_text("by", command.by)
    check_text("reason", command.reason)
    check_room(state, "ids", command.ids)
    spans: list[Span] = []

    def close_part(ids: Ids, count: int, dead: Dead | None) -> None:
        move(
            state,
            ids,
            count,
            dead,
            Closed(dead.fence if dead else 0, command.by, state.now_ms, command.reason),
        )
        state.events.append(LettersClosed(ids, command.by, command.reason))
        put(spans, count, Outcome.SETTLED)

    for part, count, value in state.parts(command.ids):
        if value is None:
            for fresh, number, outcome in state.unknown(part):
                if outcome is Outcome.NEW and command.forgotten:
                    close_part(fresh, number, None)
                else:
                    put(spans, number, outcome)
        elif isinstance(value, MergedTask):
            put(spans, count, Outcome.MERGED)
        elif isinstance(value, Dead):
            close_part(part, count, value)
        elif isinstance(value, Cancelled):
            put(spans, count, Outcome.SETTLED if isinstance(value, Closed) else Outcome.CANCELLED)
        else:
            put(spans, count, Outcome.NEW if isinstance(value, Waiting) else Outcome.BUSY)
    return Answered(tuple(spans))


def hold(state: LedgerState, command: Hold) -> Answered:
    """Delays the tasks among ``ids`` that have not started or wait for a retry. ``hold_ms=0`` ends the hold, and
    also the delay before a retry.

    A reschedule holds a task, writes its new time to the task log, and ends the hold. ``command.due_ms`` is that
    time (wall clock); with 0, the time of an earlier reschedule stays in force. The hold itself moves the waiting
    task's ``value.due_ms``, which is by the ledger's own clock.

    Only one reschedule at a time may work on a task. That right is its *turn*. ``command.turn`` 0 asks for the
    turn: the answer has the turn's number in place of a fence, or is HELD while another reschedule has the turn.
    Later commands name that number. They get STALE if the turn is lost: another reschedule has taken it, or the
    task was claimed or cancelled in between and waits again. A recovery from a backup sends None, which needs no
    turn. If the task then runs or is in doubt, the answer is BUSY, but ``due_ms`` is noted all the same, in case
    the task waits again."""
    check_ids(state, "ids", command.ids)
    check_number("hold_ms", command.hold_ms, 0, HOLD_MS_MAX)
    new_ms = command.due_ms if state.version >= STEERING_SINCE else 0
    check_number("due_ms", new_ms, 0, TIME_MS_MAX)
    turn = command.turn if state.version >= STEERING_SINCE else None
    check_number("turn", turn or 0, 0, state.index)
    check_room(state, "ids", command.ids)
    until_ms = state.begin_wait(command.hold_ms)
    fence = 0 if turn is None else turn or state.index

    def note_turn(ids: Ids) -> None:
        # ``fence`` is the turn's number; 0: the command takes no turn. After two thirds of the hold, another
        # reschedule may take the turn. So if this one's node dies, a repeated request can take over while the hold
        # still keeps the task from starting.
        if fence:
            is_stored = bool(new_ms) and not command.hold_ms
            state.steering.turns.set(ids, Turn(fence, state.now_ms + command.hold_ms * 2 // 3, is_stored))
            if is_stored:
                # A task is cancelled if it waits for longer than its handler's ``expires`` after it is due. If the
                # new time is in the past, count from now, so that the task does not expire at once.
                state.steering.expires_from.set(ids, max(new_ms, state.wall_ms))

    spans: list[Span] = []
    for part, count, value in state.parts(command.ids):
        if value is None:
            for fresh, number, outcome in state.unknown(part):
                if outcome is not Outcome.NEW:
                    put(spans, number, outcome)
                    continue
                if command.hold_ms:
                    move(state, fresh, number, None, Waiting(0, 1, until_ms, "held", state.now_ms))
                    note_turn(fresh)
                put(spans, number, Outcome.SETTLED, fence)
        elif isinstance(value, OpenClaim | Suspect):
            if turn is None and new_ms:
                state.steering.reschedule(part, new_ms, is_stored=not command.hold_ms)
            put(spans, count, Outcome.BUSY)
        elif isinstance(value, MergedTask):
            put(spans, count, Outcome.MERGED)
        elif isinstance(value, Dead | Cancelled):
            put(spans, count, Outcome.DEAD if isinstance(value, Dead) else Outcome.CANCELLED)
        elif turn is not None and not state.steering.has_turn(part, turn, state.now_ms):
            # A reschedule that has lost its turn changes nothing here, although it may have written its time to the
            # task log. If another one has succeeded with a later time, claims are refused until then. If the task
            # has ``per``, the node that finds it due in the log also writes the ledger's time there again.
            put(spans, count, Outcome.STALE if turn else Outcome.HELD)
        else:
            due_ms = max(value.due_ms, until_ms) if command.hold_ms else min(value.due_ms, until_ms)
            if due_ms != value.due_ms:
                # The end of a hold also ends a retry's delay by the wall clock.
                due_wall_ms = value.due_wall_ms if command.hold_ms else 0
                moved = msgspec.structs.replace(value, due_ms=due_ms, due_wall_ms=due_wall_ms)
                move(state, part, count, value, moved)
                if not command.hold_ms:
                    state.events.append(Freed(part))
            if new_ms:
                # The task log may have several messages of this task, some with the old due time. So when the hold
                # ends (``is_stored``), the ledger records the new time, and lets none of them start before it.
                # While the hold lasts, the reschedule may still die, and either time may end up in the log. So
                # until then the new time only lowers one that the ledger already has. Whichever time wins, the
                # ledger then does not delay the task beyond it. That starts nothing early, because nodes still wait
                # for the time in the log.
                state.steering.reschedule(part, new_ms, is_stored=not command.hold_ms)
            note_turn(part)
            put(spans, count, Outcome.SETTLED, fence)
    return Answered(tuple(spans))


def put_queue(state: LedgerState, command: PutQueue) -> Done:
    """Pauses or resumes a queue."""
    check_name("queue", command.queue)
    check_text("by", command.by)
    known = state.queues.get(command.queue)
    if known is None and len(state.queues) >= state.settings.queues_max:
        reject(f"queue: {len(state.queues)} queues are known, as many as queues_max allows")
    if known is None or known.paused != command.paused:
        # If the ledger is in PostgreSQL, the command line can pause a queue while no node runs. Only nodes move the
        # ledger's clock (``state.now_ms``), so it is behind then. ``time_at`` adds the time that has passed by the
        # proposer's wall clock (``state.wall_ms``).
        since_ms = time_at(state, state.wall_ms)
        state.queues[command.queue] = QueueSetting(command.paused, command.by, since_ms)
        if command.paused or known is not None:
            state.events.append(QueueChanged(command.queue, command.paused))
    return Done()


def put_limit(state: LedgerState, command: PutLimit) -> Done:
    """Sets the limit of a queue or handler, or removes it if ``command.limit`` is None."""
    kind, _, name = command.scope.partition(":")
    if kind not in SCOPES:
        reject(f"scope must begin with one of {', '.join(SCOPES)}, and a colon")
    check_name(kind, name)
    limit = command.limit
    owner = command.owner if limit is None else limit.owner
    if owner not in OWNERS:
        reject(f"owner must be one of {', '.join(OWNERS)}")
    known = state.limits.by_scope.get(command.scope)
    if known is not None and known.owner == "hand" and owner == "code":
        return Done()  # what a person has set stays until a person changes it
    if limit is not None:
        _check_limit(limit)
        limit = msgspec.structs.replace(limit, since_ms=state.now_ms)
        if known is not None and msgspec.structs.replace(known, by=limit.by, since_ms=state.now_ms) == limit:
            # The limit is the same, except perhaps for ``by``, so nodes need no event. But note which application
            # has declared it last. Several may share a queue, and a node whose code declares no limit for the queue
            # asks to remove it only if ``by`` is its own application.
            if owner == "code":
                state.limits.by_scope[command.scope] = msgspec.structs.replace(known, by=limit.by)
            return Done()
        if known is None and len(state.limits.by_scope) >= state.settings.classes_max:
            reject(f"scope: {len(state.limits.by_scope)} limits are known, as many as classes_max allows")
    elif known is None:
        return Done()
    state.limits.put(state.index, command.scope, limit)
    state.events.append(LimitChanged(command.scope))
    return Done()


def _check_limit(limit: Limit) -> None:
    check_text("by", limit.by)
    check_number("starts", limit.starts, 0, LIMIT_MAX)
    check_number("window_ms", limit.window_ms, 1 if limit.starts else 0, WINDOW_MS_MAX)
    check_number("running", limit.running, 0, LIMIT_MAX)
    check_number("weight", limit.weight, 1, WEIGHT_MAX)
    check_number("reserved", limit.reserved, 0, LIMIT_MAX)


def put_class(state: LedgerState, command: PutClass) -> Done:
    check_name("handler", command.handler)
    if command.kind not in KINDS:
        reject(f"kind must be one of {', '.join(KINDS)}")
    if command.length not in LENGTHS:
        reject(f"length must be one of {', '.join(LENGTHS)}")
    if command.handler not in state.classes and len(state.classes) >= state.settings.classes_max:
        reject(f"handler: {len(state.classes)} classes are known, as many as classes_max allows")
    state.classes[command.handler] = HandlerClass(command.kind, command.length)
    return Done()
