"""The commands Claim, Extend and Settle: a node asks for the right to run tasks, and reports how they ended.

    new, waiting  --Claim-->    claimed
    claimed       --DONE-->     executed
    claimed       --RETRY-->    waiting (next attempt, from now + delay)
    claimed       --RELEASED--> waiting (same attempt)
    claimed       --DEAD-->     dead
    claimed       --DOUBT-->    suspect

A *claim* is the right to run a task. A node asks for it in the name of its *session*, its registration in the
*ledger* (the replicated record of tasks), and *settles* it with the result of the attempt. A *suspect* is a task of
which nobody knows whether it took effect. Its handler's *check* (a function that looks for the effect), its policy
for doubts or a person may resolve that. If a task or its further attempts were cancelled during an attempt, each
arrow above that leads to "waiting" leads to "cancelled" instead.

A task's *past* is what the ledger remembers of its earlier attempts. A variable ``value`` is an id's state in the
ledger; None if the id is new, executed, or a number that was never given out (``state.unknown`` tells which).
``state.parts`` splits ids into *parts*: neighbours in the command that have the same state.

An answer is a list of *spans*, which ``put`` appends: (count of ids, outcome, fence, detail). The *detail* is the
task's attempt for GRANTED and STALE (the command names another attempt), the holder for HELD (already claimed), and
the milliseconds to wait for EARLY and LIMITED. It is 0 for a STALE that is about another submit of the id
(``_claim_parts``), and for a LIMITED whose end the ledger does not tell, as when running tasks are in the way.
LAPSED says that the session or lease has ended. A Claim gets it also if one of these is *absent*: silent, and not
in ``state.sessions`` or ``state.leases`` until it is heard again. SETTLED says that a Settle or Extend was
accepted, and FENCED that it does not fit the id's last claim.

A session may also claim ids for a remote worker. Then the worker's own registration, its *lease*, holds the claim,
and any node may settle it in the lease's name (raft/ledger/leases.py).

A claim may be granted only in part. The limit of a queue or handler (a *scope*) may allow no more
(raft/ledger/limits.py). Or the handler limits or orders the tasks of each customer or the like (its option
``per``), and a task lacks the *permit* for that. ``state.values`` has the permits, and not the ids' states
(raft/ledger/values.py).

The *fence* (fencing token) of a claim is the index of the ledger's entry that granted it. One entry never grants an
id twice: if it has granted and freed the id, the next claim gets EARLY. So the fences of an id strictly grow. A
settle closes only the claim whose fence and session it names. If that claim has become a suspect meanwhile, the
settle counts as *testimony*, its holder's report of what happened (raft/ledger/suspects.py).

A replica that applies old entries again must get the same results. So a rule that was added later holds only from a
certain ``state.version`` on: 2 for the limits, and a constant named ``..._SINCE`` for the others.
"""

from __future__ import annotations

from dataclasses import dataclass

from msgspec.structs import replace

from oncekeeper.dedup.claims import Dead, OpenClaim, Waiting, cut
from oncekeeper.dedup.first_submits import FIRSTS_SINCE
from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.pasts import PASTS_SINCE, Past
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.raft.ledger.absences import GRACES_SINCE
from oncekeeper.raft.ledger.answers import Answered, Outcome, Span, put
from oncekeeper.raft.ledger.commands import Claim, Extend, Fact, Lost, Result, Settle, Settlement
from oncekeeper.raft.ledger.events import Freed, Suspected, Testified
from oncekeeper.raft.ledger.fingerprints import bind, bind_all_new, check_fingerprints
from oncekeeper.raft.ledger.id_checks import check_ids, check_room
from oncekeeper.raft.ledger.input_checks import check_number, reject
from oncekeeper.raft.ledger.late_reports import hear_late
from oncekeeper.raft.ledger.leases import LEASES_SINCE
from oncekeeper.raft.ledger.limit_queue import TICKET_MS, LimitTicket, Waiter
from oncekeeper.raft.ledger.limits import ANY_REVISION, NO_LIMIT, START_WITHIN_MS_MAX
from oncekeeper.raft.ledger.retry_delays import delay_left_ms, waiting_after
from oncekeeper.raft.ledger.state import LedgerCorrupt, LedgerState, TaskValue
from oncekeeper.raft.ledger.suspects import HolderReport, standing, take_report
from oncekeeper.raft.ledger.transitions import execute, move, remember
from oncekeeper.raft.ledger.value_table import VALUES_SINCE

