"""Bugs that are planted into the nodes' code. A run has one of them, and the simulator must find it.

Each is a small change of the real code, like a mistake that a programmer could make. There are some bugs for each
rule that the judge checks, one for each kind of aimed fault, and one for each defect that the simulator has found
in the product. If no seed finds a bug, the simulator is not good enough.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import cast

from msgspec.structs import replace

from oncekeeper.chaos.simulation.faults.aimed_at_letters import LAGGING_RETRY, POWER_AFTER_LETTERS
from oncekeeper.chaos.simulation.faults.slowness import DISK_STALLS
from oncekeeper.chaos.simulation.machines import workers
from oncekeeper.chaos.simulation.mutants.plant import (
    Plant,
    edit,
    misreads,
    returns,
    rule,
    several,
    swap,
    wrap,
)
from oncekeeper.chaos.simulation.mutants.planted_in_pauses import PLANTS_IN_PAUSES
from oncekeeper.chaos.simulation.mutants.planted_in_remote_workers import PLANTS_IN_REMOTE_WORKERS
from oncekeeper.chaos.simulation.mutants.planted_in_sharing import PLANTS_IN_SHARING
from oncekeeper.chaos.simulation.mutants.planted_in_values import PLANTS_IN_VALUES
from oncekeeper.chaos.simulation.mutants.planted_in_writer import PLANTS_IN_WRITER
from oncekeeper.chaos.simulation.mutants.planted_without_disks import PLANTS_WITHOUT_DISKS
from oncekeeper.chaos.simulation.world import LATE_SNAPSHOT, LONG_PAUSE
from oncekeeper.dedup.claims import OpenClaim
from oncekeeper.dedup.firing_ids import firing_id
from oncekeeper.dedup.ids import NO_IDS, Ids
from oncekeeper.dedup.key_generation import KeyGeneration
from oncekeeper.dedup.pasts import Past
from oncekeeper.dedup.suspects import SuspectRun
from oncekeeper.log.tables import delays as delay_table
from oncekeeper.log.tables.log import TableLog
from oncekeeper.node.coordinator import intake, joined_tasks, line_up
from oncekeeper.node.coordinator.backlog import Backlog
from oncekeeper.node.coordinator.base import partitions
from oncekeeper.node.coordinator.base.flow_walk import FlowWalk
from oncekeeper.node.coordinator.base.slices import JoinedSlice
from oncekeeper.node.coordinator.claimer import Claimer
from oncekeeper.node.coordinator.dispatcher import Dispatcher
from oncekeeper.node.coordinator.intake import Intake
from oncekeeper.node.coordinator.line_up import LineUp
from oncekeeper.node.coordinator.suspects import Suspects
from oncekeeper.node.coordinator.waiting import dependents
from oncekeeper.node.coordinator.waiting.due_queue import DueQueue
from oncekeeper.node.coordinator.waiting.resumed import ResumedTasks
from oncekeeper.node.effects import proposer
from oncekeeper.node.effects.proposer import Proposer, Window
from oncekeeper.node.leader import schedule_firer, task_requeuer
from oncekeeper.node.leader.silent_nodes import SilentNodes
from oncekeeper.node.operations import reschedule
from oncekeeper.node.pools.evidence import Evidence
from oncekeeper.node.pools.work_dispatcher import WorkDispatcher
from oncekeeper.node.recovery.unrecorded_time import UnrecordedTime
from oncekeeper.node.session import testimony
from oncekeeper.node.session.session import SessionKeeper
from oncekeeper.node.shutdown import Shutdown
from oncekeeper.node.views.attention.blocked import BlockedTasks
from oncekeeper.node.wiring import Wiring
from oncekeeper.raft.consensus.durability import Durability
from oncekeeper.raft.consensus.election import Elections
from oncekeeper.raft.consensus.engine import Engine
from oncekeeper.raft.consensus.membership import Memberships
from oncekeeper.raft.consensus.pysyncobj import LibraryCore
from oncekeeper.raft.consensus.replication import Replication
from oncekeeper.raft.ledger import claims, limits, overlaps, schedules, sessions, suspects
from oncekeeper.raft.ledger.commands import Verdict
from oncekeeper.raft.ledger.limits import LimitTable
from oncekeeper.raft.ledger.snapshot import FrozenState
from oncekeeper.raft.replica import Replica
from oncekeeper.raft.storage import store
from oncekeeper.raft.storage.journal import RaftJournal
from oncekeeper.raft.storage.segments import Segments
from oncekeeper.submits import owned
from oncekeeper.worker import attempt_runner
from oncekeeper.worker.results import KeptResults


def _newest_before(suspects: Iterable[SuspectRun], known: Iterable[int]) -> dict[int, int]:
    """An old, wrong rule: it takes the newest journals that are not newer than the claim."""
    return {
        run.suspect.incarnation: max(before)
        for run in suspects
        if (before := [each for each in known if each <= run.suspect.incarnation])
    }


def _sync_and_then_tick(tick: Callable[[LibraryCore, bool], None], core: LibraryCore, stands: bool) -> None:
    began = core.clock()
    cast(RaftJournal, core.log).persist_sync_point()
    tick(core, stands or (not core.is_leader and began <= core.election_deadline < core.clock()))


def _complete(suspects: Iterable[SuspectRun], found: Mapping[int, Evidence]) -> dict[int, Evidence]:
    """Calls the evidence about each suspect complete, also if there is none."""
    empty = {run.suspect.incarnation: Evidence(True, ()) for run in suspects}
    return empty | {incarnation: Evidence(True, each.facts) for incarnation, each in found.items()}


OLD_LEADER = {"fault": "old leader is back"}
CUT_FIRING = {"fault": "firing is cut short"}
CUT_RESCHEDULE = {"fault": "reschedule is cut short"}
RESTORED = {"fault": "cluster restored"}
DISKS_FAIL = {"fault": "all disks fail"}
LIMITS = {"limits": True}
_IGNORES_LAST_PROPOSAL = swap(testimony.Testifier, "_unless_outdated", lambda _, found: found)

PLANTS = (
    # --- what the judge checks ----------------------------------------------------------------------------------
    Plant(
        "check-not-asked",
        "a suspect runs again, although its handler has a check, which was not asked",
        swap(
            Suspects, "_check", lambda self, doubt, *_: self._rule(doubt, Verdict.NOT_EXECUTED, "check", "")
        ),
    ),
    Plant(
        "poison-stays-shared",
        "a task that has killed a shared process runs in such a process again",
        misreads(WorkDispatcher, "_lane", "work", runs_apart=False),
        {"poison": True},
    ),
    Plant(
        "crash-uses-a-retry",
        "an attempt that was lost in a neighbour's crash counts as a failure",
        swap(Past, "failures", lambda self, attempt: max(1, attempt)),
        {"poison": True},
    ),
    Plant(
        "last-failure-forgotten",
        "a task runs again after its last failure, if its node died before it settled the task",
        returns(Past, "is_given_up", False),
        {"fault": "crash point"},
    ),
    Plant(
        "fence-does-not-grow",
        "a retry is granted under the fence of the attempt before",
        edit(
            claims,
            "_grant_within",
            "granted = min(",
            "fence = old.fence if old is not None and old.fence else state.index\n"
            "if granted := min(count, budget.left):\n"
            "    attempt = 1 if old is None else old.attempt\n"
            "    part = ids.part(0, granted)\n"
            "    move(state, part, granted, old, OpenClaim(fence, command.session, attempt))\n"
            "    put(spans, granted, Outcome.GRANTED, fence, attempt)\n"
            "    return\n"
            "granted = min(",
        ),
    ),
    Plant(
        "barrier-lies",
        "a read barrier is passed without asking anybody",
        returns(Replica, "barrier", True),
    ),
    Plant(
        "two-of-five-commit",
        "a follower commits what it and the leader have stored, also if there are five voters",
        wrap(
            Replication,
            "_on_append",
            lambda real, engine, node, m: real(engine, node, replace(m, stored=m.saves)),
        ),
        {"economy": True, "nodes": 5},
    ),
    Plant(
        "storing-is-stored",
        "a follower commits an entry that the leader is still syncing",
        wrap(
            Replication,
            "_on_append",
            lambda real, engine, node, m: real(engine, node, replace(m, stored=m.stored or m.storing)),
        ),
        {"economy": True, "nodes": 3, "fault": "disk stalls"},
    ),
    Plant(
        "stored-before-the-sync",
        "a leader tells a follower that it has stored an entry, and has not synced it",
        edit(
            Durability,
            "_sync",
            "self.log.sync()\ntook_s",
            "self._economy.is_on or self.log.sync()\ntook_s",
        ),
        {"economy": True, "nodes": 3},
    ),
    Plant(
        "held-is-granted",
        "a claim of what another session holds is granted",
        wrap(
            claims,
            "_claimable",
            lambda real, state, command, value: real(
                state,
                replace(command, session=value.session, lease=0) if isinstance(value, OpenClaim) else command,
                value,
            ),
        ),
    ),
    Plant(
        "settle-without-fence",
        "a settlement closes the open claim, also if it names the fence of another one",
        edit(
            claims,
            "_settle_part",
            "elif value.fence != settlement.fence:\n    put(spans, count, Outcome.FENCED)\n"
            "elif isinstance(value, OpenClaim):\n    if value.session != session:",
            "elif isinstance(value, OpenClaim):\n    if False:",
        ),
        {"fault": "outlive the lease"},
    ),
    Plant(
        "commit-before-settle",
        "a position passes a task that its worker has finished, before the ledger knows it",
        edit(
            Dispatcher,
            "_ended",
            "else:\n    self._closings.append(each)",
            "else:\n    self._closings.append(each)\n"
            "    if each.result is Result.DONE:\n"
            "        self._intake.settled(each.piece)",
        ),
    ),
    Plant(
        "joined-passes-its-neighbours",
        "a part of a joined slice lets the position pass the offsets behind its first task, not its own ones",
        swap(JoinedSlice, "places", lambda self: ((self.offset, self.count),)),
        {"bursts": True},
    ),
    Plant(
        "joined-across-handlers",
        "single submits of different handlers are joined, and all get the handler of the first",
        swap(joined_tasks, "_options_of", lambda batch: batch.queue),
        {"bursts": True},
    ),
    Plant(
        "bloom-is-proof",
        "a positive of the Bloom filter is taken for proof that a key was executed",
        swap(KeyGeneration, "find", lambda self, keys, hashes: self._filter.query(hashes)),
    ),
    Plant(
        "absence-is-proof",
        'an incomplete work journal proves "never started"',
        wrap(
            testimony,
            "testimonies",
            lambda real, runs, found, version: real(runs, _complete(runs, found), version),
        ),
    ),
    Plant(
        "snapshot-without-retries",
        "a snapshot lacks the tasks that wait for another attempt",
        edit(
            FrozenState,
            "_large_fields",
            "values: dict[TaskValue, int] = {}",
            "values, runs, keys = {}, *([e for e in s if type(e[1]).__name__ != 'Waiting'] for s in (runs, keys))",
        ),
    ),
    Plant(
        "no-fsync",
        "the journal writes a batch and does not sync it",
        edit(Segments, "append", "self._file.fdatasync()", "pass"),
        {"fault": "power loss of all"},
    ),
    Plant(
        "due-time-ignored",
        "a delayed task is run at once",
        edit(Intake, "_route_first", "if wait_ms > 0:", "if False:"),
        CUT_RESCHEDULE,
    ),
    Plant(
        "never-loaded",
        "a new owner does not load the delayed tasks that the former one had stored",
        returns(DueQueue, "_loads", ()),
    ),
    Plant(
        "changed-fires-again",
        "a schedule that is changed forgets which times have fired",
        rule(
            schedules,
            "put_schedule",
            "PutSchedule",
            "known, timetable=timetable,",
            "known, fired_ms=0, timetable=timetable,",
        ),
        CUT_FIRING,
    ),
    Plant(
        "unclaimed-so-ended",
        "a schedule that skips overlaps fires while its last task waits for its first claim",
        misreads(overlaps, "has_ended", "overlap", has_ended=True),
        {"overlaps": True},
    ),
    Plant(
        "limit-per-claim",
        "each claim gets as many tasks as the limit allows, although others run already",
        edit(LimitTable, "free", " - used.running", ""),
    ),
    Plant(
        "links-ignored",
        "a task does not wait for the tasks before it",
        returns(LineUp, "_waits_for_tasks", False),
        {"dependents": True},
    ),
    Plant(
        "next-after-any-end",
        "the next task of a chain is claimed with any settlement of the one before, and the ledger grants it",
        several(
            edit(Claimer, "_claims_of_next", " if each.result is Result.DONE", ""),
            rule(claims, "claim", "Claim", "command.after is not None", "False"),
        ),
        {"dependents": True},
    ),
    Plant(
        "ruled-has-started",
        "a dependent that a recovery has put in doubt does not wait for keyed tasks",
        swap(dependents, "_STARTED", dependents._STARTED | {"ruled"}),
        {"dependents": True, "fault": "cluster restored"},
    ),
    Plant(
        "children-ignored",
        "a task that waits for a flow does not wait for what the parent submitted",
        wrap(
            FlowWalk,
            "_take_in",
            lambda real, walk, children, inner: real(walk, children._replace(listed=[]), inner),
        ),
        {"dependents": True},
    ),
    Plant(
        "children-not-listed",
        "what a handler submitted is stored without its list",
        returns(TableLog, "_put_lists", None),
        {"dependents": True},
    ),
    Plant(
        "handler-submits-again",
        "another attempt of a task submits its tasks again",
        several(
            returns(KeptResults, "has_returned", False),
            edit(TableLog, "append_once", "if text != mark.text:", "if False:"),
        ),
        {"dependents": True},
    ),
    Plant(
        "failed-handler-submits",
        "what a handler submitted is stored, although it raised",
        swap(owned, "outliving", list),
        {"dependents": True},
    ),
    Plant(
        "submitted-is-forgotten",
        "a task counts as executed, and what its handler submitted is not stored",
        returns(attempt_runner, "_store", None),
        {"dependents": True},
    ),
    # --- one for each kind of run, and of aimed fault -------------------------------------------------------------
    Plant(
        "failed-sync-forgiven",
        "after a failed sync the journal goes on as if nothing had been lost",
        edit(RaftJournal, "write_sealed", 'self._fail(f"writing {segments.path}", error)', "pass"),
        DISKS_FAIL,
    ),
    Plant(
        "no-vote-of-two",
        "if one of two voters has lost its journal, it never votes again, so there is never a leader",
        swap(Elections, "gives_vote", lambda self, term, pair: self.votes),
        {"fault": "new disk", "nodes": 2},
    ),
    Plant(
        "silence-counted-on",
        "a heartbeat does not end the time for which the leader takes a node for silent",
        edit(SilentNodes, "heard", "before.get(each, now_ms)", "min([now_ms, *before.values()])"),
    ),
    Plant(
        "lease-from-the-answer",
        "a lease is counted from the answer to a heartbeat, not from its sending, and without a margin",
        wrap(
            SessionKeeper,
            "_confirmed",
            lambda real, keeper, sent_ms: real(
                keeper, keeper._clock.lease_ms() + keeper._config.fence_margin_ms
            ),
        ),
        {"fault": "late answer"},
    ),
    Plant(
        "testimony-twice",
        "a node may testify about a task again, and contradict itself",
        edit(
            suspects,
            "take_report",
            "if incarnation in suspect.testified:\n    return report.fact in _OPEN\n"
            "if report.fact is Fact.NEVER_STARTED and suspect.testified:",
            "if False:",
        ),
        {"fault": "witness comes back"},
    ),
    Plant(
        "copied-journals-believed",
        "a copy of work journals is taken for complete, although its node went on working",
        several(misreads(workers, "weigh", "manifest", births=()), _IGNORES_LAST_PROPOSAL),
        {"fault": "older copy"},
    ),
    Plant(
        "restored-tasks-are-new",
        "after a restore, tasks that wait in the copy are taken for tasks that never ran",
        returns(UnrecordedTime, "begun", NO_IDS),
        RESTORED,
    ),
    Plant(
        "sweeper-drops-first",
        "a parked task is deleted before it is appended to the log again",
        edit(task_requeuer, "_append", "if batches:", "log.drop_parked(kept)\nif batches:"),
        {"fault": "kill between log writes"},
    ),
    Plant(
        "id-of-the-moment",
        "the id of a schedule's task depends on when it was appended, and not on when it was due",
        wrap(
            schedule_firer,
            "firing_task",
            lambda real, firing, era, now_ms: replace(
                real(firing, era, now_ms), ids=Ids((), (firing_id(firing.name, now_ms, era),))
            ),
        ),
        CUT_FIRING,
    ),
    Plant(
        "catch-up-always",
        "all times that a schedule has missed fire later, although catch_up forbids it",
        wrap(
            schedule_firer,
            "due",
            lambda real, schedule, *rest: real(
                replace(schedule, timetable=replace(schedule.timetable, catch_up="all")), *rest
            ),
        ),
        {"fault": "all are down"},
    ),
    Plant(
        "acknowledged-and-not-moved",
        "a reschedule is acknowledged, but the task keeps its old time",
        edit(reschedule, "move_rows", "delays.move(some, due_ms, was_ms)", "len(some)"),
        CUT_RESCHEDULE,
    ),
    Plant(
        "no-window",
        "a node has more proposals in flight than the ledger remembers, and takes a forgotten answer for a refusal",
        several(
            returns(Window, "_has_room", True),
            returns(proposer, "is_forgotten", False),
        ),
        {"fault": "crowd"},
    ),
    Plant(
        "forgotten-means-free",
        "a parked task that the ledger has forgotten is appended again, as if somebody had revived it",
        edit(
            task_requeuer,
            "sort_parked",
            'if standing.state == "waiting" and standing.why in FREED:',
            'if standing.state in ("new", "waiting"):',
        ),
        {"long_lives": True},
    ),
    Plant(
        "resumed-and-not-found",
        "when a queue is resumed, nobody looks for its tasks in the store",
        returns(ResumedTasks, "loads", ()),
        {"long_lives": True, "fault": LONG_PAUSE},
    ),
    Plant(
        "removed-still-votes",
        "a node that lost its vote still counts for the majority",
        edit(Memberships, "_count_voters", "voters: set[Node] = set()", "voters: set[Node] = set(before)"),
        {"members": True},
    ),
    Plant(
        "rule-by-release",
        "a rule of the ledger depends on the program's release, and not on the ledger's version",
        rule(
            sessions,
            "join",
            "Join",
            "state.version >= 2 and command.speaks < state.version",
            "command.speaks < state.speaks",
        ),
        {"upgrade": True},
    ),
    # --- one for each defect that the simulator has found in the product (docs/internals/simulation.md) ---
    Plant(
        "stands-after-a-slow-sync",
        "the library's tick syncs, and then begins an election if the deadline has passed meanwhile",
        wrap(LibraryCore, "tick", _sync_and_then_tick),
        {"fault": DISK_STALLS},
    ),
    Plant(
        "acknowledged-during-the-sync",
        "a follower acknowledges entries that its thread is still syncing",
        edit(Replication, "_answer_leader", "if match <= self.synced_index:", "if True:"),
        {"fault": "slow disk"},
    ),
    Plant(
        "slow-for-good",
        "after one slow answer of the ledger, a node waits after each proposal for ever",
        edit(
            Proposer,
            "propose",
            "self._recorder.answered(",
            "self.lag_s = max(getattr(self, 'lag_s', 0), min(0.3, asyncio.get_running_loop().time() - began))\n"
            "await asyncio.sleep(self.lag_s)\nself._recorder.answered(",
        ),
        {"fault": DISK_STALLS},
    ),
    Plant(
        "learner-counts",
        "a voter that lost its journal counts for the majority that commits an entry",
        edit(Replication, "_on_append_reply", "if m.learning and not self.is_pair():", "if False:"),
        OLD_LEADER,
    ),
    Plant(
        "catching-up-is-enough",
        "a voter that lost its journal votes again as soon as it has caught up with a leader",
        edit(Engine, "_apply_committed", "if command == self._proof:", "if term == self.term:"),
        OLD_LEADER,
    ),
    Plant(
        "old-snapshot-for-ever",
        "a node gets the same snapshot again and again, although the journal lacks the entries after it",
        edit(Replication, "_on_append_reply", "and held >= transfer.snapshot.index", "and False"),
        {"fault": LATE_SNAPSHOT},
    ),
    Plant(
        "damaged-snapshot-opened",
        "the body of a snapshot is not checked when the store is opened",
        edit(store, "_open", "snapshots.load()", "pass"),
        {"fault": "rotten disk"},
    ),
    Plant(
        "due-time-looked-at-once",
        "how long a delayed task waits is computed only once, also if the clock is wrong then",
        several(swap(intake, "DUE_LOOK_MS", 1 << 60), swap(line_up, "DUE_LOOK_MS", 1 << 60)),
        {"fault": "wall clock"},
    ),
    Plant(
        "dead-is-for-good",
        "a node skips tasks that its ledger calls dead, although its ledger may be old",
        swap(intake, "_NOT_FINAL", ()),
        {"fault": LAGGING_RETRY},
    ),
    Plant(
        "stale-sweep",
        "a leader appends parked tasks again, although its ledger may be old",
        several(
            edit(task_requeuer.TaskRequeuer, "_sweep", "while not await self._barrier():", "while False:"),
            # A node that has just started also waits until it has compared its ledger with the log, both before it
            # leads and before it reads parked tasks. Its ledger catches up meanwhile.
            edit(Wiring, "_replica_status", "self.guard.is_admitted", "not self.is_restored"),
            edit(task_requeuer.TaskRequeuer, "all", "self._log.run,", "self._log._log.run,"),
        ),
        {"fault": POWER_AFTER_LETTERS},
    ),
    Plant(
        "failed-node-lingers",
        "a node that failed waits for answers that cannot come",
        swap(Shutdown, "_is_settled", property(lambda self: self._coordinator.idle)),
        {"fault": "disk error"},
    ),
    Plant(
        "wrong-life-testifies",
        "a node testifies about its last session from the work journals of an earlier process",
        several(
            swap(testimony, "writers", _newest_before),
            edit(testimony.Testifier, "speak", "writers(provable, known)", "writers(provable, kept)"),
        ),
        {"fault": "workers hang"},
    ),
    Plant(
        "snapshot-testifies",
        "work journals count as evidence although the node has lived on after the snapshot that has them",
        _IGNORES_LAST_PROPOSAL,
        {"fault": "older copy"},
    ),
    Plant(
        "message-has-the-last-word",
        "a task that was moved to an earlier time, and is in its queue, waits for its old time",
        several(
            # This module has imported the function by its name.
            swap(intake, "due_by_message", lambda piece: piece.batch.due_ms if piece.row is None else 0),
            wrap(delay_table, "enqueued", lambda real, batch, due_ms=0: real(batch)),
        ),
        CUT_RESCHEDULE,
    ),
    Plant(
        "a-line-for-each-limit",
        "each limit has a waiting line of its own, so nodes can wait for each other",
        swap(limits, "LIMIT_QUEUE_SINCE", 1_000),
        LIMITS,
    ),
    Plant(
        "slow-line-takes-all-room",
        "tasks that wait for a rate fill a node's memory, and it reads no others",
        several(
            returns(Backlog, "_is_slow", False),
            returns(Backlog, "_share", (1 << 20, 0)),
        ),
        LIMITS,
    ),
    Plant(
        "settled-tasks-take-room",
        "a partition is read only so far past its oldest open task",
        wrap(
            partitions._Partition, "in_memory", lambda real, owned: real(owned) + owned.offsets.settled_above
        ),
        LIMITS,
    ),
    Plant(
        "waiting-holds-the-position",
        "a task that waits for a rate holds its position until the ledger has forgotten the tasks above it",
        returns(Backlog, "take_old", ()),
        {**LIMITS, "long_lives": True, "fault": LONG_PAUSE},
    ),
    Plant(
        "blocked-unseen",
        "attention does not show tasks that wait for a dead or cancelled one",
        returns(BlockedTasks, "scan", None),
        {"dependents": True},
    ),
    *PLANTS_IN_WRITER,
    *PLANTS_IN_REMOTE_WORKERS,
    *PLANTS_IN_PAUSES,
    *PLANTS_WITHOUT_DISKS,
    *PLANTS_IN_VALUES,
    *PLANTS_IN_SHARING,
)
BY_NAME = {plant.name: plant for plant in PLANTS}
