"""Versions of the ledger's rules: how programs of two releases can share one ledger.

The *ledger* is the cluster's replicated state machine. A program *speaks* the versions of its rules that it knows.
All replicas must give the same answer to every command, but a cluster is upgraded node by node. So the rules depend
on the version that is part of the ledger's state, never on the release of the program. A new ledger has version 1.
The leader proposes the next version when every node has reported that its program knows it
(node/leader/version_raiser.py). If no node has joined the ledger yet, a starting node raises the version at once to
the newest version that it speaks. With the setting ``ledger_version_max``, a program acts as if it knew no later
version than that. This keeps a way back to the former release.

With Kafka, the leader also puts off version 8 while a remote worker of release 0.3 or older is registered. From
that version on, a worker must look in Kafka for the tasks that a crashed attempt has submitted. The old workers do
not, so those tasks could be lost or submitted twice (node/views/cluster/old_workers.py).

What version 1 answers, and the bytes and digests of its state, never change, because new programs replay old
*journals* (Raft's log on disk). The same holds for every version that was released.

A program that does not know the ledger's version raises ``NewerLedger``, and its node stops. Otherwise it would
apply other rules than the rest of the cluster.

``NEWEST`` is the version that is being developed. After it was released, begin the next change with
``NEWEST += 1``.

1. To change a rule, test ``state.version >= N``, and keep the old rule in the other branch. Never let a rule depend
   on what this program speaks (``state.speaks``), or the others by their heartbeats (``state.heard``).
2. To add a command, add it to raft/ledger/commands.py, to ``_RULES`` in raft/ledger/ledger.py, and to
   ``NEW_COMMANDS`` with its version. Nodes may propose it only when ``ledger.version >= N``.
3. To add a field to a command, add it at the end, with a default that means the old behaviour. Older programs
   ignore it, so only rules from version N on may read it.
4. To change a default of ``LedgerSettings``, leave the default as it is, and put the new value into
   ``NEW_SETTINGS``. Snapshots contain their settings.
5. To add a field to the state or to ``LedgerSettings``, add it at the end, with a default, and count it in
   ``FIELD_COUNTS`` of raft/ledger/snapshot_row.py from version N on.
6. A new field in a part of the state (``Session``, ``Suspect``, …) would change the bytes of older versions, unless
   their snapshots strip it, as they do ``OpenClaim.grace_ms``. Add a table to the state instead, as in 5.
7. Test both versions with ``Driver.raise_version(N)`` (tests/support/ledger_driver.py).
   tests/unit/raft/test_old_journal.py must pass unchanged.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from oncekeeper.dedup.first_submits import FIRSTS_SINCE
from oncekeeper.dedup.overruled import OVERRULED_SINCE
from oncekeeper.dedup.pasts import PASTS_SINCE
from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.commands import (
    Abandon,
    Admit,
    ChangeRule,
    Close,
    Declare,
    Dismiss,
    DoubtRuns,
    Enlist,
    Expire,
    Extend,
    Fact,
    ForgetLeads,
    Keep,
    KeepKeys,
    Lapse,
    Lost,
    MoveSchedule,
    NoteLostMerges,
    NoteStrays,
    Proposal,
    PutAccess,
    PutLimit,
    PutOffExpiry,
    RaiseVersion,
    Renew,
    Settle,
    StartIds,
    Testify,
    TrustRuns,
)
from oncekeeper.raft.ledger.input_checks import check_number, reject
from oncekeeper.raft.ledger.state import LedgerState

NEWEST: Final = 8
"""The highest version that this program knows.

Below, a *claim* is the ledger's grant to run a task. A task is *in doubt* if nobody knows whether its attempt took
effect, and a *dead letter* if it has failed for good.

Version 2 adds the limits of queues and handlers, and the cancelling of running tasks.
Version 3 has the same rules as version 2. It only shows that all nodes can follow a change of the cluster's
members, which is allowed from then on. A program that knows only version 2 would go on counting majorities among
the former members (raft/messages.py, MEMBERS). The later versions add:

