"""Reads of the ledger, the replicated record of who may run which task, and how tasks have ended.

    claim        the right to run a task. Its *fence* is the index of the Raft entry that granted it
    holder       the registration of a node (*session*), or of a remote worker (*lease*), that has a claim
    incarnation  a number that grows each time that a node or remote worker registers anew
    suspect      a task that may or may not have taken effect. It is *held* if a person must decide
    ledger time  the ledger's own clock
    span         one answer for some neighbouring ids
    container    a node without a disk, whose ledger is in a database
    merged       with ``unique`` or ``debounce``: another task, the *lead*, runs in its place and *stands for* it
    code         one version of the application, with its list of handlers
    canonical    the order of ids on which all replicas agree: numbers ascending, then keys ascending

A *dead letter* is a task that has failed for good. A *reschedule* is a person's change of a waiting task's due
time. The *task log* stores the submitted tasks. "Version N" is that of the ledger's rules. A task's id is a number,
or a *key* of 16 bytes, such as the hash of an idempotency key.

A variable ``value`` is a task's state in the ledger. Only ``values`` is about the arguments that a handler's option
``per`` names, such as one customer. A task of such a handler needs a *permit*, its turn under that customer's
limits or order, before it can be claimed.

The reads about schedules are in raft/ledger/schedule_reads.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from types import MappingProxyType

from oncekeeper.dedup.claims import OpenClaim, Waiting, cut
from oncekeeper.dedup.first_submits import FirstSubmits
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.dedup.overruled import LateEffect
from oncekeeper.dedup.pasts import NO_PAST, Past
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.dedup.suspects import Suspect, SuspectRun, ordered, page
from oncekeeper.raft.ledger.answers import Outcome, Span, put
from oncekeeper.raft.ledger.commands import Heartbeat
from oncekeeper.raft.ledger.limits import LimitTable
from oncekeeper.raft.ledger.records import (
    Access,
    HandlerClass,
    KeyKeeping,
    QueueSetting,
    RunDoubt,
    Session,
    WorkerCode,
    WorkerLease,
)
from oncekeeper.raft.ledger.renewal import is_fading
from oncekeeper.raft.ledger.settings import LedgerSettings
from oncekeeper.raft.ledger.standstills import time_at
from oncekeeper.raft.ledger.state import Counts, LedgerState
from oncekeeper.raft.ledger.suspect_listing import SuspectListing, left_by
from oncekeeper.raft.ledger.suspects import open_claims, standing
from oncekeeper.raft.ledger.task_state import TaskState, state_of
from oncekeeper.raft.ledger.value_table import ValueTable

KEY_MEMORY_BYTES = 21
"""About how much memory the idempotency key of one executed task needs, with its share of the Bloom filter."""


class LedgerReads:
    """What a ledger answers about its state. None of this changes it. Only the subclass ``Ledger`` does: its
    ``apply`` applies a Raft entry, and its ``restore`` loads a snapshot."""

    _state: LedgerState
    _suspect_listing: SuspectListing

    # --- the ledger itself ----------------------------------------------------------------------------------

    @property
    def applied_index(self) -> int:
        return self._state.index

    @property
    def version(self) -> int:
        """The version of the rules that the ledger follows (raft/ledger/versions.py)."""
        return self._state.version

    @property
    def speaks(self) -> int:
        """The highest version that this replica's program knows, or the setting ``ledger_version_max`` if lower."""
        return self._state.speaks

    @property
    def now_ms(self) -> int:
        return self._state.now_ms

    def time_at(self, wall_ms: int) -> int:
        """Returns the present ledger time, for ages that people see. It is usually ``now_ms``. But ledger time
        stands still while no container runs or reaches the database, and catches up later. If it has stood for over
        five seconds at ``wall_ms`` (the wall clock now), this returns about what it will show after catching up.
        Like the catch-up, this adds at most a quarter of the time for which ended tasks are remembered."""
        return time_at(self._state, wall_ms)

    @property
    def database_ms(self) -> int:
        """The time (ms, by the containers' database) of the last row that the sender of the last ``Advance`` had
        read. ``Advance`` is the command that moves ledger time. The next one sees from this value how long ledger
        time has stood still (raft/ledger/standstills.py). An outdated ``Advance``, whose sender had not seen the
        present value, does not change it. 0 before the first ``Advance``, before version 8, and if the nodes have
        disks."""
        return self._state.database_ms

    @property
    def settings(self) -> LedgerSettings:
        return self._state.settings

    def highest_sequence(self, proposer: int) -> int:
        """Each sender of commands (*proposer*) has a random id, and numbers its batches of commands from 1. Returns
        the highest such number that the ledger has applied; 0 if there is none, or the ledger has forgotten the
        proposer (raft/ledger/tokens.py)."""
        return self._state.tokens.highest(proposer)

    @property
    def access(self) -> Mapping[str, Access]:
        """The people and programs that have an access key of their own, by name. It may have expired."""
        return MappingProxyType(self._state.access)

    # --- nodes and remote workers ---------------------------------------------------------------------------

    @property
    def heard(self) -> Mapping[int, Heartbeat]:
        """The last heartbeat of each live session, by its number. The command that opened the session counts as
        one. Snapshots lack the heartbeats, so after a snapshot was loaded, a session is missing until its next
        heartbeat."""
        return MappingProxyType(self._state.heard)

    @property
    def sessions(self) -> Mapping[int, Session]:
        """The live sessions, by number. ``apply`` changes this mapping; ``restore`` makes a new one."""
        return MappingProxyType(self._state.sessions)

    @property
    def leases(self) -> Mapping[int, WorkerLease]:
        """The live leases of remote workers, by number."""
        return MappingProxyType(self._state.leases)

    @property
    def absent(self) -> Mapping[int, Session | WorkerLease]:
        """The sessions and leases that have timed out, but whose tasks may still run, by number."""
        return MappingProxyType(self._state.absent)

    def all_leases(self) -> list[WorkerLease]:
        """Returns the live leases, and the absent ones."""
        return self._state.all_leases()

    @property
    def codes(self) -> Mapping[bytes, WorkerCode]:
        """The codes that remote workers have declared, by digest. At least one stays when all workers have gone, so
        it is empty only if there has never been a remote worker."""
        return MappingProxyType(self._state.codes)

    def queues_of(self, handler: str) -> tuple[str, ...]:
        """Returns the last eight queues that present and former codes have declared for the handler, the latest
        last. The id of a task with an idempotency key depends on its queue, so nodes need these to recognise a key
        after the handler has moved. Empty before version 8."""
        return self._state.handler_queues.get(handler, ())

    def declared_by(self, node: str) -> tuple[tuple[str, str], ...]:
        """Returns each handler of the code that this node has declared last, with its queue."""
        code = self._state.code_of.get(node)
        return () if code is None else self._state.node_codes[code].handler_queues

    def served_queues(self) -> dict[str, frozenset[str]]:
        """Returns the queues whose tasks each live node takes; an empty set: those of all queues.

        Nodes that take no tasks are left out. Only a node's registration and heartbeats name its queues, and no
        snapshot has them. So after a snapshot was loaded, a node counts as one that serves all queues until one of
        its heartbeats is applied."""
        heard = self._state.heard
        return {
            session.node: frozenset(heard[number].queues if number in heard else ())
            for number, session in self._state.sessions.items()
            if session.consumes
        }

    def session_of(self, node: str) -> Session | None:
        """Returns the live session of a node, or None."""
        number = self._state.session_of.get(node)
        return None if number is None else self._state.sessions[number]

    def last_incarnation(self, node: str) -> int:
        """Returns the highest incarnation of this node that has joined, or 0 if none is remembered."""
        seen = self._state.nodes.get(node)
        return 0 if seen is None else seen.incarnation

    @property
    def last_session(self) -> int:
        """The number of the session that was opened last; 0 if there was none."""
        return self._state.last_session

    @property
    def was_ever_joined(self) -> bool:
        """Whether any node has ever joined this ledger."""
        return bool(self._state.nodes)

    # --- the states of tasks --------------------------------------------------------------------------------

    def classify(self, ids: Ids) -> tuple[Span, ...]:
        """Returns for each id what would keep a new session from claiming it, such as EXECUTED, HELD (it is
        claimed) or EARLY (it is not due). Changes nothing.

        The outcome is NEW for ids that are new, or waiting and due. A real claim of these may still be refused, as
        by a limit, for lack of a permit, because another submit of the id came first (``firsts``), or because
        ``rescheduled_to_ms`` has not come yet."""
        spans: list[Span] = []
        for part, count, value in cut(ids, self._state.states.spans(ids)):
            if value is None:
                for _, number, outcome in self._state.unknown(part):
                    put(spans, number, outcome)
            elif isinstance(value, Waiting) and value.due_ms > self._state.now_ms:
                put(spans, count, Outcome.EARLY, 0, value.due_ms - self._state.now_ms)
            else:
                put(spans, count, *standing(value))
        return tuple(spans)

    def describe(self, task_id: TaskId) -> TaskState:
        """Returns the state of one id."""
        return state_of(self._state, task_id)

    def counts(self) -> Counts:
        return self._state.counts()

    def dead_letters(
        self, after: TaskId | None, limit: int, entries_max: int
    ) -> tuple[list[TaskId], TaskId | None]:
        """Returns up to ``limit`` dead letters after the id ``after`` (None: from the first) in canonical order,
        and the ``after`` for the next page (None: there is none). Dead letters share a table with cancelled tasks,
        and one call looks at no more than ``entries_max`` of its rows. So a page may be short or empty although
        more follow."""
        return self._state.states.failed.dead_after(after, limit, entries_max)

    def unclaimed(self, until_ms: int) -> Iterator[Ids]:
        """Yields all suspects, and then the tasks whose next attempt was due by this ledger time, the oldest first.

        It may also yield tasks that are due up to a minute later, or are no longer suspects or waiting. So check
        each with ``describe``. The ledger may change while the caller iterates."""
        state = self._state
        for index in list(state.suspects.values()):
            for fence in index.numbers():
                yield from index.parts(fence)
        # No index lists waiting tasks by due time, but ``retiring`` can serve: it lists each under the minute in
        # which the ledger may forget it, which is a fixed time (``closed_retention_ms``) after it is due.
        last_step = (until_ms + state.settings.closed_retention_ms) // state.FORGET_STEP_MS
        for step in state.retiring.numbers():
            if step <= last_step:
                yield from state.retiring.parts(step)

    @property
    def firsts(self) -> FirstSubmits:
        """The task log may have several submits of one id, with different arguments or options. For such ids, this
        has a checksum of the submit that first asked to run; one with another checksum may not run. The caller must
        not change it: only ``apply`` may."""
        return self._state.firsts

    # --- claims and earlier attempts ------------------------------------------------------------------------

    def holds(self, ids: Ids, fence: int) -> bool:
        """Whether some of these ids are still claimed under this fence."""
        return any(claim is not None and claim.fence == fence for _, claim in self.claims(ids))

    def claimed_by(self, holder: int) -> int:
        """Returns how many tasks a session or lease has claimed now; 0 for an unknown one."""
        held = self._state.open.get(holder)
        return 0 if held is None else held.count

    def open_claims(self, session: int) -> Iterator[tuple[Ids, int, int]]:
        """Yields (ids, fence, attempt) of the claims of a session or lease, ordered by fence."""
        for ids, claim in open_claims(self._state, session):
            yield ids, claim.fence, claim.attempt

    def claims(self, ids: Ids) -> list[tuple[int, OpenClaim | None]]:
        """Returns (count, open claim or None) for the ids in their order."""
        spans = self._state.states.unended.spans(ids)
        return [(count, value if isinstance(value, OpenClaim) else None) for count, value in spans]

    def pasts(self, ids: Ids) -> list[tuple[int, Past]]:
        """Returns (count, what is known of their earlier attempts) for the ids in their order."""
        return [(count, past or NO_PAST) for count, past in self._state.pasts.spans(ids)]

    @property
    def has_pasts(self) -> bool:
        return bool(self._state.pasts)

    def lost_fence(self, task_id: TaskId) -> int | None:
        """Returns the fence of the task's first claim that was put in doubt or given back. None if there was none,
        or if the task was since executed, forgotten, or revived after its end.

        A node tells the application of a dead letter by a task, a *notice*, before it tells the ledger. If it dies
        in between, the task may fail again under a new fence, which makes a second notice. Both have this fence in
        their idempotency key, so only one runs (raft/ledger/lost_fences.py)."""
        return self._state.lost_fences.get(task_id)

    def retries(self, ids: Ids) -> list[tuple[int, bool]]:
        """Returns (count, whether they wait for an ordinary retry) for the ids in their order: their last attempt
        has failed, and was never in doubt. ``retried`` also finds those that wait again for other reasons."""
        if not self._state.count_by_state[Waiting]:
            return [(len(ids), False)]
        spans = self._state.states.spans(ids)
        return [(count, isinstance(value, Waiting) and value.how == "retry") for count, value in spans]

    def retried(self, ids: Ids) -> list[TaskId]:
        """Returns those of the ids that were claimed before, and wait for another attempt."""
        parts = cut(ids, self._state.states.unended.spans(ids))
        return [
            each for part, _, value in parts if isinstance(value, Waiting) and value.fence for each in part
        ]

    def claimed_not_before_ms(self, fence: int) -> int:
        """Returns a time (wall clock) before which no task has started under this fence; 0 if this replica does
        not know one."""
        return self._state.claim_times.not_before_ms(fence)

    def retry_waits(self, ids: Ids, after_index: int) -> list[tuple[int, int]]:
        """A node may lend tasks to another node, which runs them. When it takes them back, it must know which have
        failed there, and how long their retry must wait. ``after_index``: the last applied entry at the time of the
        loan. Returns (count, the most real milliseconds that the delay may still last) for the ids in their order.
        That is 0 unless the task waits for an ordinary retry (``retries``), and its fence is above ``after_index``.

        The ledger's clock moves in steps, and the first step after a failure includes time from before it. So by
        that clock alone the retry could start early, and the result has up to one step added."""
        state = self._state

        def wait_ms(value: object) -> int:
            if not isinstance(value, Waiting) or value.how != "retry" or value.fence <= after_index:
                return 0
            return max(0, value.due_ms - max(value.at_ms, state.now_ms - state.settings.advance_ms_max))

        return [(count, wait_ms(value)) for count, value in state.states.spans(ids)]

    # --- cancels and reschedules ----------------------------------------------------------------------------

    def stops(self, ids: Ids) -> list[tuple[int, str | None]]:
        """Returns (count, who has cancelled them while they ran, or None) for the ids in their order. The ledger
        knows that only while they are claimed, or are suspects that are not held."""
        return self._state.stopped.spans(ids)

    def stopped_of(self, holder: int) -> tuple[TaskId, ...]:
        """Returns the tasks of a session or lease that somebody has cancelled while they ran."""
        return self._claimed_in(self._state.stopped, holder)

    def last_attempts_of(self, holder: int) -> tuple[TaskId, ...]:
        """Returns the tasks of a session or lease whose further attempts were cancelled. Those that run may finish,
        but the holder must not start the others."""
        return self._claimed_in(self._state.steering.last_attempts, holder)

    def has_reschedules(self, ids: Ids) -> bool:
        """Whether one of these waiting tasks is being rescheduled, or was rescheduled since it began to wait, with
        or without success. The ledger forgets that when the task ends or is claimed, except for a successful
        reschedule whose time is still ahead at the claim."""
        turns = self._state.steering.turns
        return bool(turns) and any(turn for _, turn in turns.spans(ids))

    def was_moved(self, task_id: TaskId) -> bool:
        """Whether the last reschedule of the task has succeeded. If not, the task log may never have got
        ``rescheduled_to_ms``. The ledger forgets both when the task is claimed after that time, or ends."""
        turn = self._state.steering.turns.get(task_id)
        return turn is not None and turn.is_stored

    def rescheduled(self) -> list[tuple[TaskId, int]]:
        """Returns each task that has a ``rescheduled_to_ms``, with that time."""
        return [(task, due_ms) for ids, due_ms in self._state.steering.due_times.items() for task in ids]

    def has_due_times(self, ids: Ids) -> bool:
        """Whether one of these tasks has a ``rescheduled_to_ms``."""
        due_times = self._state.steering.due_times
        return bool(due_times) and any(due_ms for _, due_ms in due_times.spans(ids))

    def rescheduled_to_ms(self, task_id: TaskId) -> int:
        """Returns the time (wall clock) before which no copy of the waiting task may start; 0: none. A reschedule
        sets it. If the task log stores every submit of an id, as Kafka does, so does a person's retry of a task
        whose due time is still ahead."""
        return self._state.steering.due_times.get(task_id) or 0

    def expires_from(self, ids: Ids) -> Iterator[tuple[Ids, int]]:
        """A task is cancelled if it waits for longer than its handler's ``expires`` after it was due. For a
        postponed task, the ledger keeps when that was. Yields groups of the ids, each with that time (wall
        clock); 0: it has none. Unlike ``rescheduled_to_ms``, the time stays after a claim, because retries
        expire, too."""
        for part, _, from_ms in cut(ids, self._state.steering.expires_from.spans(ids)):
            yield part, from_ms or 0

    def expires_from_ms(self, task_id: TaskId) -> int:
        """Like ``expires_from``, for one task."""
        return self._state.steering.expires_from.get(task_id) or 0

    def _claimed_in(self, cancels: RunMap[str], holder: int) -> tuple[TaskId, ...]:
        claimed = (ids for ids, _, _ in self.open_claims(holder)) if cancels else ()
        return tuple(
            each
            for ids in claimed
            for part, _, by in cut(ids, cancels.spans(ids))
            if by is not None
            for each in part
        )

    # --- tasks in doubt -------------------------------------------------------------------------------------

    def suspects(self, after: TaskId | None, limit: int) -> tuple[SuspectRun, ...]:
        """Returns up to ``limit`` suspects after the id ``after`` in canonical order. None: from the first one on.

        ``limit`` counts ids. Each ``SuspectRun`` is one key, or consecutive numbers that are in the same doubt.
        The first call after a change of any suspect sorts all of them; further calls are fast.
        """
        return page(self._suspect_listing.of(self._state), after, limit)

    def suspicions(self, ids: Ids) -> list[tuple[int, Suspect | None]]:
        """Returns (count, suspect or None) for the ids in their order; ``count`` neighbours share one answer."""
        found: list[tuple[int, Suspect | None]] = []
        for count, value in self._state.states.unended.spans(ids):
            found.append((count, value if isinstance(value, Suspect) else None))
        return found

    def suspects_of(self, node: str) -> tuple[SuspectRun, ...]:
        """Returns the suspects whose claim this node had, in canonical order.

        Takes time for these suspects only."""
        return tuple(ordered(iter(left_by(self._state, node))))

    def held_suspects(self) -> list[tuple[Ids, Suspect]]:
        """Returns the suspects that wait for a person, in no special order."""
        return [
            each for node in self._state.suspects for each in left_by(self._state, node) if each[1].held_by
        ]

    def suspect_fences(self) -> set[int]:
        """Returns the fences of the claims that have become the present suspects."""
        return {fence for held in self._state.suspects.values() for fence in held.numbers()}

    def overruled_of(self, node: str) -> tuple[SuspectRun, ...]:
        """Returns the claims of this node that were resolved as "not executed" after it went silent or registered
        anew. Its report about them would still count (dedup/overruled.py)."""
        holders = self._state.overruled.holders_named(node)
        return tuple(run for holder in holders for run in self.overruled_under(holder))

    def overruled_under(self, holder: int) -> tuple[SuspectRun, ...]:
        """Like ``overruled_of``, for one session or lease."""
        claims = self._state.overruled.by_holder.get(holder)
        return tuple(SuspectRun(ids, claim.suspect) for ids, claim in claims.items()) if claims else ()

    def late_effect(self, task_id: TaskId) -> LateEffect | None:
        """Like ``late_effects``, for one task, but also if a person has dismissed it."""
        return self._state.late_effects.get(task_id)

    def late_effects(self) -> list[tuple[Ids, LateEffect]]:
        """Returns the tasks that may have taken effect twice, because an attempt went on after it was resolved as
        "not executed". Those that a person has dealt with (*dismissed*) are left out. The order is that of the
        ids."""
        return [each for each in self._state.late_effects.items() if not each[1].dismissed_by]

    @property
    def run_doubt(self) -> RunDoubt:
        """Which runs of workflows might start a step twice, because the task log may have lost the end of their
        histories."""
        return self._state.run_doubt

    # --- for how long ended tasks are remembered ------------------------------------------------------------

    @property
    def keys_kept_ms(self) -> int:
        """A duration: the ledger still knows each task with an idempotency key that was executed within this time
        before now. 0 means no bound: the ledger is too young to have forgotten any."""
        state = self._state
        kept_ms = min(state.settings.keyed_retention_ms, state.now_ms - state.key_keeping.known_from_ms)
        return kept_ms if state.now_ms > kept_ms else 0

    @property
    def key_keeping(self) -> KeyKeeping:
        """For how long the nodes want the idempotency keys of executed tasks to be remembered."""
        return self._state.key_keeping

    @property
    def executed_keys(self) -> int:
        return self._state.executed.keyed_count

    @property
    def ended_bytes(self) -> int:
        """About how much memory the executed keys and the dead and cancelled tasks need."""
        return KEY_MEMORY_BYTES * self.executed_keys + self._state.states.failed.size

    def is_fading(self, ids: Ids) -> bool:
        """Whether some of these ids have ended, and half of the time for which the ledger remembers that is over.
        The command ``Renew`` would then keep them for longer."""
        return is_fading(self._state, ids)

    # --- queues, handlers and values ------------------------------------------------------------------------

    @property
    def queues(self) -> Mapping[str, QueueSetting]:
        """The queues that were ever paused or resumed, by name. All other queues run."""
        return MappingProxyType(self._state.queues)

    def paused(self, queue: str) -> bool:
        setting = self._state.queues.get(queue)
        return setting is not None and setting.paused

    def paused_queues(self) -> frozenset[str]:
        queues = self._state.queues  # a node asks this at each event, and most clusters have none
        return frozenset([name for name, setting in queues.items() if setting.paused] if queues else ())

    @property
    def classes(self) -> Mapping[str, HandlerClass]:
        """What the nodes have measured of each handler, or its code declares, by its name: whether its tasks
        compute or wait, and are short or long."""
        return MappingProxyType(self._state.classes)

    @property
    def limits(self) -> LimitTable:
        """The limits of queues and handlers, and what is used of them. Only ``apply`` may change them."""
        return self._state.limits

    @property
    def values(self) -> ValueTable:
        """The permits that tasks hold for their values. Only ``apply`` may change them."""
        return self._state.values

    def merged_into(self, lead: TaskId) -> list[TaskId]:
        """Returns the tasks for which this one stands now."""
        permit = self._state.values.permits.get(lead)
        parts = self._state.under(self._state.merged, permit.merge) if permit and permit.merge else ()
        return [task_id for ids, _, _ in parts for task_id in ids]

    def leads_of(self, ids: Ids) -> list[TaskId]:
        """For those of the ids that were merged and have ended: returns their leads, each once. A task may wait for
        a task T and for all that T submits. If T was merged, the waiting task must look at what T's lead has
        submitted. The ledger keeps the link to the lead only until the Raft leader has copied it to the task log,
        so the caller must look there, too. If the lead has submitted no tasks, the link may be dropped without a
        copy."""
        ended = self._state.values.ended
        return list(dict.fromkeys(lead for _, lead in ended.spans(ids) if lead is not None)) if ended else []