AFTER_SINCE = 7
"""From this version on, a claim can name other tasks (``Claim.after``), and is rejected unless all of them are
executed. So a node can safely put a task's settle, and the claim of a task that waits for it, into one entry,
before it knows that the settle is accepted."""
_REPORTS = {
    Result.DONE: HolderReport(Fact.FINISHED),
    Result.RELEASED: HolderReport(Fact.NEVER_STARTED),
    Result.DEAD: HolderReport(Fact.FAILED, dead=True),
}
"""For each result of a settlement: the testimony that it counts as if it comes after the claim has become a
suspect. ``dead``: the task must get no further attempt. ``_report_of`` handles DOUBT and RETRY, whose testimony
depends on further fields of the settlement."""


def claim(state: LedgerState, command: Claim) -> Answered:
    # A cluster may keep its ledger in PostgreSQL. Then the ledger's clock stops while no node can write there, and
    # jumps ahead at its next step to catch up. If this command came between the outage and that step, the jump
    # would cut short a rate's window or a retry's delay that the command begins. ``note_work`` limits the jump to
    # the time since this command.
    state.note_work()
    ids = command.ids
    total = check_ids(state, "ids", ids)
    check_number("attempt", command.attempt, 0, 2**31)
    check_fingerprints(state, command.fingerprints, total)
    if state.version >= GRACES_SINCE:
        # The grace is how long the tasks may run on after their holder has expired, before they are suspects.
        check_number("grace_ms", command.grace_ms, 0, state.settings.retry_delay_ms_max)
    if command.after is not None and state.version >= AFTER_SINCE:
        check_ids(state, "after", command.after)
        if not all(is_executed for _, is_executed in state.executed.spans(command.after)):
            reject("after: all of these tasks must be executed")
    spans: list[Span] = []
    holder = _holder(state, command)
    if command.session not in state.sessions or (holder != command.session and holder not in state.leases):
        if total:
            put(spans, total, Outcome.LAPSED)
        return Answered(tuple(spans))
    check_room(state, "ids", ids)
    held = state.open[holder]
    if held.count + total > state.settings.session_claims_max:
        reject(
            f"ids: session {holder} has {held.count} open claims; with {total} more it would pass "
            f"session_claims_max={state.settings.session_claims_max}: settle first"
        )
    if state.version >= 2:
        limits = state.limits
        if command.revision not in (limits.revision, ANY_REVISION):
            # ``revision`` is the index of the last entry that changed a limit. The node did not know the present
            # limits, so it may have named the wrong scopes. It may ask again in 1 ms.
            put(spans, total, Outcome.LIMITED, 0, 1)
            return Answered(tuple(spans))
        # The node may start the tasks this long after it has asked, so a rate counts them for that much longer.
        check_number("start_within_ms", command.start_within_ms, 0, START_WITHIN_MS_MAX)
    if command.revision == ANY_REVISION and state.version >= FIRSTS_SINCE:
        # A program that submits without Oncekeeper's client may choose a numeric id that is taken. Nodes always
        # claim such a program's tasks with a checksum (*fingerprint*, see ``_claim_parts``). So if the id of such a
        # task was claimed without one, a node concludes that another task had the id first, and does not run the
        # new one (node/coordinator/waiting/later_submits.py).
        #
        # That conclusion is wrong for the claims of a *recovery*, which rebuilds a lost ledger, and claims all
        # tasks without fingerprints. Only a recovery names ANY_REVISION. So note this claim's index and wall clock
        # time: nodes draw the conclusion only from later claims.
        state.firsts.note_unknown(state.index, state.wall_ms)
    # A check of a suspect may find no record of its effect. That proves something only if the records are complete
    # since the attempt, so note the claim's time. A recovery claims tasks whose attempts began earlier, so it notes
    # 0 (unknown). Nodes then use the time of the task's submit.
    state.claim_times.note(state.index, 0 if command.revision == ANY_REVISION else state.wall_ms)
    if command.scopes and state.version >= 2:
        _claim_limited(state, command, spans)
    else:
        _claim_parts(state, command, _Budget(NO_LIMIT, 0), spans)
    return Answered(tuple(spans))