4  People and programs with an access key of their own (raft/ledger/access.py).
5  A leader may end the registration (*session*) of a silent node (raft/ledger/sessions.py).
6  Nodes whose tasks a limit holds back wait in one line for all limits, by the priority and age of their tasks.
   With a line for each limit, two nodes could wait for each other for ever (raft/ledger/limit_queue.py).
   The ledger counts the attempts that were lost in crashes, so that they use up no retry (dedup/pasts.py).
   It forgets no task that waits for a retry.
   Dead letters can be given up for good (*closed*).
   Tasks need *permits* under the limits or the order of one customer or the like (raft/ledger/values.py).
   The options ``unique`` and ``debounce`` *merge* tasks of one customer or the like, so that only one runs.
   Remote workers have registrations of their own (*leases*, raft/ledger/leases.py).
   A schedule can skip a due time while its last task has not ended (raft/ledger/overlaps.py).
7  Dead, cancelled and closed tasks do not count for the ledger's size limit (``FAILED_APART_SINCE``).
   The nodes choose for how long idempotency keys are remembered (raft/ledger/key_keeping.py).
   If a node or remote worker goes silent, its tasks get time to finish before they are in doubt
   (raft/ledger/absences.py).
   A leader that fires a schedule must name the schedule's last due time, as it knows it. So a leader that was
   frozen cannot count times as missed which its successor has fired (raft/ledger/schedules.py).
   With ``ordered`` or ``unique="unfinished"``, several tasks of a customer may have permits, as after a recovery.
   Only the one that got its permit first may run, as was already so with ``debounce`` (``IN_TURNS_SINCE``).
   No task is merged into one that was cancelled while it ran, or whose handler has submitted the new one.
   After a deploy, a task that has its permit already can get the handler's new limits (raft/ledger/values.py).
   A person's retry that arrives late does not undo a cancel that came after it was sent (``SEEN_ENDS_SINCE``).
   A claim can name other tasks that must be executed first (raft/ledger/claims.py).
