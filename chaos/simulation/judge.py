"""Judges a simulated run. It sees everything that happens in the whole cluster, and checks it during the run and
afterwards.

For each index, the entry that a replica applies first belongs to the *canonical log*. If another replica applies
another entry there, or has another digest, that is a violation. From the decisions in this log the judge follows
the life of each task (chaos/invariants/task_life.py). Each start, effect, position and answer to a client must fit
these lives at that moment. After the run, all checks of chaos/invariants are applied to the whole history.

The rules, with the numbers of their invariants:

- Raft (3, 10, 11). All nodes apply the same entry at each index, only after a majority has synced it, and have
  equal digests. A repeated proposal is applied once. A snapshot never takes a node back, and a read shows
  everything that was applied before it.
- Claims and doubts (3, 4, 5, 9). A task starts and takes effect only under its present claim. Each incarnation
  testifies once about a task, and a resolution closes only the claim that it names.
- Time (4, 12). No session lapses while its node may still work, and the ledger's time never runs ahead of the true
  time. No task starts before it is due, after its cancel was acknowledged, or on a node that does not serve its
  queue.
- Reschedules (12). After an acknowledged reschedule the new time counts, and after a refused one the old time.
- Progress (13). A node fails only because of its disk, and every client gets an answer. All tasks end within 40 s
  after the last fault is healed, unless ``why`` or ``attention`` names what they wait for.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from oncekeeper.chaos.invariants.task_life import TERMINAL, LifeStage, TaskLife
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording.operations import Call, answered
from oncekeeper.chaos.recording.replay import decisions_of, sessions_of
from oncekeeper.chaos.simulation.expected_dependents import DEPENDENTS, ExpectedDependents
from oncekeeper.chaos.simulation.expected_firings import ExpectedFirings
from oncekeeper.chaos.simulation.expected_losses import ExpectedLosses
from oncekeeper.chaos.simulation.expected_starts import ExpectedStarts
from oncekeeper.chaos.simulation.expected_workers import ExpectedWorkers
from oncekeeper.chaos.simulation.machines.loop import ProcessLoop, Scheduler
from oncekeeper.chaos.simulation.run_record import RunRecord, error_text
from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of
from oncekeeper.dedup.pasts import PASTS_SINCE
from oncekeeper.log.delay_port import LogPosition
from oncekeeper.log.memory import MemoryLog
from oncekeeper.node.chaos_hooks import token_of
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Allocated
from oncekeeper.raft.ledger.events import (
    Effects,
    LeaseClosed,
    LeaseOpened,
    ReachChanged,
    Resolved,
    SessionClosed,
    SessionOpened,
    Testified,
)
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.records import Session, WorkerLease
from oncekeeper.raft.ledger.state import LEASES_FROM
from oncekeeper.worker.messages import Work

DIGEST_EVERY = 64
LEDGER_AHEAD_MS = 4000.0
"""By how much the ledger's time may run ahead of the true time in a run, because of slow links and clocks that
drift."""


class Judge(RunRecord):
    def __init__(
        self,
        scheduler: Scheduler,
        log: MemoryLog,
        late_ms: int,
        happened: Callable[..., None],
        lease_left_ms: Callable[[str, int], int],
    ) -> None:
        """``happened`` reports decisions to the faults that wait for them. ``lease_left_ms`` returns the time that
        is left of a node's lease."""
        super().__init__(scheduler)
        self.lives: dict[TaskId, TaskLife] = {}
        self.canonical: dict[int, bytes] = {}
        self._synced: dict[str, dict[int, int]] = {}  # by node and term: the highest index
        self._durable: set[tuple[int, int]] = set()
        """The index and term of each entry that ``committed`` has checked."""
        self.highest = 0
        self.last_id = 0
        """The highest number that was given out as an id."""
        self.digests: dict[int, tuple[str, bytes]] = {}
        self.cancelled: set[TaskId] = set()
        self.expected_starts = ExpectedStarts(self.lives, self.reached)
        self.expected_dependents = ExpectedDependents(self.lives, self.reached)
        self.expected_losses = ExpectedLosses(self)
        self.expected_workers = ExpectedWorkers(self, self.lives)
        self.timetables = ExpectedFirings(self, late_ms, self.lives)
        self.retry_due_ms: dict[TaskId, int] = {}
        self.on_decision: Callable[[h.Decision, LifeStage], None] = lambda *_: None
        """Called after each decision, with the task's state before it."""
        self.on_entry: Callable[[Effects, Ledger], None] = lambda *_: None
        """Called after the decisions of each entry."""
        self._log = log
        self._happened = happened
        self._lease_left_ms = lease_left_ms
        self._most_slack_ms = 0.0
        self._left_ms: dict[int, int] = {}
        """In containers: the ledger time that each session and lease had left after the last entry."""
        self._tokens: set[tuple[int, int]] = set()
        self._acted: set[TaskId] = set()
        self._indexes: dict[tuple[int, int], int] = {}
        """For each proposal, by its token, its first entry in the log."""
        self._words: set[tuple[TaskId, int, int]] = set()
        self._ledger_ms = 0
        self._reached: dict[int, int] = {}
        """The last entry that each process of a node has applied."""
        self.proposers: dict[int, float] = {}
        """When each proposer's process started."""
        self._measured_ms: Counter[int] = Counter()

    def callback_raised(self, loop: ProcessLoop, error: BaseException) -> None:
        self.violated(13, f"a callback of {loop.name} raised {error_text(error)}")

    def life(self, task_id: TaskId) -> TaskLife:
        life = self.lives.get(task_id)
        if life is None:
            life = self.lives[task_id] = TaskLife(task_id, self.history.forgets)
        return life

    # --- the ledger's log ---------------------------------------------------------------------------------------

    def synced(self, node: str, index: int, term: int) -> None:
        """The node's journal is synced up to an entry with this index and term."""
        ends = self._synced.setdefault(node, {})
        ends[term] = max(index, ends.get(term, 0))

    def has_checked(self, index: int, term: int) -> bool:
        return (index, term) in self._durable

    def committed(self, node: str, index: int, term: int, voters: int) -> None:
        """Checks that a majority has synced the entry. This is checked directly, because a fault rarely strikes at
        the one moment at which an unsynced entry would be lost."""
        self._durable.add((index, term))
        holders = sum(
            any(end >= index for later, end in ends.items() if later >= term)
            for ends in self._synced.values()
        )
        if 2 * holders <= voters:
            self.violated(11, f"{node} applies index {index}, which {holders} of {voters} voters have synced")

    def applied(
        self, node: str, index: int, payload: bytes, effects: Effects, ledger: Ledger, incarnation: int
    ) -> None:
        self._reached[incarnation] = index
        known = self.canonical.get(index)
        if known is not None:
            if known != payload:
                self.violated(
                    11, f"{node} applies another entry at index {index} than was applied there before"
                )
        else:
            self.canonical[index] = payload
            if index < self.highest:
                self.violated(11, f"{node} applies index {index} for the first time, after {self.highest}")
            self.highest = max(self.highest, index)
            if not effects.repeated:
                self._indexes[token_of(effects.proposal)] = index
                for answer in effects.answers:
                    if isinstance(answer, Allocated):
                        self.last_id = max(self.last_id, answer.start + answer.count - 1)
                self._once(effects)
                self._measured(effects.proposal)
                self._decided(effects, ledger)
                self.on_entry(effects, ledger)
                self.timetables.on(effects, ledger)
            if ledger.database_ms:
                self._caught_up(effects.proposal, ledger)
            self._time_passed(ledger.now_ms)
        if index % DIGEST_EVERY == 0:
            self.digest(node, index, ledger)

    def restored(self, node: str, incarnation: int, index: int) -> None:
        """Checks that a snapshot takes a node forward. Otherwise the node would answer from an older state."""
        reached = self._reached.get(incarnation, 0)
        if index < reached:
            self.violated(11, f"{node} goes back to a snapshot of index {index}, having applied {reached}")
        self._reached[incarnation] = index

    def _measured(self, proposal: c.Proposal) -> None:
        """Checks that no leader adds more to ledger time than has passed since it started."""
        for command in proposal.commands:
            born = self.proposers.get(proposal.proposer)
            if not isinstance(command, c.Advance) or born is None:
                continue
            self._measured_ms[proposal.proposer] += command.elapsed_ms
            told = self._measured_ms[proposal.proposer]
            passed = (self.scheduler.now - born) * 1000
            if told > passed * 1.01 + 5:
                text = f"{command.timekeeper} has measured {told} ms of ledger time, and lives for {passed:.0f} ms"
                self.violated(4, text)

    def _once(self, effects: Effects) -> None:
        """Checks that a proposal is applied only once per token, and that a testimony counts only once per task."""
        proposal = effects.proposal
        token = (proposal.proposer, proposal.sequence)
        if proposal.commands and token in self._tokens:
            self.violated(3, f"the proposal {token} is applied a second time, at index {effects.index}")
        self._tokens.add(token)
        said = [command.incarnation for command in proposal.commands if isinstance(command, c.Testify)]
        rules = [command for command in proposal.commands if isinstance(command, c.Rule) and command.fence]
        for event in effects.events:
            if isinstance(event, Testified):
                self._happened("testified", event.node, event)
            if isinstance(event, Testified) and len(said) == len(proposal.commands) == 1:
                for task_id in event.ids:
                    word = (task_id, event.fence, said[0])
                    if word in self._words:
                        self.violated(
                            9, f"{id_text(task_id)}: incarnation {said[0]} testifies twice", task_id
                        )
                    self._words.add(word)
            alone = len(rules) == len(proposal.commands) == 1
            if isinstance(event, Resolved) and alone and event.fence != rules[0].fence:
                text = f"a ruling on fence {rules[0].fence} closes the suspect of fence {event.fence}"
                self.violated(5, text, *event.ids)

    def digest(self, node: str, index: int, ledger: Ledger) -> None:
        digest = ledger.digest()
        first = self.digests.setdefault(index, (node, digest))
        self.history.digests.append(h.Digest(node, index, digest.hex(), self.t_ns))
        if first[1] != digest:
            self.violated(10, f"at index {index} the state of {node} differs from that of {first[0]}")

    def _caught_up(self, proposal: c.Proposal, ledger: Ledger) -> None:
        """In containers, the ledger's clock leaps after a standstill. Checks that this shortens no lease."""
        before = self._left_ms
        holders: dict[int, Session | WorkerLease] = {**ledger.sessions, **ledger.leases}
        self._left_ms = {number: each.expires_ms - ledger.now_ms for number, each in holders.items()}
        steps = [each.elapsed_ms for each in proposal.commands if isinstance(each, c.Advance)]
        leap_ms = ledger.now_ms - self._ledger_ms - sum(steps)
        if not steps or leap_ms <= 0:
            return
        self._most_slack_ms = max(0.0, self._most_slack_ms - leap_ms)  # it must still not pass the true time
        if len(steps) < len(proposal.commands):  # the other commands may end a lease, or begin its time anew
            before = {at: min(ms, holders[at].timeout_ms) for at, ms in before.items() if at in holders}
        for number, left_ms in before.items():
            if self._left_ms.get(number, 0) < left_ms - sum(steps):
                self.violated(4, f"a leap of ledger time by {leap_ms} ms shortens the lease {number}")

    def _time_passed(self, now_ms: int) -> None:
        if now_ms < self._ledger_ms:
            self.violated(4, f"ledger time went back from {self._ledger_ms} to {now_ms} ms")
        self._ledger_ms = now_ms
        slack = self.scheduler.now * 1000 - now_ms
        # Remember the largest lead of the true time over the ledger's time. The ledger's time may reduce that lead
        # only by LEDGER_AHEAD_MS, plus a little for drift.
        self._most_slack_ms = max(self._most_slack_ms, slack)
        if slack < self._most_slack_ms - LEDGER_AHEAD_MS - 0.02 * self.scheduler.now * 1000:
            gained = self._most_slack_ms - slack
            self.violated(4, f"ledger time gained {gained:.0f} ms on true time: leases end early")

    def _decided(self, effects: Effects, ledger: Ledger) -> None:
        t_ns = self.t_ns
        if ledger.version >= PASTS_SINCE:
            self.expected_losses.since = min(self.expected_losses.since, effects.index)
        delays = {
            (task_id, settlement.fence): settlement.delay_ms
            for command in effects.proposal.commands
            if isinstance(command, c.Settle)
            for settlement in command.settlements
            if settlement.result is c.Result.RETRY and settlement.delay_ms
            for task_id in settlement.ids
        }
        for decision in decisions_of(effects):
            self.history.decisions.append(decision)
            life = self.life(decision.id)
            if isinstance(decision, h.Cancelled | h.Revived) or (
                isinstance(decision, h.Postponed)
                and not decision.hold_ms  # this also ends the delay of a retry
            ):
                self.retry_due_ms.pop(decision.id, None)
            if isinstance(decision, h.Revived):
                # Another client has retried the task, perhaps before the first client heard that it was cancelled.
                self.cancelled.discard(decision.id)
                self.expected_starts.revived(decision.id)
                self.expected_dependents.revived.add(decision.id)
            if isinstance(decision, h.MergeEnded) and decision.is_executed:
                self.expected_dependents.ran_for(decision.into, decision.id)
            if isinstance(decision, h.Claimed):
                due = self.retry_due_ms.pop(decision.id, 0)
                if life.state is LifeStage.WAITING and ledger.now_ms < due:
                    text = f"claimed at {ledger.now_ms} ms of ledger time; its retry is due at {due}"
                    self.violated(12, f"{id_text(decision.id)}: {text}", decision.id)
            if isinstance(decision, h.Ruled) and decision.by.startswith("human:"):
                self._ruled_by_person(decision)
            if isinstance(decision, h.Settled):
                self._retried(decision, life, ledger.now_ms, delays.get((decision.id, decision.fence), 0))
            wrong = len(life.wrong)
            before = life.state
            life.on(decision)
            self.on_decision(decision, before)
            self.expected_losses.on(decision)
            if isinstance(decision, h.Suspected):
                self.expected_workers.suspected(decision)
            self.events.append(
                (t_ns, "ledger", type(decision).__name__.upper(), decision.id, _text(decision))
            )
            self.reached.add(type(decision).__name__)
            if len(life.wrong) > wrong:
                self.violated(3, life.wrong[-1], decision.id)
        self.history.sessions += sessions_of(effects)
        for event in effects.events:
            if isinstance(event, ReachChanged):
                self._reach_changed(event)
            if isinstance(event, SessionOpened | SessionClosed):
                why = f" {event.why}" if isinstance(event, SessionClosed) else ""
                self.reached.add(type(event).__name__ + why)
                if isinstance(event, LeaseOpened):
                    self.expected_workers.opened(event)
                elif isinstance(event, LeaseClosed):
                    self.expected_workers.closed(event)
                elif isinstance(event, SessionOpened):
                    self._happened("session opened", event.node)
                elif event.why == "lapsed":
                    self._lapsed(event)
                text = f"{event.node} session {event.session} incarnation {event.incarnation}{why}"
                self.note("ledger", type(event).__name__.upper(), None, f"{effects.index}: {text}")

    def _ruled_by_person(self, ruled: h.Ruled) -> None:
        """Checks a person's resolution. People look at the effects first, so a wrong verdict means that the
        ledger applied the resolution to another claim than the person meant."""
        if ruled.verdict is c.Verdict.NOT_EXECUTED and ruled.id in self._acted:
            text = f'a person\'s "not executed" closes the claim of fence {ruled.fence}, and it took effect'
            self.violated(5, f"{id_text(ruled.id)}: {text}", ruled.id)

    def _retried(self, settled: h.Settled, life: TaskLife, now_ms: int, delay_ms: int) -> None:
        # Only if this settlement closes the claim. A late one is refused, and delays nothing.
        if (
            settled.result is c.Result.RETRY
            and life.state is LifeStage.CLAIMED
            and life.fence == settled.fence
        ):
            self.retry_due_ms[settled.id] = now_ms + delay_ms

    def _reach_changed(self, event: ReachChanged) -> None:
        kind = "worker" if event.session > LEASES_FROM else "node"
        what = "absent" if event.is_absent else "back"
        self.reached.add(f"a {kind} is {what}")
        self.note("ledger", what.upper(), None, f"{event.node} session {event.session}")
        if event.is_absent and kind == "node":
            self._lapsed(event)
        elif event.is_absent:
            self.expected_workers.ended(event.session, has_lapsed=True)

    def _lapsed(self, event: SessionClosed | ReachChanged) -> None:
        """Checks that the node has stopped starting tasks, by its own clock, before its session lapses."""
        self.expected_starts.lapsed.add(event.node)
        left_ms = self._lease_left_ms(event.node, event.session)
        if left_ms > 0:
            text = f"session {event.session} of {event.node} lapsed, and its lease has {left_ms} ms left"
            self.violated(4, text)

    # --- what nodes ask and hear --------------------------------------------------------------------------------

    def heard(self, call: Call, effects: Effects) -> None:
        """Called when a node got an answer from the ledger. The answers are checked after the run."""
        index = self._indexes.get(token_of(effects.proposal), 0)
        self.history.operations += answered(call, self.t_ns, index, effects.answers)

    # --- the sink -----------------------------------------------------------------------------------------------

    def started(self, node: str, work: Work, task_id: TaskId, latest_ms: int) -> None:
        """Called when a task starts. ``latest_ms``: the latest time that any node's clock has shown."""
        self.note(node, "START", task_id, f"fence {work.fence} attempt {work.attempt}")
        self.history.starts.append(h.Started(task_id, work.fence, 0, self.t_ns))
        life = self.lives.get(task_id)
        if life is None or work.fence not in life.fences:
            self.violated(4, f"{id_text(task_id)} starts under fence {work.fence}, never granted", task_id)
        elif life.state is not LifeStage.CLAIMED or life.fence != work.fence:
            what = f"starts on {node} under fence {work.fence}, and is {life.state.value} ({life.fence})"
            self.violated(4, f"{id_text(task_id)} {what}: its claim is gone", task_id)
        if task_id in self.cancelled:
            self.violated(
                12, f"{id_text(task_id)} starts, and a client was told that it is cancelled", task_id
            )
        self.check_wait_is_over(task_id, latest_ms)

    def check_wait_is_over(self, task_id: TaskId, latest_ms: int) -> None:
        """Checks that a task which starts, or is merged, waits neither for other tasks nor for its time."""
        if wrong := self.expected_dependents.wrong(task_id):
            self.violated(DEPENDENTS, wrong, task_id)
        due_ms = self.expected_starts.earliest_ms(task_id)
        if latest_ms < due_ms:
            self.violated(12, f"{id_text(task_id)} starts {due_ms - latest_ms} ms early", task_id)

    def effect(self, node: str, work: Work, task_id: TaskId, pid: int) -> None:
        self.note(node, "EFFECT", task_id, f"fence {work.fence} pid {pid}")
        self.history.effects.append(h.Effect(task_id, work.fence, pid, self.t_ns))
        self._acted.add(task_id)
        life = self.lives.get(task_id)
        if life is not None and (life.state is not LifeStage.CLAIMED or life.fence != work.fence):
            what = f"takes effect under fence {work.fence}, and is {life.state.value} ({life.fence})"
            self.violated(5, f"{id_text(task_id)} {what}: a zombie", task_id)

    # --- the task log -------------------------------------------------------------------------------------------

    def placed(self, partition: int, base: int, ids: Ids) -> None:
        for at, task_id in enumerate(ids):
            self.history.placed.append(h.Placed(partition, base + at, task_id))

    def committing(self, node: str, positions: dict[int, int]) -> None:
        """Called before a node commits positions, because the tasks that they pass can still be looked up then."""
        committed = self._log.committed()
        for partition, position in sorted(positions.items()):
            before = committed.get(partition, 0)
            if position < before:
                continue  # from a former owner; the log ignores this position
            self.note(node, "COMMIT", None, f"partition {partition} from {before} to {position}")
            for placed in self.history.placed:
                if placed.partition == partition and before <= placed.offset < position:
                    self._passed(placed)

    def positions_stored(self, partitions: Iterable[int]) -> None:
        """Called after the log has taken a commit. Records what the log has, which may differ from what the node
        asked for."""
        committed = self._log.committed()
        self.history.positions.extend(
            h.Position(each, committed[each], self.t_ns) for each in sorted(partitions)
        )

    def dropping(self, node: str, places: Iterable[LogPosition]) -> None:
        """Called before delayed tasks are dropped. They must have ended, or be parked."""
        self.note(node, "DROP", None, f"{len(list(places))} places")
        for place in places:
            for placed in self.history.placed:
                here = placed.partition == place.partition
                if here and place.offset <= placed.offset < place.offset + place.count:
                    life = self.lives.get(placed.id)
                    state = life.state if life is not None else LifeStage.NEW
                    elsewhere = self._log.find_parked(ids_of([placed.id])) or self._stands_again(placed)
                    if state not in (*TERMINAL, LifeStage.MERGED) and not elsewhere:
                        self.violated(6, f"{id_text(placed.id)} is dropped, and is {state.value}", placed.id)
                    self.reached.add("delayed tasks dropped")

    def _stands_again(self, passed: h.Placed) -> bool:
        """Whether the task was appended again, and that copy is still above the position or in the store of delayed
        tasks."""
        committed = self._log.committed()
        return any(
            other.id == passed.id
            and other is not passed
            and (
                other.offset >= committed[other.partition]
                or self._log.delays.standing(LogPosition(other.partition, other.offset))
            )
            for other in self.history.placed
        )

    def _passed(self, placed: h.Placed) -> None:
        life = self.lives.get(placed.id)
        state = life.state if life is not None else LifeStage.NEW
        if state in (LifeStage.EXECUTED, LifeStage.CANCELLED, LifeStage.MERGED):
            return
        if state not in TERMINAL and self._log.delays.standing(LogPosition(placed.partition, placed.offset)):
            self.reached.add("delayed tasks kept")
            return
        parked = bool(self._log.find_parked(ids_of([placed.id])))
        if state not in TERMINAL and not parked and not self._stands_again(placed):
            self.violated(
                6,
                f"{id_text(placed.id)} at offset {placed.offset} of partition {placed.partition} is passed, and is "
                f"{state.value}",
                placed.id,
            )
        if state is LifeStage.DEAD and not parked:
            self.violated(6, f"{id_text(placed.id)} is dead, and its message is not parked", placed.id)


def _text(decision: Any) -> str:
    fields = [
        f"{name} {getattr(decision, name)}"
        for name in decision.__struct_fields__
        if name not in ("id", "t_ns")
    ]
    return ", ".join(fields)
