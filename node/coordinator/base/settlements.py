"""Turns what a worker reported of a claimed task into the settlement that the ledger gets (no I/O).

A *claim* is the grant of the *ledger* (the cluster's replicated record of tasks) to run a task, and its *fence* is
the claim's number. A *settlement* closes it, with the result of the attempt: DONE, RETRY, DEAD (failed for good),
DOUBT (it may or may not have taken effect) or RELEASED (it never started). A *piece* is some tasks of one queue and
handler, from one batch or joined by the node, and a *Work* the tasks that a worker gets in one message. To *park* a
task is to store its message for a person. The *history* records each attempt for people, and has the results that
clients ask for."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass, replace

import msgspec

from oncekeeper.dedup.ids import Ids, ids_of, key_places
from oncekeeper.dedup.pasts import Past
from oncekeeper.message.firings import scheduled_ms
from oncekeeper.message.flows import order_of
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.old_workers import has_old_worker
from oncekeeper.node.coordinator.base.slices import GUEST, SliceState, TaskSlice, gather_ids, is_keyed
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.raft.ledger.commands import Lost, Result, Settlement
from oncekeeper.worker.causes import Cause, cause_of_text
from oncekeeper.worker.messages import (
    STEP_REPORTS_SINCE,
    Culprit,
    Ended,
    HandlerInfo,
    Mode,
    Work,
    run_keys_of,
)


@dataclass(slots=True)
class Closing:
    """A claim that is being settled, or that is about to go to a worker: its tasks, how they ended, and what goes
    to the history."""

    piece: TaskSlice
    fence: int
    session: int
    """The holder of the claim: the number under which this node (*session*) or a remote worker (*lease*) is
    registered in the ledger."""
    attempt: int  # the number of the attempt, from 1
    claimed_ms: int
    """With ``started_ms`` and ``ended_ms``: the times for the history (wall clock). This one is when the tasks went
    to the worker, or else when the node got the claim. The other two are the first start and the last end in the
    worker's whole report, which may cover other tasks, too. They are 0 if no worker has reported them."""
    started_ms: int = 0
    ended_ms: int = 0
    run_us: float = 0  # how long each task ran: the mean of the worker's report; 0: unknown
    results: tuple[bytes, ...] | None = None
    """What each task has returned, as JSON. None: all returned null, or the report has no results."""
    error: str = ""
    """What went wrong, or with DONE a note, such as why there is no result. "": none. It goes to the history, and
    with DEAD to the parked task. For tasks that a worker gave back unstarted, it says why: if they waited behind
    slow ones (BEHIND_SLOW in worker/held_up.py), their claim is released, and those workers get no more tasks for a
    while."""
    trace: str = ""  # the traceback, if the handler has raised
    cause: Cause | None = None  # to group failures: the error's text without details, and where it arose
    number: int = 0
    """The number of the Work that had the tasks. The worker's journal, which records starts and ends, keeps that
    Work until the ledger has the settlement. 0: there was no Work, or the journal was told to forget it already.

    The number also tells when the node stops counting the tasks against the room of their pool of workers. With 0
    no worker has started the tasks under this claim, and they count until the ledger answers the settlement.
    Otherwise they have counted until the worker's report."""
    number_at: int = 0
    """The index of the first of these tasks in that Work."""
    start_by_ms: int = 0
    """Under a limit of rate: until when the tasks must have started (monotonic clock); 0: at any time. Late
    starts could bunch up, and exceed the rate."""
    grace_ms: int = 0
    """How long the tasks may run on after their holder has ceased to be sure that it is still registered, so that
    they can finish during a network outage or an election; 0: not at all. Then they are killed, and are in
    doubt."""
    result: Result = Result.DONE
    """What the ledger is told."""
    delay_ms: int = 0
    """With RETRY: how long the tasks wait for their next attempt. With DOUBT: how long an outside program may still
    run them. Before the call of ``ended``, the field has what the worker has reported: the delay that the handler
    has asked for, or the outside program's remaining time. If the handler has asked for none, a retry gets the
    usual backoff (``retry_delay_ms``)."""
    culprit: Culprit = Culprit.ITSELF
    """If the worker was lost or a time limit was hit: what may be to blame. ITSELF: these tasks. ANY_TASK: any task
    in their process. NODE: the node. LATER_TASK: one that began after these had returned, and before their outcome
    was reported."""
    ran_on: bool = False
    """Whether the tasks still ran a second or more after the end of ``grace_ms``, as on a frozen machine. With
    DOUBT the ledger is told, so that people can be warned: the doubt may have been resolved as "not executed"
    meanwhile, and the tasks have run a second time."""
    doubt: Lost = Lost.STARTED
    """Why the tasks are in doubt, if ``result`` is DOUBT. STARTED: their end is unknown. SHARED: any task in their
    process may be to blame, so from now on each gets its own process. RAN_ON: they ran beyond ``grace_ms``
    (``ran_on``). UNKNOWN: this node has not started them, but they may have run before without the ledger knowing,
    for example so long ago that it has forgotten."""

    def ended(self, result: Result, delay_ms: int = 0) -> Closing:
        self.result = result
        self.delay_ms = delay_ms
        return self

    def doubted(self, doubt: Lost, away_ms: int = 0) -> Closing:
        """Closes the claim as DOUBT. ``away_ms``: how long a program outside of the cluster, which has fetched the
        tasks, may still run them."""
        self.doubt = doubt
        return self.ended(Result.DOUBT, away_ms)

    def part(self, at: int, count: int) -> Closing:
        if count == self.piece.count:
            return self
        results = self.results[at : at + count] if self.results is not None else None
        return replace(self, piece=self.piece.part(at, count), results=results, number_at=self.number_at + at)

    def for_history(self, node: str, late: bool) -> list[Attempt]:
        """Returns the rows for the history. ``node``: the name of the node or remote worker that held the claim.
        ``late``: the ledger's answer was not SETTLED, as when the holder's session had ended by then. The ledger
        may still have used the report to decide whether the tasks took effect."""
        batch = self.piece.batch
        ending = Ending.LAPSED if late else _ENDINGS[self.result]
        cause = None
        if self.error and ending in (Ending.RETRY, Ending.DEAD, Ending.DOUBT):
            cause = self.cause or cause_of_text(self.error)
        whole = Attempt(
            ids=self.piece.ids,
            queue=batch.queue,
            handler=batch.handler,
            node=node,
            fence=self.fence,
            attempt=self.attempt,
            claimed_ms=self.claimed_ms,
            started_ms=self.started_ms,
            ended_ms=self.ended_ms or self.claimed_ms,  # without a worker, it ended when it was claimed
            ending=ending,
            results=self.results,
            error=self.error,
            trace=self.trace,
            traceparent=batch.traceparent,
            cause=cause,
            ready_ms=self.piece.ready_ms if self.attempt == 1 else 0,
            run_us=self.run_us,
        )
        if not (traceparents := self.piece.traceparents):
            return [whole]
        # The tasks have different traces (``traceparent``), and a row of the history has room for one. So each task
        # gets a row.
        return [
            msgspec.structs.replace(
                whole,
                ids=ids_of((task_id,)),
                results=self.results and self.results[at : at + 1],
                traceparent=parent,
            )
            for at, (task_id, parent) in enumerate(zip(whole.ids, traceparents, strict=True))
        ]