def _claim_limited(state: LedgerState, command: Claim, spans: list[Span]) -> None:
    """Claims under limits. A ``Waiter`` is one pool of workers (``lane``) of a session. Refused waiters stand in
    one queue, the lowest ``sort_key`` first: ``since_ms`` combines their tasks' priority and age, and ``rank``
    breaks ties. A ``LimitTicket`` is a waiter's place in the queue. To keep that place, the session must claim
    again within ``budget.wait_ms`` plus TICKET_MS."""
    limits = state.limits
    if any(scope not in limits.by_scope for scope in command.scopes):
        reject("scopes must have a limit each")
    waiter = Waiter(command.session, command.lane, command.scopes)
    sort_key = (command.since_ms, command.rank)
    budget = _Budget(*limits.room(waiter, sort_key, state.now_ms, state.version))
    _claim_parts(state, command, budget, spans)
    if budget.refused:
        until_ms = state.now_ms + budget.wait_ms + TICKET_MS
        limits.refused(LimitTicket(waiter, sort_key, until_ms), budget.granted, state.version)
    else:
        limits.satisfied(waiter)


def _holder(state: LedgerState, command: Claim) -> int:
    return command.lease if command.lease and state.version >= LEASES_SINCE else command.session


@dataclass(slots=True)
class _Budget:
    """How many ids the limits allow to grant, and how many were granted and refused."""

    left: int
    """How many more ids the limits allow."""
    wait_ms: int
    """How long until the limits' rates (starts per time) allow a start. 0: no rate was used up before this
    claim."""
    granted: int = 0
    """How many ids were granted under limits; always 0 for a claim without scopes. It matters if others were
    refused: a session that got any ids has had its turn. It loses its place in the queue for the limits, and waits
    behind those of equal priority and age (before version 6: behind all)."""
    refused: int = 0
    """How many ids the limits have refused. Those that ``per`` holds back do not count."""


def _grant(
    state: LedgerState,
    command: Claim,
    budget: _Budget,
    part: tuple[Ids, int],
    old: Waiting | None,
    spans: list[Span],
) -> None:
    """Grants the ids as far as the limits allow. If they need permits, a task must have one, and the rate,
    concurrency and order under ``per`` must allow its start.

    ``part``: the ids and their number. ``old``: their state; None if they are new."""
    if not (command.needs_permit and state.version >= VALUES_SINCE):
        _grant_within(state, command, budget, part, old, spans)
        return
    for ids, count, may_start in cut(part[0], state.values.may_claim(part[0], state.version)):
        if may_start:
            _grant_within(state, command, budget, (ids, count), old, spans)
        else:
            put(spans, count, Outcome.LIMITED)


def _grant_within(
    state: LedgerState,
    command: Claim,
    budget: _Budget,
    part: tuple[Ids, int],
    old: Waiting | None,
    spans: list[Span],
) -> None:
    ids, count = part
    granted = min(count, budget.left)
    refused = count - granted
    if granted:
        ids = ids.part(0, granted)
        attempt = 1 if old is None else old.attempt
        grace_ms = command.grace_ms if state.version >= GRACES_SINCE else 0
        move(state, ids, granted, old, OpenClaim(state.index, _holder(state, command), attempt, grace_ms))
        put(spans, granted, Outcome.GRANTED, state.index, attempt)
        if command.needs_permit and state.version >= VALUES_SINCE:
            state.values.started(ids, state.index, command.start_within_ms)
        if command.scopes and state.version >= 2:
            state.limits.charge(
                ids, granted, command.scopes, state.index, command.start_within_ms, state.version
            )
            budget.left -= granted
            budget.granted += granted
    if refused:
        put(spans, refused, Outcome.LIMITED, 0, budget.wait_ms)
        budget.refused += refused


