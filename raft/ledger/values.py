"""The ledger's commands for tasks with ``per``. ``Admit`` gives each a permit, or merges it into another task.

A handler's option ``per`` names some of its arguments. What a task has there is its *value*, such as one customer.
The value's *key* is a hash of it, and its *rule* has the options that hold for each value: limits of concurrency
and rate, ``ordered``, ``unique`` (of waiting tasks, only the first runs) or ``debounce`` (only the last runs). A
node runs a task only under a *claim* that the ledger, the replicated record of tasks, has granted. Nodes claim a
task with a rule on the condition (``Claim.needs_permit``) that the task has a *permit* for its value.
``state.values`` has the permits (raft/ledger/value_table.py). With ``unique`` or ``debounce``, tasks are *merged*:
one of them, the *lead*, runs and *stands for* the others. A *suspect* is a task of which nobody knows yet whether
it took effect.

``Admit`` answers for each task SETTLED (it has a permit), LIMITED (no permit is free), MERGED, STALE (another
submit of its id has asked first), or else the state that the task is in, such as HELD (it is claimed). A late
debounced task (see below) also gets HELD if it must ask again, and EXECUTED if a newer one has run in its place.
The other commands here keep the table up to date: ``ChangeRule``, ``Expire``, ``ForgetLeads``,
``NoteLostMerges`` and ``NoteStrays``. Old Raft entries must replay as they did, so a rule that was added later
first tests the ledger's version. Version 7 (IN_TURNS_SINCE) brought ``Admit.queue`` and ``Admit.parents`` (which
task has submitted each), and version 8 (SUBMITS_SINCE) ``Admit.submits`` (each task's submit times).

**Exclusion and limits.** A task gets a permit only if its rule allows one more, with two exceptions. With a rule
that merges, the limits are checked only at the claim. And if a *dead letter* (a task that has failed for good) or a
suspect waits for a person, and must hold back later tasks, it gets a permit even if none is free. Such a task is
stored outside of the task log's partitions, so after a refusal no node would ask for its permit again.

**Order.** ``Admit`` does not check that ordered tasks ask in the right order. Those of one value stand in one
partition of the task log (but see ``note_strays``), and the node that owns it asks for them in the order of the
log. An ordered task keeps its permit until it has ended, so the next one cannot overtake it. As a dead letter it
keeps it, too, if the rule has ``if_dead="wait"``. After a recovery from a backup, suspects and dead letters may
lack their permits. Nodes ask for these, too, so that the later tasks wait again.

**A lead starts after the submits that it stands for.** A value has at most one *open* task, and a new task is
merged only into that one (for a late debounced task, see below). A task stops being open with its first claim, so
its run begins after all submits that it stands for. ``unique="unfinished"`` is the exception that a user asks for:
such a task is open until it has ended, or is cancelled while it runs. Under any rule, a task also stops being open
if it cannot stand for the next task, as when its own handler has submitted that one (``_must_run_itself``).

**No submit expires early.** A task *expires*, and is cancelled, if it still waits, even for a retry, after its
handler's ``expires``. A task that stands for others expires only when the last of them would. With ``unique``, an
open task that has expired stands for no new one: it is cancelled when the new one asks for a permit.

**Older arguments must not run last.** A debounced task may ask late, because it has waited or a person has retried
it. So for debounced tasks the ledger does compare offsets and submit times. It merges the late task into a newer
one of its value, even if that one has started or was executed. It remembers the last executed task only for a
limited number of values (raft/ledger/merges.py, raft/ledger/last_runs.py).

A merged task does not run. It counts as executed when its lead is executed, and is cancelled if the lead dies or is
cancelled; a person can then retry it. Another task may wait for the merged one, and for all tasks that the merged
one's handler submits. That handler ran only for the lead, so the wait must be for what the lead has submitted. So
the ledger remembers the lead of an ended task (``state.values.ended``), until the leader of the cluster has copied
it to the task log (node/leader/merge_lister.py).
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import repeat

from msgspec.structs import replace

from oncekeeper.dedup.claims import Cancelled, Dead, MergedTask, Waiting, cut
from oncekeeper.dedup.ids import KEY_BYTES, NO_IDS, Ids, TaskId, ids_of
from oncekeeper.dedup.runmap import in_spans
from oncekeeper.dedup.submits import SubmitTimes
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.raft.ledger.answers import Answered, Done, Outcome, Span, put
from oncekeeper.raft.ledger.cancel_causes import EXPIRED
from oncekeeper.raft.ledger.commands import (
    Admit,
    Cancel,
    ChangeRule,
    Expire,
    ForgetLeads,
    NoteLostMerges,
    NoteStrays,
)
from oncekeeper.raft.ledger.events import Deleted
from oncekeeper.raft.ledger.fingerprints import bind, check_fingerprints
from oncekeeper.raft.ledger.id_checks import check_ids
from oncekeeper.raft.ledger.input_checks import check_name, check_number, check_text, reject
from oncekeeper.raft.ledger.merges import keep_fresh, merge_into, merge_into_newer
from oncekeeper.raft.ledger.permit import Permit
from oncekeeper.raft.ledger.queues import cancel
from oncekeeper.raft.ledger.state import LedgerState
from oncekeeper.raft.ledger.suspects import standing
from oncekeeper.raft.ledger.transitions import move
from oncekeeper.raft.ledger.value_table import IN_TURNS_SINCE, SUBMITS_SINCE

_KEY = re.compile(b".{%d}" % KEY_BYTES, re.DOTALL)  # splits ``Admit.keys``, which has the keys end to end


def admit(state: LedgerState, command: Admit) -> Answered:
    _check(state, command)
    command = replace(command, rule=_checked(command.rule))
    spans: list[Span] = []
    at = 0  # the index of the part's first task in the command
    for part, count, outcome, fence, detail in _bound_standings(state, command):
        if outcome is Outcome.NEW and not command.rule.merges:
            for number, has_permit in _give_permits(state, command, part, at):
                put(spans, number, Outcome.SETTLED if has_permit else Outcome.LIMITED)
        elif outcome is Outcome.NEW:
            for number, task_id in enumerate(part, at):
                put(spans, 1, _admit_one(state, command, task_id, number))
        elif _holds_back(command.rule, outcome):
            for number, task_id in enumerate(part, at):
                if _admit_one(state, command, task_id, number) is Outcome.LIMITED:
                    put(spans, 1, Outcome.LIMITED)
                else:
                    put(spans, 1, outcome, fence, detail)
        else:
            put(spans, count, outcome, fence, detail)
        at += count
    return Answered(tuple(spans))


def _holds_back(rule: ValueRule, outcome: Outcome) -> bool:
    """Whether a dead letter or suspect needs a permit, although it cannot be claimed now. Its permit makes the
    later tasks of its value wait."""
    if outcome is Outcome.DEAD:
        return bool(rule.ordered) and rule.if_dead == "wait"
    return outcome is Outcome.SUSPECT and rule.keeps_order  # ordered, or debounced


def change_rule(state: LedgerState, command: ChangeRule) -> Done:
    """After a deploy: gives these tasks' permits the new rule, if both agree in ``per``, ``ordered``, ``unique``,
    and in whether they debounce. Running tasks keep the old one. With ``if_dead="run"``, an ordered dead letter
    loses its permit."""
    check_ids(state, "ids", command.ids)
    rule = _checked(command.rule)
    for permit in list(state.values.of(command.ids)):
        if rule.is_like(permit.rule) and not permit.is_running:
            state.values.set_rule(permit, rule)
            state.values.freed.append(permit.key)  # so that nodes look at its waiting tasks again
            if rule.ordered and rule.if_dead == "run" and isinstance(state.states.get(permit.id), Dead):
                state.values.remove([permit])
    return Done()


def forget_leads(state: LedgerState, command: ForgetLeads) -> Done:
    """Removes these merged tasks from ``state.values.ended``. For each, the task log now says which task was its
    lead, or that lead has submitted no tasks, so that nobody needs to know it."""
    check_ids(state, "ids", command.ids)
    state.values.ended.remove(command.ids)
    return Done()


def expire(state: LedgerState, command: Expire) -> Done:
    """Cancels those of ``command.ids`` that still wait. The sender has found them expired: they were submitted and
    due before ``command.before_ms`` (wall clock). The ledger trusts that, except for two kinds of tasks of which it
    may know more than the sender. It does not cancel a postponed task if the time that it keeps for it
    (``steering.expires_from``) is ``before_ms`` or later. Nor does it cancel a lead if the lead, or a task that it
    stands for, has not expired."""
    check_ids(state, "ids", command.ids)
    values = state.values
    fresh = {
        each.id for each in values.of(command.ids) if values.stands_for_newer(each.id, command.before_ms)
    }
    for part, _, from_ms in cut(command.ids, state.steering.expires_from.spans(command.ids)):
        if from_ms is not None and from_ms >= command.before_ms:
            fresh.update(part)
    ids = ids_of(each for each in command.ids if each not in fresh) if fresh else command.ids
    cancel(state, Cancel(ids, EXPIRED))
    return Done()


def note_lost_merges(state: LedgerState, command: NoteLostMerges) -> Done:
    """After a recovery from a backup, the ledger may not know into which lead a task was merged. This notes the
    possible leads, so that a task that waits for the merged one waits for each of them."""
    for each in command.merges:
        check_ids(state, "merges.ids", each.ids)
        check_ids(state, "merges.leads", each.leads)
    lost_leads = state.values.lost_leads
    for each in command.merges:
        lost_leads.add(each, state.now_ms)
        # In the backup, one of these tasks may be a lead itself. The tasks that were merged into it end when it
        # does, so its possible leads are theirs, too. ``lost_leads`` keeps the leads once for each value, and has
        # just got them, so the further tasks are added without leads.
        for permit in state.values.of(each.ids):
            for ids, _, _ in state.under(state.merged, permit.merge) if permit.merge else ():
                lost_leads.add(replace(each, ids=ids, leads=NO_IDS), state.now_ms)
    return Done()


def note_strays(state: LedgerState, command: NoteStrays) -> Done:
    """Notes until when nodes must search all partitions for *strays*: ordered or debounced tasks that may stand
    outside of their value's partition, because their submitter did not know the rule. ``command.order``: the name
    in the rule's ``ordered``, or else the handler's. The search lasts for at least ``command.ms`` from now on; 0
    asks for no search, as when one has found no stray. Until an order has a record here, nodes must search.

    ``command.rules``: each handler's ``per`` and ``ordered`` in the sender's code. A node whose code sets these
    options differently cannot rely on the record, and searches itself."""
    check_text("order", command.order)
    check_number("ms", command.ms, 0, state.settings.retry_delay_ms_max)
    until_ms = state.values.strays_until_ms
    if command.order not in until_ms and len(until_ms) >= state.settings.classes_max:
        reject(f"order: {len(until_ms)} orders are known, as many as classes_max allows")
    for handler, rule in command.rules:
        check_name("rules", handler)
        check_text("rules", rule)
    noted = state.values.noted_rules
    noted.update(command.rules)
    # Handlers come and go with deploys, so bound the table: drop those that were noted first. If one of them still
    # exists, nodes only search for its strays once more, and report it anew.
    for handler in [*noted][: max(0, len(noted) - state.settings.classes_max)]:
        del noted[handler]
    until_ms[command.order] = max(until_ms.get(command.order, 0), state.begin_wait(command.ms))
    return Done()


def _check(state: LedgerState, command: Admit) -> None:
    total = check_ids(state, "ids", command.ids)
    check_name("handler", command.handler)
    check_fingerprints(state, command.fingerprints, total)
    if command.queue and state.version >= IN_TURNS_SINCE:
        check_text("queue", command.queue)
    check_number("partition", command.partition, 0, 2**63 - 1)
    times = total if command.rule.debounce_ms else 0
    if (len(command.keys), len(command.offsets), len(command.times_ms)) != (total * KEY_BYTES, total, times):
        reject("keys and offsets must have an entry for each id, and times_ms only with debounce")
    if state.version >= SUBMITS_SINCE and len(command.submits) not in (0, total):
        reject("submits must be empty, or have an entry for each id")
    numbers = (0, *command.offsets, *command.times_ms)
    for number in (min(numbers), max(numbers)):
        check_number("offsets and times_ms", number, 0, 2**62)


@lru_cache(maxsize=4096)
def _checked(rule: ValueRule) -> ValueRule:
    """Rejects an invalid rule. The cache returns one object for all equal rules, so that the permits share its
    memory."""
    check_text("rule", rule.text)
    if rule.problem:
        reject(f"rule: {rule.problem}")
    return rule


def _bound_standings(state: LedgerState, command: Admit) -> Iterator[tuple[Ids, int, Outcome, int, int]]:
    """Like ``_standings``, but the outcome is STALE for a task that must not run: the task log has several submits
    of its id with different arguments or options, and another of them has asked first. A submit that is the first
    to ask *binds* its id here: the ledger stores its checksum (raft/ledger/fingerprints.py)."""
    for ids, count, may_go_on in bind(state, command.ids, command.fingerprints):
        yield from _standings(state, ids) if may_go_on else [(ids, count, Outcome.STALE, 0, 0)]


def _standings(state: LedgerState, ids: Ids) -> Iterator[tuple[Ids, int, Outcome, int, int]]:
    """Yields the ids in parts that are in one state: (ids, count, outcome, fence, detail). NEW: the task is new or
    waits. For a suspect, ``fence`` is the number of its lost claim. For a claimed task, ``detail`` is the number
    under which its node or remote worker is registered. Otherwise both are 0."""
    for part, count, task_state in state.parts(ids):
        if task_state is None:
            yield from ((some, number, outcome, 0, 0) for some, number, outcome in state.unknown(part))
        else:
            yield part, count, *standing(task_state)


def _give_permits(state: LedgerState, command: Admit, ids: Ids, at: int) -> list[tuple[int, bool]]:
    """Gives permits to new or waiting tasks whose rule does not merge. ``at``: the position of the first
    of ``ids`` in the command. Returns (how many tasks in a row, whether they have a permit)."""
    values = state.values
    rule = command.rule
    tasks = [*ids]
    end = at + len(tasks)
    keys = _KEY.findall(command.keys, at * KEY_BYTES, end * KEY_BYTES)
    alike = repeat(command.handler), repeat(rule), repeat(command.partition)
    permits: Iterator[Permit] = map(
        Permit, tasks, keys, *alike, command.offsets[at:end], repeat(state.now_ms)
    )
    if not (values.are_free(keys, rule) and len(set(tasks).difference(values.permits)) == len(tasks)):
        permits = (each for each in permits if each.id not in values.permits and values.free(each.key, rule))
    values.add(permits, _queue_of(state, command))
    return in_spans(map(values.permits.__contains__, tasks))


def _queue_of(state: LedgerState, command: Admit) -> str:
    """Returns the queue under which the command's permits are counted. Nodes limit the number of unclaimed permits
    for each queue separately, so that a paused queue does not use up the room of another. "": the queue is not
    known, as always before SUBMITS_SINCE. Such permits count against every queue of their handler."""
    return command.queue if state.version >= SUBMITS_SINCE else ""


def _admit_one(state: LedgerState, command: Admit, task_id: TaskId, at: int) -> Outcome:
    """Gives a permit to the command's task with the index ``at``, or merges it. SETTLED: it has a permit. LIMITED:
    none is free. MERGED: another task runs in its place. A late debounced task may also get EXECUTED or HELD."""
    values = state.values
    rule = command.rule
    if task_id in values.permits:
        return Outcome.SETTLED
    key = command.keys[at * KEY_BYTES : (at + 1) * KEY_BYTES]
    task_state = state.states.get(task_id)
    if isinstance(task_state, MergedTask):
        return Outcome.MERGED  # merged while an earlier id of this command was admitted
    # A task that waits for a person is stored outside of the partitions, and no node would ask for it again. So it
    # gets its permit even if none is free.
    is_parked = isinstance(task_state, Dead) or (isinstance(task_state, Suspect) and bool(task_state.held_by))
    if not (is_parked or values.free(key, rule)):
        return Outcome.LIMITED
    permit = Permit(task_id, key, command.handler, rule, command.partition, command.offsets[at], state.now_ms)
    # A suspect or dead letter was claimed before it got this permit. So it must not count among the tasks that wait
    # for their first worker.
    permit.was_claimed = isinstance(task_state, Suspect | Dead)
    if rule.debounce_ms:
        # A debounce ends at the latest when the permit is older than ``debounce_max_ms`` plus CLOCKS_APART_MS (five
        # seconds), by the ledger's own clock. On nodes without disks, that clock stands still in an outage, and
        # then jumps ahead (raft/ledger/standstills.py). If this command comes before the jump, the whole outage
        # would count as the permit's age. After ``note_work``, the jump adds only the time since this command.
        state.note_work()
        permit.first_ms = permit.last_ms = command.times_ms[at]
    submit = _submit_of(state, command, at, task_id)
    if submit is not None and rule.debounce_ms:
        if submit.passes:
            # This task may be overtaking an older one of its value, which is in doubt, or still waits for its time
            # or for other tasks. Have the ledger remember the value's last run for longer, so that the older task
            # does not run after it.
            values.last_runs.expect(key)
        may_merge = _is_late(submit) and not permit.was_claimed
        if may_merge and (outcome := merge_into_newer(state, permit, submit)) is not None:
            return outcome
    if rule.merges and _is_untouched(state, task_id):
        if (other := values.open_permit(key)) is None:
            permit.is_open = True
        elif _must_run_itself(state, command, at, other):
            values.close(other)
            permit.is_open = True
        elif submit is not None and _expires_unrun(state, command, submit, other):
            _cancel_expired(state, other.id)
            permit.is_open = True
        elif state.entries + values.ended.runs < state.settings.entries_max // 2:
            # The ledger may store only ``entries_max`` task states. A merged task takes one, and after its end an
            # entry in ``values.ended`` (``ended.runs`` counts these entries). Merging stops when both counts
            # together reach half of the limit, so that there is room for claims. Then the task gets a permit of its
            # own below, and runs itself.
            return _merge(state, permit, submit, other, _queue_of(state, command))
    values.add([permit], _queue_of(state, command))
    if submit is not None:
        values.submits[task_id] = submit
    if permit.is_open and rule.unique == "waiting" and command.queue and state.version >= IN_TURNS_SINCE:
        values.queues[task_id] = command.queue
    if rule.debounce_ms and permit.was_claimed:
        # The permits of a value must be in the order of the submits, because only the first can be claimed. This
        # task is a suspect (``was_claimed``), and is not merged while the doubt lasts. After a recovery, it may ask
        # when a newer task has a permit already, so it must be moved before that one. Other tasks need no sorting:
        # they ask in the order of the log, or are late and were compared with the newer ones above.
        values.put_before_newer(permit)
    return Outcome.SETTLED


def _submit_of(state: LedgerState, command: Admit, at: int, task_id: TaskId) -> SubmitTimes | None:
    """Returns the submit times to keep for the task. None: its rule does not merge, the command has no ``submits``,
    or the ledger's version keeps none."""
    if state.version < SUBMITS_SINCE or not (command.submits and command.rule.merges):
        return None
    task_state = state.states.get(task_id)
    if isinstance(task_state, Waiting) and task_state.how == "revived":
        # A person has retried it, which appends it to the log again.
        return replace(command.submits[at], has_moved=True)
    return command.submits[at]