_ENDINGS = {
    Result.DONE: Ending.DONE,
    Result.RETRY: Ending.RETRY,
    Result.DEAD: Ending.DEAD,
    Result.DOUBT: Ending.DOUBT,
    Result.RELEASED: Ending.RELEASED,
}


class Closings:
    """Closings that wait for the next *proposal*: the commands that the node sends to the ledger together."""

    def __init__(self) -> None:
        self._waiting: list[Closing] = []

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def __iter__(self) -> Iterator[Closing]:
        return iter(self._waiting)

    def append(self, closing: Closing) -> None:
        closing.piece.enter(SliceState.SETTLING)
        self._waiting.append(closing)

    @property
    def are_done(self) -> bool:
        return all(closing.result is Result.DONE for closing in self._waiting)

    def pieces(self) -> list[TaskSlice]:
        return [closing.piece for closing in self._waiting]

    def gather(self) -> Iterator[tuple[int, tuple[Settlement, ...], list[Closing]]]:
        """Takes out all closings, and yields what goes into one command for each holder: (its session or lease, the
        settlements, the closings in the order of the settlements)."""
        waiting = self._waiting
        self._waiting = []
        # Closings with the same fence, result, delay and doubt share a settlement. But tasks whose ids are numbers
        # share none with tasks whose ids are hashed keys: ``Ids`` puts numbers first, so the answers would not be
        # in the order of the closings.
        groups: dict[int, dict[tuple[int, Result, int, Lost, bool], list[Closing]]] = {}
        for closing in waiting:
            alike = (closing.fence, closing.result, closing.delay_ms, closing.doubt, is_keyed(closing.piece))
            groups.setdefault(closing.session, {}).setdefault(alike, []).append(closing)
        for session, by_kind in groups.items():
            settlements = tuple(
                Settlement(fence, gather_ids(closing.piece for closing in closings), result, delay_ms, doubt)
                for (fence, result, delay_ms, doubt, _), closings in by_kind.items()
            )
            yield session, settlements, [closing for closings in by_kind.values() for closing in closings]