def _claim_parts(state: LedgerState, command: Claim, budget: _Budget, spans: list[Span]) -> None:
    """Answers for each id. Some ids may have several submits in the task log, as when Kafka stores an idempotency
    key twice, and only one of them may run. For those, a claim names a checksum (*fingerprint*) of each task. The
    first fingerprint *binds* the id, and a claim with another one is answered STALE. A claim may also name no
    fingerprints, in two ways. ``command.fingerprints`` is empty: the node has computed none, so each id that is
    bound gets STALE. It is None: nothing is compared."""
    # A short cut if all ids are new, have fingerprints, and are 16 bytes rather than numbers.
    if command.attempt <= 1 and bind_all_new(state, command.ids, command.fingerprints):
        _grant(state, command, budget, (command.ids, len(command.ids)), None, spans)
        return
    for ids, count, may_go_on in bind(state, command.ids, command.fingerprints):
        if may_go_on:
            _claim_ids(state, command, ids, budget, spans)
        else:
            put(spans, count, Outcome.STALE)


def _claim_ids(state: LedgerState, command: Claim, ids: Ids, budget: _Budget, spans: list[Span]) -> None:
    for part, count, value in state.parts(ids):
        if value is None:
            for fresh, number, outcome in state.unknown(part):
                if outcome is not Outcome.NEW:
                    put(spans, number, outcome)
                elif command.attempt > 1:
                    put(spans, number, Outcome.STALE, 0, 1)
                else:
                    _grant(state, command, budget, (fresh, number), None, spans)
            continue
        outcome, shown, detail = _claimable(state, command, value)
        if outcome is Outcome.GRANTED and isinstance(value, Waiting):
            # ``_claimable`` has checked ``due_ms``, which is by the ledger's own clock. By the wall clock, the
            # delay of a retry may last a little longer, and a person may have rescheduled the task. A recovery from
            # a backup (only that names ANY_REVISION) ignores both, because it claims tasks only to put them in
            # doubt or to end them. ``wall_ms`` 0 turns the tests off.
            wall_ms = 0 if command.revision == ANY_REVISION else state.wall_ms
            left_ms = delay_left_ms(state, value, wall_ms)
            for some, number, postponed_ms in state.steering.early(part, count, wall_ms):
                if early_ms := max(left_ms, postponed_ms):
                    put(spans, number, Outcome.EARLY, 0, early_ms)
                else:
                    _grant(state, command, budget, (some, number), value, spans)
            continue
        put(spans, count, outcome, shown, detail)


def _claimable(state: LedgerState, command: Claim, value: TaskValue) -> tuple[Outcome, int, int]:
    """Returns the answer (outcome, fence, detail) of a Claim to an id with this value. A ``command.attempt`` of 0
    fits any attempt. For a waiting id, GRANTED with fence 0 only means that the caller may try to grant it."""
    if isinstance(value, OpenClaim):
        # A session that asks again for its own claim gets the same fence, because that node knows whether it has
        # started the task. A claim for a lease is never granted twice, because two nodes would send the task to the
        # worker.
        if not value.session == command.session == _holder(state, command):
            return Outcome.HELD, 0, value.session
        if command.attempt not in (0, value.attempt):
            return Outcome.STALE, 0, value.attempt
        return Outcome.GRANTED, value.fence, value.attempt
    if isinstance(value, Waiting):
        if command.attempt not in (0, value.attempt):
            return Outcome.STALE, 0, value.attempt
        if value.due_ms > state.now_ms:
            return Outcome.EARLY, 0, value.due_ms - state.now_ms
        if value.fence >= state.index:
            # This same entry has granted the id and freed it. A second grant would have the same fence.
            return Outcome.EARLY, 0, 1
        return Outcome.GRANTED, 0, value.attempt
    return standing(value)