def _is_late(submit: SubmitTimes) -> bool:
    """Whether a newer task may have got its permit first: this one had a delay or waited for other tasks
    (``has_waited``), or was appended to the log again (``has_moved``)."""
    return submit.has_waited or submit.has_moved


def _expires_unrun(state: LedgerState, command: Admit, submit: SubmitTimes, other: Permit) -> bool:
    """Whether the open task (``other``) will expire without a run: it had expired when the new task (``submit``)
    came, or it expires before its retry is due. Only with ``unique``. False if the handler has no ``expires``
    (``expires_ms`` is 0), or the open task's submit time is unknown (``from_ms`` is 0)."""
    task_state = state.states.get(other.id)
    from_ms = state.values.expires_from_ms(other.id)
    if not (command.expires_ms and from_ms and command.rule.unique) or not isinstance(
        task_state, Waiting | None
    ):
        return False
    from_ms = max(from_ms, state.steering.expires_from.get(other.id) or 0)  # its retry may be rescheduled
    wait_ms = 0 if task_state is None else max(0, task_state.due_ms - state.now_ms)
    return from_ms + command.expires_ms < submit.expires_from_ms + wait_ms


def _cancel_expired(state: LedgerState, task_id: TaskId) -> None:
    ids = ids_of([task_id])
    task_state = state.states.get(task_id)
    move(
        state,
        ids,
        1,
        task_state,
        Cancelled(0 if task_state is None else task_state.fence, EXPIRED, state.now_ms),
    )
    state.events.append(Deleted(ids, EXPIRED))