8  A lost node may report that a task went on, after its doubt was resolved as "not executed". The task may then
   become executed, and the ledger may warn of a second effect (raft/ledger/late_reports.py).
   A task that runs in place of newer ones does not expire (``expires``) before they would. A debounced task that a
   newer one has overtaken, as during a delay or before a recovery, is merged into that one (``SUBMITS_SINCE``).
   Permits that wait for their first claim are counted for each queue. Nodes bound each count, so a paused queue
   does not use up the room of another (``ValueTable.unclaimed``).
   A recovery from a backup can tell the ledger which tasks may run in place of a merged one. Tasks that wait for
   the merged one then wait for these, too (raft/ledger/lost_leads.py).
   After a recovery, nodes can put the tasks of older workflow runs in doubt, one by one, because the backup may
   lack tasks that have run (raft/ledger/run_doubts.py).
   A client that does not know that tasks are ordered may put them into a wrong partition of the task log. The
   ledger notes until when nodes must search all partitions for them (node/coordinator/waiting/stray_notes.py).
   A person's retry that arrives late does not even undo a cancel within the same step of the ledger's clock, which
   version 7 could not tell from an earlier one (raft/ledger/steering.py).
   A rescheduled task does not start before its new time, even if the task log gets a copy with the old one.
   A postponed task expires by its new time, which the ledger keeps for that (raft/ledger/expiry.py).
   The steps of the ledger's clock do not cut the delay of a retry short (raft/ledger/retry_delays.py).
   The ledger knows which of the application's versions is the newer (raft/ledger/code_versions.py).
   It remembers the queues that each handler has had. A keyed task's id depends on its queue, so nodes need these to
   recognise an idempotency key that was used before the handler moved (raft/ledger/handler_queues.py).
   Schedules follow a wall clock that has jumped (raft/ledger/leaps.py).
   If an id was submitted with different arguments or options, only the submit that asks first can run
   (dedup/first_submits.py).
   If the nodes have no disks, and keep the ledger in a database, its clock catches up after a time in which none of
   them ran (raft/ledger/standstills.py).
   The ledger remembers a task's first lost attempt, so that ``on_dead``, the application's hook for dead letters,
   is told once (raft/ledger/lost_fences.py).
   A remote worker may name 1,024 queues instead of 64 (``MANY_QUEUES_SINCE``).
   The claims of one Raft entry share the longest of their start margins; earlier versions use that of the last
   claim (``LONGEST_START_SINCE``). A *start margin* is the time within which a node will start its claimed tasks.
   They count against a rate limit for that much longer.
   Even at its size limit, the ledger accepts the leader's request to go on remembering ended tasks that others wait
   for (raft/ledger/renewal.py).
   A cancel can forbid further attempts without interrupting the present one (``Cancel.after_attempt``).
   A workflow closes the dead letters of its own tasks. A retry of the whole workflow can now reopen them."""

NEW_COMMANDS: Final[Mapping[type, int]] = {
    StartIds: 2,
    PutLimit: 2,
    PutAccess: 4,
    Lapse: 5,
    Extend: 6,
    Renew: 6,
    Close: 6,
    Enlist: 6,
    Keep: 6,
    Admit: 6,
    ForgetLeads: 6,
    KeepKeys: 7,
    Abandon: 7,
    ChangeRule: 7,
    Expire: 8,
    PutOffExpiry: 8,
    NoteLostMerges: 8,
    NoteStrays: 8,
    Dismiss: 8,
    Declare: 8,
    MoveSchedule: 8,
    DoubtRuns: 8,
    TrustRuns: 8,
}
"""The commands that version 1 does not have, each with the version that introduced it."""

_NEW_FACTS: Final[Mapping[Fact, tuple[int, Fact]]] = {
    Fact.GAVE_UP: (PASTS_SINCE, Fact.FAILED),
    Fact.UNKNOWN: (PASTS_SINCE, Fact.STARTED),
    Fact.RAN_ON: (OVERRULED_SINCE, Fact.STARTED),
}
"""A *fact* is what a node reports about an attempt that is in doubt. For each fact that version 1 does not have,
this has (the version that introduced it, the fact that nodes report in its place until then). GAVE_UP: the attempt
failed, and a retry is useless. UNKNOWN: the node cannot tell whether it started. RAN_ON: it went on after it should
have been killed."""

NEW_SETTINGS: Final[Mapping[int, Mapping[str, Any]]] = {}
"""The fields of LedgerSettings that get a new value when the ledger is raised to a version, by version."""


class NewerLedger(Exception):
    """The ledger has a version that this program does not know. Only a newer program can use this ledger."""

    def __init__(self, version: int, speaks: int) -> None:
        super().__init__(
            f"this cluster's ledger has version {version}, and this program knows versions up to {speaks}: "
            "install the release of Oncekeeper that the other nodes run, and start this node again"
        )


def is_readable(proposal: Proposal, version: int) -> bool:
    """Whether a program that knows versions up to ``version`` can decode this proposal."""
    return all(_introduced(command) <= version for command in proposal.commands)


def fact_in(version: int, fact: Fact) -> Fact:
    """Returns the fact as this version of the ledger can take it."""
    since, older = _NEW_FACTS.get(fact, (1, fact))
    return fact if version >= since else older


def _introduced(command: object) -> int:
    """Returns the first version whose programs can decode the command, with each ``Fact`` and each reason for a
    doubt (``Lost``) that it names."""
    if isinstance(command, Testify):
        facts = (each.fact for each in command.testimonies)
        return max((_NEW_FACTS[fact][0] for fact in facts if fact in _NEW_FACTS), default=1)
    if isinstance(command, Settle) and any(each.lost is Lost.RAN_ON for each in command.settlements):
        return OVERRULED_SINCE
    return NEW_COMMANDS.get(type(command), 1)


def raise_version(state: LedgerState, command: RaiseVersion) -> Done:
    check_number("version", command.version, state.version + 1, state.version + 1)
    unsure = sorted(set(state.sessions) - set(command.sessions))
    if unsure:
        nodes = ", ".join(state.sessions[number].node for number in unsure)
        reject(f"sessions must name all live ones: it is not known that {nodes} can speak {command.version}")
    if command.version > state.speaks:
        raise NewerLedger(command.version, state.speaks)
    state.version = command.version
    if command.version == FIRSTS_SINCE:
        # From this version on, the ledger may keep a checksum of a task's first submit. A node may read a task that
        # needs such a checksum, and find that its id was claimed without one. The node concludes that another task
        # had the id first. That would be wrong for claims from before this version. So note the boundary: as the
        # Raft index, by which claims are numbered, and by the wall clock for executed tasks, whose claims are not
        # kept.
        state.firsts.note_unknown(state.index, state.wall_ms)
    changed = NEW_SETTINGS.get(command.version)
    if changed:
        state.set_settings(msgspec.structs.replace(state.settings, **changed))
    return Done()