def extend(state: LedgerState, command: Extend) -> Answered:
    """A program outside of the cluster has fetched these claimed tasks from a node, and that node has given it more
    time (``command.ms`` from now on). The ledger notes the time, because the program runs on if the node is
    lost."""
    check_ids(state, "ids", command.ids)
    check_number("ms", command.ms, 1, state.settings.retry_delay_ms_max)
    spans: list[Span] = []
    for part, count, value in state.parts(command.ids):
        if isinstance(value, OpenClaim) and value.fence == command.fence:
            _away(state, part, command.fence, command.ms)
            put(spans, count, Outcome.SETTLED)
        else:
            put(spans, count, Outcome.FENCED)
    return Answered(tuple(spans))


def _away(state: LedgerState, ids: Ids, fence: int, ms: int) -> None:
    """Remembers that a program outside of the cluster might still be running these tasks for ``ms`` from now on. If
    they become suspects, no policy or check resolves them before then."""
    until_ms = state.begin_wait(ms)

    def longer(past: Past) -> Past:
        before_ms = past.away_until_ms if past.away_fence == fence else 0
        return replace(past, away_fence=fence, away_until_ms=max(before_ms, until_ms))

    remember(state, ids, longer)


def settle(state: LedgerState, command: Settle) -> Answered:
    state.note_work()  # as in ``claim``
    total = 0
    for settlement in command.settlements:
        total += check_ids(state, "settlements.ids", settlement.ids)
        if settlement.delay_ms:
            check_number("settlements.delay_ms", settlement.delay_ms, 0, state.settings.retry_delay_ms_max)
    if total > state.settings.command_ids_max:
        reject(f"settlements: {total} ids are too many: command_ids_max={state.settings.command_ids_max}")
    spans: list[Span] = []
    for settlement in command.settlements:
        if command.session in state.overruled.by_holder:
            _settle_overruled(state, command.session, settlement)
        _settle_part(state, command.session, settlement, spans)
    return Answered(tuple(spans))


def _settle_overruled(state: LedgerState, session: int, settlement: Settlement) -> None:
    """Takes a settlement for *overruled* claims: they became suspects because their holder went silent or
    registered anew, and were then resolved as "not executed"."""
    fact = _report_of(state, settlement).fact
    # The ledger takes one last report about such a claim, and then forgets the claim. A DOUBT that says only
    # "started" or "unknown" must not be that report: a node sends it before its remote worker's testimony arrives,
    # which may say "finished".
    if fact not in (Fact.STARTED, Fact.UNKNOWN):
        hear_late(state, session, settlement.fence, settlement.ids, fact)


def _settle_part(state: LedgerState, session: int, settlement: Settlement, spans: list[Span]) -> None:
    for part, count, value in state.parts(settlement.ids):
        if value is None:
            for _, number, outcome in state.unknown(part):
                # A new id has no claim at all, so the settle names a fence that is not the present one.
                put(spans, number, Outcome.FENCED if outcome is Outcome.NEW else outcome)
        elif value.fence != settlement.fence:
            put(spans, count, Outcome.FENCED)
        elif isinstance(value, OpenClaim):
            if value.session != session:
                put(spans, count, Outcome.FENCED)
            else:
                _close(state, settlement, part, count, value)
                put(spans, count, Outcome.SETTLED)
        elif isinstance(value, Suspect):
            put(spans, count, _settle_late(state, session, settlement, part, count, value))
        else:
            put(spans, count, Outcome.SETTLED if _repeated(settlement, value) else Outcome.FENCED)


def _close(state: LedgerState, settlement: Settlement, ids: Ids, count: int, claim: OpenClaim) -> None:
    result = settlement.result
    if result is Result.DONE:
        execute(state, ids, count, claim)
        return
    if result is Result.DOUBT:
        _doubt(state, settlement, ids, count, claim)
        return
    now = state.now_ms
    if result is Result.DEAD:
        move(state, ids, count, claim, Dead(claim.fence, claim.attempt, now))
        return
    if result is Result.RETRY:
        waiting = waiting_after(state, claim.fence, claim.attempt + 1, settlement.delay_ms, "retry")
    else:
        waiting = Waiting(claim.fence, claim.attempt, now, "released", now)
        # RELEASED tasks have not started, so they must not count as starts for any rate.
        if state.limits.charged:
            state.limits.never_started(ids, claim.fence)
        if state.values.permits:
            state.values.never_started(ids, claim.fence)
    move(state, ids, count, claim, waiting)
    state.events.append(Freed(ids))