def _must_run_itself(state: LedgerState, command: Admit, at: int, other: Permit) -> bool:
    """Whether the open task of the value (``other``) cannot stand for the command's task with the index ``at``."""
    if other.rule.unique != command.rule.unique:
        # A deploy has changed the rule. Under the former rule, the open task may have started already, or may have
        # older arguments.
        return True
    if state.version < IN_TURNS_SINCE:
        return False
    queue = state.values.queues.get(other.id, command.queue)
    if queue != command.queue and _is_paused(state, queue) and not _is_paused(state, command.queue):
        # The open task waits in a paused queue, and this one need not. This holds only with ``unique="waiting"``:
        # ``queues`` has no entry for other rules.
        return True
    # With ``unique="unfinished"`` a running task is open. If it has itself submitted the new task (is its
    # *parent*), its run is nearly over, and cannot do the new task's work.
    return other.was_claimed and other.id in command.parents[at : at + 1]


def _is_paused(state: LedgerState, queue: str) -> bool:
    return queue in state.queues and state.queues[queue].paused


def _is_untouched(state: LedgerState, task_id: TaskId) -> bool:
    """Whether the task has neither been claimed, nor retried by a person. Such a task has no state in the ledger,
    unless it was rescheduled. Then its state is ``Waiting`` with ``how="held"``, which is unrelated to
    ``Outcome.HELD``."""
    task_state = state.states.get(task_id)
    return task_state is None or (isinstance(task_state, Waiting) and task_state.how == "held")