def closings_of(closing: Closing, ended: Ended, info: HandlerInfo, past: Past | None) -> Iterator[Closing]:
    """Yields how to settle a claim whose tasks started and ended like this. DEAD tasks must be parked first.
    INVALID means that another attempt would not help, as when the arguments do not fit the handler.

    ``past``: what the ledger remembers of the tasks' earlier attempts, such as how many were *lost*: in doubt, and
    then resolved as "not executed" without a failure of the handler. Only failures count against ``info.retries``,
    so lost attempts are subtracted from the attempt's number. ``past`` is None if the ledger's version is too old
    to count them. Then lost attempts count as failures, so each uses up one of the retries."""
    match ended:
        case Ended.DONE:
            yield closing.ended(Result.DONE)
        case Ended.INVALID:
            yield closing.ended(Result.DEAD)
        case Ended.RAISED:
            yield from _failed(closing, info, past)
        case _ if info.on_doubt == "rerun" and (closing.culprit is Culprit.ITSELF or past is None):
            yield from _failed(closing, info, past)
        case _:
            # The worker was lost or the time limit was hit, so the tasks are in doubt. With a handler that may
            # safely run twice (``on_doubt="rerun"``), they get here only if something else may be to blame and
            # ``past`` is not None. Their doubt is then resolved as "not executed", which uses up no retry.
            doubt = Lost.SHARED if closing.culprit is Culprit.ANY_TASK else Lost.STARTED
            if closing.ran_on:
                doubt = Lost.RAN_ON
            yield closing.doubted(doubt, closing.delay_ms if ended is Ended.TIMED_OUT else 0)


def _failed(closing: Closing, info: HandlerInfo, past: Past | None) -> Iterator[Closing]:
    failures = closing.attempt if past is None else past.failures(closing.attempt)
    if failures > info.retries:
        yield closing.ended(Result.DEAD)
        return
    for at in range(closing.piece.count):
        single = closing.part(at, 1)
        delay_ms = closing.delay_ms or retry_delay_ms(single.piece.ids, failures, info)
        yield single.ended(Result.RETRY, delay_ms)


def is_unfit(closing: Closing, ended: Ended, info: HandlerInfo) -> bool:
    """Whether the worker refused the tasks before it called their handler, as when their arguments do not fit its
    code. An error that a handler raises has a ``cause``, and a refusal has none. Programs in other languages report
    no causes at all, so for them this returns False. The handlers of such programs name no parameter types
    (``takes``), or fetch their tasks from outside of the cluster (kind "pulled")."""
    return ended is Ended.INVALID and closing.cause is None and bool(info.takes) and info.kind != "pulled"