def _doubt(state: LedgerState, settlement: Settlement, ids: Ids, count: int, claim: OpenClaim) -> None:
    session = state.holder(claim.session)
    if session is None:
        raise LedgerCorrupt(f"fence {claim.fence} is claimed by session {claim.session}, which is not live")
    suspect = Suspect(
        fence=claim.fence,
        session=session.session,
        node=session.node,
        incarnation=session.incarnation,
        attempt=claim.attempt,
        why="doubt",
        since_ms=state.now_ms,
        # A holder's *incarnation* is a number that grows each time that it registers anew, as after a restart. Each
        # incarnation may testify once, and this DOUBT counts as the testimony of the present incarnation. A later
        # incarnation may learn more from what the workers have left on disk.
        testified=(session.incarnation,),
    )
    move(state, ids, count, claim, suspect)
    state.events.append(Suspected(ids, claim.fence, session.node, session.incarnation, "doubt"))
    state.events.append(Testified(ids, claim.fence, session.node, _fact_of_doubt(state, settlement)))
    _remember_doubt(state, settlement, ids)


def _fact_of_doubt(state: LedgerState, settlement: Settlement) -> Fact:
    """Returns what a DOUBT says of the attempt: it STARTED; it is UNKNOWN whether it started; or it started and
    RAN_ON after its silent holder should have killed it, because its machine was frozen."""
    if settlement.lost is Lost.RAN_ON:
        return Fact.RAN_ON
    is_unknown = settlement.lost is Lost.UNKNOWN and state.version >= PASTS_SINCE
    return Fact.UNKNOWN if is_unknown else Fact.STARTED


def _report_of(state: LedgerState, settlement: Settlement) -> HolderReport:
    """Returns what a settlement says if it comes too late to close its claim."""
    if settlement.result is Result.DOUBT:
        return HolderReport(_fact_of_doubt(state, settlement))
    return _REPORTS.get(settlement.result) or HolderReport(Fact.FAILED, delay_ms=settlement.delay_ms)


def _remember_doubt(state: LedgerState, settlement: Settlement, ids: Ids) -> None:
    # The task was lost with a process that it SHARED with other tasks, so nobody knows which of them is to blame.
    # From now on it runs apart, in a process of its own.
    if settlement.lost is Lost.SHARED:
        remember(state, ids, lambda past: replace(past, runs_apart=True))
    if settlement.delay_ms:  # with DOUBT: how long an outside program may still run the task
        _away(state, ids, settlement.fence, settlement.delay_ms)


def _settle_late(
    state: LedgerState, session: int, settlement: Settlement, ids: Ids, count: int, suspect: Suspect
) -> Outcome:
    """Takes a settlement for claims that have become suspects. It counts as their holder's testimony."""
    if suspect.session != session:
        return Outcome.FENCED
    if settlement.result is Result.DOUBT:
        _remember_doubt(state, settlement, ids)
    taken = take_report(state, ids, count, suspect, suspect.incarnation, _report_of(state, settlement))
    if not taken:
        return Outcome.FENCED
    # The report counts with either answer. LAPSED says that the holder is closed; an absent one gets SETTLED.
    return Outcome.SETTLED if state.holder(session) else Outcome.LAPSED


def _repeated(settlement: Settlement, value: TaskValue) -> bool:
    """Whether this settlement is a repeat: the id's present state is what such a settlement causes. The caller has
    compared the fences."""
    if isinstance(value, Dead):
        return settlement.result is Result.DEAD
    if isinstance(value, Waiting):
        return (settlement.result is Result.RETRY and value.how == "retry") or (
            settlement.result is Result.RELEASED and value.how == "released"
        )
    return False