def _merge(state: LedgerState, new: Permit, submit: SubmitTimes | None, old: Permit, queue: str) -> Outcome:
    """Merges a task that asks (``new``) with the open one (``old``). The open one stays the lead (MERGED), unless
    the rule is a debounce and ``new`` has the newer arguments. Then ``new`` takes over the permit and all merged
    tasks (SETTLED). ``queue``: that of ``new``."""
    values = state.values
    if new.partition == old.partition:
        is_newer = new.offset > old.offset
    elif submit is not None and (own := values.submits.get(old.id)) is not None:
        # Offsets of different partitions tell no order, so compare the submit times. ``last_ms``, from which the
        # debounce counts, is only the fallback: it may be the end of a delay, or the time of a task that ``old``
        # has replaced.
        is_newer = submit.at_ms >= own.at_ms
    else:
        is_newer = new.last_ms >= old.last_ms
    # A late debounced task gets here only if ``merge_into_newer`` has found no newer one.
    is_newer |= submit is not None and _is_late(submit)
    if not (new.rule.debounce_ms and is_newer):
        merge_into(state, new.id, old)
        keep_fresh(state, old, submit)
        return Outcome.MERGED
    if submit is not None:
        values.submits[new.id] = submit
        keep_fresh(state, new, values.submits.get(old.id))
    values.remove([old])
    new.is_open = True
    new.merge = old.merge
    new.since_ms = old.since_ms
    new.first_ms = min(old.first_ms, new.first_ms)
    new.last_ms = max(old.last_ms, new.last_ms)
    values.add([new], queue)
    merge_into(state, old.id, new, had_permit=True)
    return Outcome.SETTLED