def end_before_start(attempt: int, past: Past, info: HandlerInfo, lost_attempts_max: int) -> str:
    """Returns why a task that was granted this attempt is settled as DEAD instead; "" if it may run.

    An earlier attempt may have been in doubt until the ledger learned that its handler had failed, for example from
    the worker's journal after its node had restarted. The ledger does not know how many retries a handler allows,
    so it lets the task be claimed again. This node must end the task if that failure has left no retry, or the
    handler had said that a retry would not help (``gave_up``).

    Attempts that are lost without a failure use up no retry. ``lost_attempts_max`` is how many further attempts a
    task gets for these."""
    if past.is_given_up(info.retries):
        how = "its handler gave up" if past.gave_up else "it failed, and had no retry left"
        return f"{how}; the error was lost with the node"
    if attempt > info.retries + 1 + lost_attempts_max:
        return f"attempt {attempt}: its worker or node was lost too often"
    return ""


def retry_delay_ms(ids: Ids, attempt: int, info: HandlerInfo) -> int:
    """Returns an exponentially growing delay, of which the upper half is random (jitter).

    ``attempt`` is 1 for the shortest delay, and each higher number doubles the delay, up to the handler's maximum.
    It need not be the number of the task's attempt: for a retry, the caller passes how often the task has failed,
    and after a doubt, how often an attempt was lost. The random part is computed from ``attempt`` and ``ids``, so
    that a simulation can be repeated exactly.

    Source: Brooker, "Exponential Backoff And Jitter", AWS Architecture Blog, 2015.
    """
    longest = min(info.retry_delay_ms_max, info.retry_delay_ms << min(attempt - 1, 30))
    text = f"{ids.runs}{ids.keys}{attempt}".encode()
    draw = int.from_bytes(hashlib.blake2b(text, digest_size=4).digest(), "big") / 2**32
    return int(longest * (0.5 + draw / 2))


def make_work(
    number: int,
    mode: Mode,
    piece: TaskSlice,
    fence: int,
    attempt: int,
    info: HandlerInfo,
    ledger: LedgerReads | None = None,
) -> Work:
    """Returns the Work that a worker gets for a piece.

    A workflow's *steps* are the tasks that it starts. When a step has ended, usually another task gives its result
    to the workflow, and lets that go on. With ``may_report``, the step's worker may do so itself, which saves that
    task. Old releases cannot read what the worker then records. So ``may_report`` is True only if ``ledger`` is
    given, and shows that all nodes and the queue's workers are new enough. Tasks that start a workflow get the
    flag, too: it lets the workflow use the newer records from its beginning."""
    traceparents = piece.traceparents
    # ``run_keys``: the tasks' idempotency keys, if they are steps of a *run* (one call of a workflow) or start one
    # (``starts_runs``). The worker finds the run by them.
    # ``near``: a partition of this node. The log may put the workflow's next step there, so that the step comes to
    # this node, whose worker has the run in memory. ``piece.epoch`` usually numbers this node's ownership of the
    # partition. It is GUEST if another node owns the partition, and has only lent the tasks to this node to run.
    # Then ``near`` is None.
    run_keys = run_keys_of(piece.keys, info.starts_runs) if is_keyed(piece) else ()
    is_of_runs = bool(run_keys) or info.starts_runs
    return Work(
        number=number,
        mode=mode,
        handler=info.name,
        ids=piece.ids,
        fence=fence,
        attempt=attempt,
        ttr_ms=piece.batch.ttr_ms or info.ttr_ms,
        bodies=piece.bodies,
        traceparent="" if traceparents else piece.batch.traceparent,
        traceparents=traceparents,
        tracestate=piece.batch.tracestate,
        due_ms=piece.batch.due_ms,
        submitted_ms=piece.batch.submitted_ms,
        scheduled_ms=scheduled_ms(piece.batch),
        queue=piece.batch.queue,
        after=piece.batch.after,
        key_places=key_places(piece.batch.after),
        after_order=order_of(piece.batch.after),
        run_keys=run_keys,
        near=piece.partition if run_keys and piece.epoch != GUEST else None,
        may_report=is_of_runs and ledger is not None and _may_report(ledger, piece.batch.queue),
    )


def _may_report(ledger: LedgerReads, queue: str) -> bool:
    return ledger.version >= STEP_REPORTS_SINCE and not has_old_worker(ledger, queue)
