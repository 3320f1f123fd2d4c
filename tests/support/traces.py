"""Golden traces: text files that tell what the coordinator and the ledger do when something happens.

    # a comment
    submit charge                               a step: something happens. Each ``do_`` method of Story is one.
        n1: Dispatch RUN handler=charge ...     an indented line: what the product did then

``replay`` performs the steps of a text, and returns the text with the lines that the product gives today.

The words are those of the code. ``n1: ...`` is an effect of that node's coordinator
(node/coordinator/base/messages.py), and ``ledger: ...`` is a command with its answer, or an event
(raft/ledger/events.py). Session n1.2 is that of the second start of n1. Fences are numbered in the order in which
the story shows them. Times are relative to now. Zeros and empty texts are left out, and so is what would be the
same in every story: heartbeats, reads that find nothing, notes for the work history.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Sequence
from enum import Enum

import msgspec

from oncekeeper.declarations.limits import parse_rate
from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of, keyed_id
from oncekeeper.log.delay_port import WaitsFor, waits_for
from oncekeeper.log.locating import stored_positions
from oncekeeper.log.memory import MemoryLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import duration_ms
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.leader.schedule_firer import ScheduleFirer
from oncekeeper.node.leader.task_requeuer import append_again, sort_parked
from oncekeeper.node.operations.retry import _park
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Answer, Answered, Joined, Outcome, Span
from oncekeeper.raft.ledger.events import Effects, Resolved, SessionClosed, Suspected
from oncekeeper.raft.ledger.ledger import Ledger, LedgerSettings
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.causes import cause_of_text
from oncekeeper.worker.messages import Culprit, Ended, Part, Report, Work
from tests.support.coordinated import PARTITIONS, FakeNode, RescheduleCaller, World, handler

STEP_MS = 100
KEYS_KEPT_MS = 60_000
"""For how long the ledger of a story remembers keyed tasks. A real one does for 35 days."""
SILENT = (
    m.Propose, m.Remember, m.Release, m.LoadDue, c.Heartbeat, c.Advance, c.AllocateIds, c.RaiseVersion, c.PutClass,
)  # fmt: skip
"""What no story tells. A proposal is told by the ledger, with its answer."""
LEFT_OUT = {
    "needs_permit",
    "ticket", "number", "epoch", "tasks_max", "stored_ms", "ttr_ms", "bodies", "body", "message", "has_attempt",
    "count", "then", "timeout_ms", "speaks", "incarnation", "consumes", "now_ms", "revision", "owner", "catch_up",
    "is_long", "computes", "start_by_ms", "scopes", "ready", "overlap", "sets_aside", "forgotten",
    "after_attempt", "reopens",
}  # fmt: skip
LEFT_OUT_OF_WORK = LEFT_OUT | {
    "queue",
    "weight",
    "after",
    "failed",
    "claimed_ms",
    "submitted_ms",
    "scheduled_ms",
    "has_waited",
    "covers_older",
    "may_report",
    "of_results",
}
DETAILS = {
    Outcome.GRANTED: "attempt",
    Outcome.EARLY: "wait_ms",
    Outcome.HELD: "session",
    Outcome.LIMITED: "wait_ms",
}


def replay(text: str) -> str:
    story = Story()
    for number, line in enumerate(text.splitlines(), start=1):
        if line.startswith(" "):
            continue
        story.lines.append(line)
        if line and not line.startswith("#"):
            try:
                story.step(*shlex.split(line))
            except Exception as error:
                error.add_note(f"line {number}: {line}")
                raise
    return "\n".join(story.lines) + "\n"


class Story(World):
    def __init__(self) -> None:
        settings = LedgerSettings(keyed_retention_ms=KEYS_KEPT_MS)
        log = MemoryLog(PARTITIONS, clock_ms=lambda: self.wall_ms)
        super().__init__(seed=1, handlers={}, log=log, ledger=Ledger(1, settings), now_ms=60_000)
        self.lines: list[str] = []
        self._names: dict[TaskId, str] = {}
        self._fences: dict[int, int] = {}
        self._sessions: dict[int, str] = {}
        self.schedules = ScheduleFirer(
            self.ledger,
            node="n1",
            late_ms=30_000,
            wall_ms=lambda: self.wall_ms,
            is_leader=lambda: True,
            barrier=self._barrier,
            propose=self._propose,
            append=self._append,
            spawn=lambda work: None,
            notes={},
        )
        while self.ledger.version < NEWEST:
            self.raise_version()

    def step(self, verb: str, *words: str) -> None:
        named = dict(word.split("=", 1) for word in words if "=" in word)
        getattr(self, f"do_{verb}")(*(word for word in words if "=" not in word), **named)
        self._go_on()
        self.ledger.check_invariants()

    def _go_on(self) -> None:
        """Until the ledger has answered all that the nodes ask. Workers wait for ``report``."""
        alive = [node for node in self.nodes.values() if node.alive]
        while any(node.asked for node in alive):
            for node in alive:
                if node.asked:
                    node.answer_one()
        for node in alive:
            node.commit()

    # --- steps ------------------------------------------------------------------------------------------------

    def do_handler(
        self,
        name: str,
        on_doubt: str = "check",
        retries: str = "3",
        retry_delay: str = "1s",
        length: str = "short",
        kind: str = "cpu",
    ) -> None:
        """``length``: what the nodes have learned of its tasks; "" if they know nothing yet."""
        delay_ms = duration_ms(retry_delay)
        info = msgspec.structs.replace(
            handler(name, on_doubt, int(retries)), retry_delay_ms=delay_ms, retry_delay_ms_max=delay_ms
        )
        self.handlers = {**self.handlers, name: msgspec.structs.replace(info, kind=kind, takes=name)}
        self.slots[self.handlers[name].lane] = 2
        if length:
            self.propose((c.PutClass(name, info.kind, length),))

    def do_limit(self, scope: str, running: str = "0", rate: str = "") -> None:
        """A person limits how many tasks run at once, or start within a time."""
        starts, window_ms = parse_rate(rate) if rate else (0, 0)
        self.propose((c.PutLimit(scope, Limit(starts, window_ms, int(running), by="ann")),))

    def do_start(self, node: str, without: str = "", changed: str = "") -> None:
        """The node's application may lack a handler that the others have, or have it with other arguments."""
        known = self.handlers
        self.handlers = {name: info for name, info in known.items() if name != without}
        if changed:
            self.handlers[changed] = msgspec.structs.replace(known[changed], takes="others")
        self.start(node)
        self.handlers = known

    def do_kill(self, node: str) -> None:
        self.nodes[node].kill()

    def do_freeze(self, node: str) -> None:
        """The node's processes get no processor time, until ``thaw``."""
        self.nodes[node].alive = False

    def do_thaw(self, node: str) -> None:
        self.nodes[node].alive = True

    def do_drain(self, node: str) -> None:
        """The node is being stopped: it starts nothing more, and what runs may finish."""
        self.nodes[node].feed(m.Drain())

    def do_leave(self, node: str) -> None:
        self.nodes[node].kill()
        self.propose((c.Leave(self.nodes[node].session),))

    def do_submit(
        self,
        name: str,
        count: str = "1",
        key: str = "",
        queue: str = "default",
        due_in: str = "",
        then: str = "",
    ) -> None:
        due_ms = self.wall_ms + duration_ms(due_in) if due_in else 0
        if key:
            ids = Ids((), (keyed_id(queue, key),))
            self._names[ids.keys[0]] = repr(key)
            self.log.append([TaskBatch(queue=queue, handler=name, ids=ids, bodies=(b"{}",))])
        else:
            self.submit(name, int(count), queue, due_ms, then, self.wall_ms)
        self._wake()

    def do_journal(self, node: str, fact: str) -> None:
        """A worker of the node writes a mark into its work journal, about the first tasks that it was handed."""
        work, _ = self.nodes[node].works[0]
        self.nodes[node].marks |= {(work.fence, task_id): c.Fact[fact] for task_id in work.ids}

    def do_report(
        self, node: str, ended: str, error: str = "", count: str = "", culprit: str = "ITSELF"
    ) -> None:
        """A worker of the node reports how the first tasks that it was handed have ended."""
        works = self.nodes[node].works
        work, at = works.popleft()
        tasks = int(count) if count else len(work.ids) - at
        if at + tasks < len(work.ids):
            works.appendleft((work, at + tasks))
        cause = cause_of_text(error) if error else None  # without an error, INVALID means refused arguments
        part = Part(at, tasks, Ended[ended], error=error, culprit=Culprit[culprit], cause=cause)
        self.nodes[node].feed(m.Reported((Report(work.number, (part,), self.wall_ms, self.wall_ms, 100, 1),)))

    def do_extend(self, node: str, time: str) -> None:
        """The program that has pulled the first tasks of the node gets more time."""
        work, _ = self.nodes[node].works[0]
        self.propose((c.Extend(work.fence, work.ids, duration_ms(time)),))

    def do_wait(self, time: str) -> None:
        for _ in range(duration_ms(time) // STEP_MS):
            self.pass_time(STEP_MS)
            self._go_on()

    def do_where(self, task: str) -> None:
        """Asks each node what it does with the task now. ``oncekeeper task why`` says so, too."""
        (task_id,) = self._ids(task)
        for node in self.nodes.values():
            if node.alive and (does := node.coordinator.where(task_id)):
                self.lines.append(f"    {node.name}: {does}")

    def do_cancel(self, task: str, by: str) -> None:
        self.propose((c.Cancel(self._ids(task), by),))
        self.log.delays.drop(stored_positions(self.log, int(task)))

    def do_stop(self, node: str, task: str, by: str) -> None:
        """Somebody cancels a task that runs. The node's workers are asked to stop it."""
        (task_id,) = self._ids(task)
        self.propose((c.Cancel(self._ids(task), by, running=True),))
        self.nodes[node].feed(m.TaskStopped(task_id))

    def do_retry(self, task: str, by: str) -> None:
        _park(self.log, int(task), dict, is_cancelled=False)
        self.propose((c.Revive(self._ids(task), by),))
        self._requeue()

    def do_rule(self, task: str, verdict: str, by: str) -> None:
        self.propose((c.Rule(self._ids(task), c.Verdict[verdict], f"human:{by}"),))
        self._requeue()

    def do_pause(self, queue: str, by: str) -> None:
        self.propose((c.PutQueue(queue, True, by),))

    def do_resume(self, queue: str, by: str) -> None:
        self.propose((c.PutQueue(queue, False, by),))
        for node in self.nodes.values():
            node.feed(m.Tick())

    def do_reschedule(self, task: str, due_in: str) -> None:
        (task_id,) = self._ids(task)
        self.tell("answer", RescheduleCaller(self).reschedule(task_id, self.wall_ms + duration_ms(due_in)))

    def do_schedule(self, name: str, when: str, handler: str) -> None:
        timetable = c.Timetable(when, "", handler, "default", b"{}")
        self.propose((c.PutSchedule(name, timetable, "hand", "ann", self.wall_ms),))

    def do_fire(self) -> None:
        """The leader looks which schedules are due."""
        asyncio.run(self.schedules.turn())

    # --- what the product did -----------------------------------------------------------------------------------

    def new_node(self, name: str, incarnation: int) -> FakeNode:
        return TracedNode(self, name, incarnation)

    def applied(self, effects: Effects) -> None:
        for command, answer in zip(effects.proposal.commands, effects.answers, strict=True):
            if isinstance(answer, Joined):
                self._sessions[answer.session] = f"{command.node}.{command.incarnation}"
            self.tell("ledger", command, answer)
        for event in effects.events:
            by_testimony = isinstance(event, Resolved) and event.by == "testimony"
            if by_testimony or isinstance(event, SessionClosed | Suspected):  # the answers say all else
                self.tell("ledger", event)

    def tell(self, actor: str, said: object, answer: object = None) -> None:
        if not isinstance(said, SILENT):
            told = f"    {actor}: {type(said).__name__} {self._fields(said)}".rstrip()
            self.lines.append(told if answer is None else f"{told} -> {self._answer(answer)}")

    def _answer(self, answer: object) -> str:
        if isinstance(answer, Answered):
            return ", ".join(map(self._span, answer.spans))
        if isinstance(answer, tuple):
            return self._field("", answer)
        return f"{type(answer).__name__} {self._fields(answer)}".rstrip()

    def _span(self, span: Span) -> str:
        detail = self._field(DETAILS[span.outcome], span.detail) if span.outcome in DETAILS else ""
        return " ".join(filter(None, (span.outcome.name, self._field("fence", span.fence), detail)))

    def _fields(self, value: object) -> str:
        left_out = LEFT_OUT_OF_WORK if isinstance(value, Work) else LEFT_OUT
        names = [name for name in type(value).__match_args__ if name not in left_out]  # type: ignore[attr-defined]
        return " ".join(filter(None, (self._field(name, getattr(value, name)) for name in names)))

    def _field(self, name: str, value: object) -> str:
        """Names instead of numbers, and spans of time instead of times."""
        match value:
            case bool():
                return (
                    ""
                    if name
                    in ("running", "gave_up", "failed", "may_repeat", "runs_apart", "is_adopted", "compares")
                    and not value
                    else f"{name}={value}"
                )
            case int() if name in ("partition", "offset", "base"):
                return f"{name}={value}"
            case None | 0 | "" | b"" | ():
                return ""
            case Ids():
                return self._tasks(value)
            case TaskBatch():
                return self._tasks(value.ids)
            case Enum():
                return value.name
            case tuple():
                return ", ".join(self._field(name, each) for each in value)
            case frozenset():
                return f"{name}={','.join(sorted(value))}"
            case dict():
                return " ".join(f"{key}={value[key]}" for key in sorted(value))
            case int() if name == "id":
                return self._tasks(ids_of([value]))
            case bytes():
                return self._tasks(Ids((), (value,)))
            case int() if name == "session":
                return f"session={self._sessions[value]}"
            case int() if name in ("fence", "turn"):
                return f"{name}={self._fences.setdefault(value, len(self._fences) + 1)}"
            case int() if waits_for(value) is not WaitsFor.TIME:
                return f"{name[:-3]}=resumed"
            case int() if name in ("due_ms", "at_ms"):
                return f"{name[:-3]}={(value - self.wall_ms) / 1000:g}s" if value != self.wall_ms else ""
            case int() if name.endswith("_ms"):
                return f"{name[:-3]}={value / 1000:g}s"
            case str() if " " in value:
                return f"{name}={value!r}"
            case str() | int():
                return f"{name}={value}"
        return self._fields(value)

    def _tasks(self, ids: Ids) -> str:
        runs = [f"{start}..{start + count - 1}" if count > 1 else f"{start}" for start, count in ids.runs]
        word = "task" if len(ids) == 1 else "tasks"
        return f"{word} " + ", ".join(runs + [self._names.get(key, id_text(key)) for key in ids.keys])

    def _ids(self, text: str) -> Ids:
        return ids_of([int(text)])

    # --- what the leader's jobs need ------------------------------------------------------------------------------

    def _wake(self) -> None:
        for node in self.nodes.values():
            node.feed(m.MoreToRead(None))

    def _requeue(self) -> None:
        """The leader appends again what was parked and may run now (node/leader/task_requeuer.py)."""
        parked = [task for kind in ("dead", "suspect") for _, task in self.log.parked(kind, 0, 100)]
        again, drop = sort_parked(self.ledger, parked)
        append_again(self.log, again, lambda partitions: self._wake())
        self.log.drop_parked(drop)

    async def _barrier(self) -> bool:
        return True

    async def _propose(self, commands: tuple[c.Command, ...]) -> tuple[Answer, ...]:
        return self.propose(commands)

    async def _append(self, batches: Sequence[TaskBatch]) -> None:
        for batch in batches:
            self._names[batch.ids.keys[0]] = f"of {batch.submitted_by.partition(' for ')[0]}"
        self.log.append(batches)
        self._wake()


class TracedNode(FakeNode):
    """Tells the effects of its coordinator."""

    world: Story
    owned: frozenset[int] = frozenset()

    def feed(self, event: m.Event) -> None:
        if isinstance(event, m.Assigned) and event.positions.keys() != self.owned:
            self.owned = frozenset(event.positions)
            self.world.lines.append(
                f"    {self.name}: owns partitions {', '.join(map(str, event.positions))}"
            )
        super().feed(event)

    def perform(self, effect: m.Effect) -> None:
        if isinstance(effect, m.AskOthers):
            others = [node for node in self.world.nodes.values() if node.alive and node is not self]
            answer = m.OthersAsked(
                {
                    name: any(
                        node.handlers.get(name) not in (None, self.handlers.get(name)) for node in others
                    )
                    for name in effect.handlers
                }
            )
            self.world.tell(self.name, effect, answer)
            self.feed(answer)
            return
        if not isinstance(effect, m.Read):
            self.world.tell(self.name, effect)
        super().perform(effect)
        if isinstance(effect, m.Read) and (items := self._events[-1].items):
            self.world.tell(self.name, effect, tuple(item.batch for item in items))

    def commit(self) -> None:
        before = self.world.log.committed()
        super().commit()
        for partition, position in self.world.log.committed().items():
            if position != before[partition]:
                self.world.lines.append(
                    f"    {self.name}: the position of partition {partition} moves to {position}"
                )
