"""A storm for the rules for values, on whole clusters of coordinators in memory (coordinated.py).

Nothing happens at once here. Each effect is performed in a step of its own, and answered in another. Each node has
its own replica of the ledger, which lags. Partitions move while their owners live, and each node learns that at
another time. What a dead node has sent may still arrive. A seed also chooses which kinds of steps are slow: a fault
in the order often needs one read to be slower than a dozen other steps, and equal chances almost never give that.

Half of the seeds have a log like Kafka's: its partitions belong to a queue, it may return single tasks, and each
node reads the store through an index that lags.
"""

from __future__ import annotations

from collections import Counter, deque
from random import Random
from unittest.mock import patch

from msgspec.structs import replace

from oncekeeper.dedup.claims import cut
from oncekeeper.dedup.ids import Ids, ids_of, keyed_id
from oncekeeper.dedup.value_rules import ValueRule, parse_rule
from oncekeeper.log.memory import MemoryLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.node.coordinator.waiting import delay_rules, delays, dependents
from oncekeeper.node.coordinator.waiting.resumed import is_scan
from oncekeeper.node.coordinator.waiting.store_answers import answer_of_store
from oncekeeper.node.coordinator.waiting.value_line import slices_of
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Outcome, Rejected
from oncekeeper.raft.ledger.events import Deleted, ValuesFreed
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended, Mode
from tests.support.coordinated import PARTITIONS, TIMEOUT_MS, FakeNode, World, handler

RULES = {
    "order": [ValueRule("account", ordered="account", if_dead="run")] * 2,
    "order behind dead letters": [ValueRule("account", ordered="account")] * 2,
    "order with a rate": [ValueRule("account", 0, 5, 300, ordered="account")],
    "limits": [ValueRule("account", 2), ValueRule("account", 0, 10, 500)],
    "unique": [ValueRule("account", 1, unique="waiting")],
    "debounce": [ValueRule("account", debounce_ms=200, debounce_max_ms=900)],
}
OLDER_RULES = {
    "debounce": ValueRule("account", debounce_ms=3_600_000, debounce_max_ms=3_600_000).text,
    "order": "",
}
"""The nodes' code may have these until the first deploy. The submitters have the new ones."""
WRITES = m.Defer | m.MoveDelayed | m.EnqueueDue
READS = m.LoadLines | m.LoadDue | m.FetchDue | m.LookUp
STEPS = ["Read", "LoadLines", "LoadDue", "FetchDue", "LookUp", "Defer", "MoveDelayed", "Confirm"]
STEPS += ["propose", "apply", "work", "commit", "assign", "index"]
MISHAPS = ["kill", "stop", "pause", "cancel", "remedy", "deploy", "copy", "forget", "misplace"]
FAR_SWEEP_MS = 600_000
STALL_MS_MAX = delays.RELOAD_MS + 5_000
"""After the faults, some task must end in this time. A late write of a former owner is found after RELOAD_MS."""
ENDED = ("executed", "dead", "cancelled")


class StormNode(FakeNode):
    def __init__(self, world, name, incarnation):
        super().__init__(world, name, incarnation)
        former = world.nodes.get(name)
        self.replica, self.applied = (former.replica, former.applied) if former else (Ledger(1), 0)
        self.coordinator = Coordinator(self.replica, self.coordinator._state.settings)
        self.queues = dict.fromkeys(range(PARTITIONS), "default") if world.is_kafka else {}
        self.index = world.indexes.get(name, world.log)
        self.changes = world.changes.get(name, deque())
        """The writes to the store that the index lacks, each with the partitions of which the node is told."""
        self.late = []  # steps that are under way: (kind, function)
        self.writing = []  # those that may still happen after the node's death
        self.tickets = {}  # the answers, by the index of the ledger's entry
        self.owners = None
        self.is_committing = False
        self.is_stopping = False
        self.current_epoch = 0

    def join(self):
        self.catch_up()
        super().join()

    def feed(self, event):
        if isinstance(event, m.SessionBegan):
            self.apply_all()
        super().feed(event)

    def assign(self):
        if self.alive and self.session:
            self.owners, committed = self.world.owners, self.world.log.committed()
            self.world.story.append((self.name, "assign", self.owners, committed))
            ours = [number for number, name in enumerate(self.owners) if name == self.name]
            served = {at: self.world.served.get(name, frozenset()) for at, name in enumerate(self.owners)}
            positions = {number: committed.get(number, 0) for number in ours}
            self.feed(m.Assigned(positions, self.queues, served if self.world.served else {}, self.costs))

    def steps(self):
        """Yields what may happen next: (kind, function)."""
        yield from (
            (step[0], lambda some=some, step=step: (some.remove(step), step[1]()))
            for some in ((self.late, self.writing) if self.alive else (self.writing,))
            for step in some
        )
        if self.asked:
            yield "propose", self.answer_one
        if self.alive:
            for kind, is_possible, step in (
                ("apply", self.applied < len(self.world.entries), self.apply_some),
                ("work", self.works, self.work_one),
                ("assign", self.owners != self.world.owners, self.assign),
                ("index", self.changes, self.follow),
            ):
                if is_possible:
                    yield kind, step

    def do_only(self, *kinds):
        kinds += ("StraySearch",)
        while step := next((step for kind, step in self.steps() if kind in kinds), None):
            step()

    # --- the ledger -------------------------------------------------------------------------------------------

    def answer_one(self):
        """As in node/effects/performer.py, a node that is unsure of its log proposes no claims and no requests for
        places, or gives back what it was granted."""
        asked = self.asked.popleft()
        world = self.world
        doubt = world.random.choice(("before", "after")) if world.random.random() < world.unsure else ""
        refused = {"": (), "before": (c.Claim, c.Admit), "after": (c.Claim,)}[doubt]
        commands = tuple(each for each in asked.commands if doubt != "before" or type(each) not in refused)
        answers = dict(zip(map(id, commands), world.propose(commands), strict=True))
        for claim in (each for each in commands if type(each) in refused):
            spans = getattr(answers[id(claim)], "spans", ())
            for ids, _, span in cut(claim.ids, [(each.count, each) for each in spans]):
                if span.outcome is Outcome.GRANTED:
                    world.propose(
                        (c.Settle(claim.session, (c.Settlement(span.fence, ids, c.Result.RELEASED),)),)
                    )
        told = (
            Rejected("not now") if type(each) in refused else answers[id(each)] for each in asked.commands
        )
        self.tickets[len(world.entries)] = m.Answers(asked.ticket, tuple(told))

    def apply_some(self):
        """As in a real node, the coordinator learns of entries only after the replica has applied several."""
        news = []
        for proposal in self.world.entries[self.applied :][: self.world.random.choice((1, 3, 50))]:
            self.applied += 1
            effects = self.replica.apply_proposal(self.applied, proposal)
            for event in effects.events:
                if isinstance(event, Deleted):
                    news.append(m.TasksCancelled(event.ids))
                elif isinstance(event, ValuesFreed) and self.coordinator.waits_for(event.keys):
                    news.append(m.PermitsFreed(event.keys))
            if self.coordinator.has_dependents and (ended := dependents.ended_by(effects)):
                news.append(m.TasksEnded(ended))
            if self.applied in self.tickets:
                news.append(self.tickets.pop(self.applied))
        for event in news or [m.Tick()]:
            self.feed(event)

    def apply_all(self):
        while self.applied < len(self.world.entries):
            self.apply_some()

    # --- the log and the store --------------------------------------------------------------------------------

    def perform(self, effect):
        kind = type(effect).__name__
        self.world.story.append((self.name, effect))
        if isinstance(effect, WRITES):
            self.writing.append((kind, lambda: self.answer(kind, self.write(effect))))
        elif isinstance(effect, READS):
            self.late.append((kind, lambda: self.answer(kind, self.look(effect))))
        elif isinstance(effect, m.Read):
            self.late.append((kind, lambda: self.answer(kind, self.read(effect))))
        elif isinstance(effect, m.StraySearch):
            self.late.append((kind, lambda: self.answer(kind, effect.step(self.world.log))))
        elif isinstance(effect, m.Confirm):
            self.late.append((kind, lambda: (self.apply_all(), self.feed(m.Confirmed(effect.ticket)))))
        else:
            super().perform(effect)
            if isinstance(effect, m.Dispatch):
                self.world.check_exclusion()

    def answer(self, kind, event):
        self.late.append((kind, lambda: (self.world.story.append((self.name, event)), self.feed(event))))

    def read(self, effect):
        most = min(effect.tasks_max, self.world.read_max)
        items = self.world.log.read(effect.partition, effect.offset, most, 1 << 20)
        end = items[-1].end if items else effect.offset
        return m.WasRead(effect.partition, effect.epoch, tuple(items), end, not items)

    def look(self, effect):
        """Does what node/effects/delay_effects.py does."""
        is_load = isinstance(effect, m.LoadLines)
        must_be_current = is_load or (isinstance(effect, m.LoadDue) and is_scan(effect))
        if self.world.is_kafka and must_be_current and effect.epoch > self.current_epoch:
            self.catch_up()
            self.current_epoch = effect.epoch
        event = answer_of_store(self.index.delays, effect)
        if self.world.is_kafka and is_load and event.needs_log_end:
            return replace(event, log_end=self.world.log.ends()[effect.partition])
        return event

    def write(self, effect):
        places = [each for move in getattr(effect, "moves", ()) for each in move[0]]
        partitions = frozenset(each.partition for each in (*places, *getattr(effect, "tasks", ())))
        return self.change(lambda store: answer_of_store(store, effect), partitions)

    def change(self, write, partitions=frozenset()):
        for name, changes in self.world.changes.items():
            changes.append((write, frozenset() if name == self.name and self.alive else partitions))
        answer = write(self.world.log.delays)
        if self.alive:
            self.catch_up()
        return answer

    def follow(self):
        write, partitions = self.changes.popleft()
        write(self.index.delays)
        if partitions:
            self.answer("index", m.DelaysChanged(partitions))

    def catch_up(self):
        while self.changes:
            self.follow()

    def commit(self):
        if self.is_committing or not self.alive:
            return
        positions = self.coordinator.commit_positions()
        drops = self.coordinator.delayed_drops()

        def drop():
            self.world.story.append((self.name, "drop", drops))
            self.change(lambda store: store.drop(drops))
            self.writing.append(("commit", commit))

        def commit():
            self.world.story.append((self.name, "commit", positions))
            self.world.log.commit(positions)
            self.is_committing = False

        if positions or drops:
            self.is_committing = True
            self.writing.append(("commit", drop if drops else commit))

    # --- workers ----------------------------------------------------------------------------------------------

    def _run(self, work, task_id):
        world = self.world
        world.story.append((self.name, "START", task_id))
        world.check_order(task_id)
        if world.random.random() < world.fails:
            self.marks[work.fence, task_id] = c.Fact.FAILED
            return world.random.choice((Ended.RAISED, Ended.RAISED, Ended.INVALID))
        return super()._run(work, task_id)


class Storm(World):
    def __init__(self, seed):
        draw = Random(f"storm {seed}")
        self.kind = draw.choice([*RULES, *["order", "order behind dead letters"] * 2])
        infos = [replace(handler(f"app.h{at}"), per=rule.text) for at, rule in enumerate(RULES[self.kind])]
        usual = ValueSettings()
        values = ValueSettings(
            tasks_max=draw.choice((1, 12, usual.tasks_max)),
            line_tasks=draw.choice((1, 2, 3, usual.line_tasks)),
            ready_max=draw.choice((1, 2, usual.ready_max)),
            admitted_max=draw.choice((1, 3, usual.admitted_max)),
            merging_max=draw.choice((2, usual.merging_max)),
            sweep_rows=draw.choice((1, 3, usual.sweep_rows)),
            sweep_ms=draw.choice((300, FAR_SWEEP_MS, FAR_SWEEP_MS)),
            idle_ms=draw.choice((5, 300, usual.idle_ms)),
            overflow_row=(1, 3, usual.overflow_row)[seed % 3],
            overflow_copies=(1, 2, usual.overflow_copies)[seed // 3 % 3],
            overflows_bytes_max=(500, usual.overflows_bytes_max)[seed % 5 > 0],
        )
        super().__init__(seed, {info.name: info for info in infos}, values=values)
        self.newer_handlers = self.handlers
        if self.kind in OLDER_RULES and draw.random() < 0.5:
            self.handlers = {info.name: replace(info, per=OLDER_RULES[self.kind]) for info in infos}
        self.log = self.new_log()
        self.ready_max = draw.choice((8, 65_536, 65_536))
        self.padding = draw.choice((0, 0, 0, 4_000))
        self.bodies_bytes_max = 60_000 if self.padding else self.bodies_bytes_max
        self.is_kafka = bool(seed % 2)
        self.splits = seed % 4 == 1
        self.names = ["n1", "n2", "n3"][: draw.choice((1, 2, 2, 2, 3))]
        self.indexes = {name: self.new_log() for name in self.names if self.is_kafka}
        self.changes = {name: deque() for name in self.indexes}
        if not self.is_kafka and len(self.names) > 1 and draw.random() < 0.25:
            self.served["n1"] = frozenset({"other"})  # it forwards the tasks that get a place
        self.read_max = draw.choice((1, 4, 10_000))
        self.fails = draw.choice((0, 0.1, 0.3))
        self.far_retry_ms = draw.choice((60, delay_rules.RETRY_HAND_ON_MS))
        self.keyed = draw.choice((0, 0, 0.3, 1))
        self.delayed = draw.choice((0, 0.2, 0.5))
        self.dependent = draw.choice((0, 0.5))
        # For tasks that wait for a time or a parent.
        self.in_memory_ms = draw.choice((20, delay_rules.HAND_ON_MS))
        # By the number of the ledger's entries.
        self.submitted_at = {}
        self.parents_ended = {}
        self.ended_at = {}  # the same for tasks that have started, which may become parents later
        self.partitions = draw.choice((1, 1, PARTITIONS))
        self.accounts = draw.choice((1, 3, 12, 60))
        self.mishaps = [each for each in MISHAPS if draw.random() < 0.5] + ["move"]
        self.often_slow = draw.choice(
            (["Read"], ["assign", "apply"], ["assign", "Defer", "commit"], ["work", "propose"], STEPS)
        )
        self.unsure = draw.choice((0, 0.05, 0.3))
        # Only the nodes of the newest code can give an order to the tasks of submitters that lack the rule.
        has_strays = seed % 3 == 2 and "order" in self.kind and self.handlers is self.newer_handlers
        self.strays = 0.5 * has_strays
        self.entries = []
        self.story = []
        self.dead_nodes = []
        self.tasks = {}  # each id with its batch of one, in the order of the submits
        self.line_of = {}
        self.submitted_after = {}
        self.strayed = {}  # the partition of each task without a rule
        self.open = {}
        self.cancelled = set()
        self.rejoined = set()
        self.revived = set()
        self.move()
        for name in self.names:
            self.start(name)
        while self.ledger.version < NEWEST:
            self.raise_version()
        for node in self.nodes.values() if has_strays else ():
            node.apply_all()  # older versions of the ledger give them no order

    def new_log(self):
        return MemoryLog(PARTITIONS, lambda: self.wall_ms)

    def new_node(self, name, incarnation):
        return StormNode(self, name, incarnation)

    def propose(self, commands):
        self.entries.append(c.Proposal(1, len(self.entries) + 1, commands))
        answers = self.ledger.apply_proposal(len(self.entries), self.entries[-1]).answers
        for parent, at in self.parents_ended.items():
            if at is None and self.state(parent) in ENDED:
                self.parents_ended[parent] = len(self.entries)
        for task_id in self.starts.keys() - self.ended_at.keys():
            if self.state(task_id) in ENDED:
                self.ended_at[task_id] = len(self.entries)
        return answers

    def state(self, task_id):
        return self.ledger.describe(task_id).state

    def rule(self, task_id):
        return parse_rule(self.newer_handlers[self.tasks[task_id].handler].per)

    # --- users and faults -------------------------------------------------------------------------------------

    def put(self):
        draw = self.random
        name = draw.choice(sorted(self.handlers))
        count = draw.choice((1, 1, 3, 8))
        partition = draw.randrange(self.partitions)
        accounts = [
            partition + PARTITIONS * draw.choice((0, draw.randrange(self.accounts))) for _ in range(count)
        ]
        keys = tuple(f"k{len(self.tasks) + at}" for at in range(count)) if draw.random() < self.keyed else ()
        if keys:
            ids = Ids((), tuple(keyed_id("default", key) for key in keys))
        else:
            ids = Ids(((self.propose((c.AllocateIds(count),))[0].start, count),))
        due_ms = self.wall_ms + (step_ms := draw.choice((300, 2_500))) - self.wall_ms % step_ms
        after = Ids()
        if self.tasks and draw.random() < self.dependent:
            parent = draw.choice([*self.parents_ended][-1:] * 12 + list(self.tasks)[-12:])
            after = ids_of([parent])
            ended_at = self.ended_at.get(parent, len(self.entries))
            self.parents_ended.setdefault(parent, ended_at if self.state(parent) in ENDED else None)
        is_stray = bool(self.strays) and (not self.tasks or draw.random() < self.strays)
        if self.strays:
            self.pass_time(1)  # the order between partitions goes by the clock
        batch = TaskBatch(
            handler=name,
            after=after,
            if_fails="run" if after else "",
            ids=ids,
            keys=keys,
            bodies=tuple(b'{"account":%d,"text":"%b"}' % (each, b"x" * self.padding) for each in accounts),
            per="" if is_stray else self.newer_handlers[name].per,
            submitted_ms=self.wall_ms,
            priority=draw.choice((None, None, None, 0, 9)),
            due_ms=due_ms if draw.random() < self.delayed else 0,
        )
        for at, task_id in enumerate(ids):
            self.tasks[task_id] = batch.part(at, 1)
            self.open[task_id] = None
            self.line_of[task_id] = accounts[at], self.rule(task_id).ordered or name
            self.submitted_after[task_id], self.submitted_at[task_id] = len(self.started), len(self.entries)
        self.append(batch)

    def append(self, batch):
        partition = self.line_of[next(iter(batch.ids))][0] % PARTITIONS
        if not batch.per:
            partition = self.strayed.setdefault(next(iter(batch.ids)), self.random.randrange(PARTITIONS))
            self.strayed |= dict.fromkeys(batch.ids, partition)
        parts = [batch.part(at, 1) for at in range(len(batch))] if self.splits else [batch]
        for log in (self.log, *self.indexes.values()):
            places = log.append_to([(partition, part) for part in parts])
        self.story.append(("append", places[0], [(each, self.line_of[each][0]) for each in batch.ids]))
        self.read()

    def strike(self, mishap):
        draw = self.random
        node = draw.choice(list(self.nodes.values()))
        task_id = draw.choice(list(self.tasks)[-15:])
        self.story.append((mishap, node.name, task_id))
        if mishap == "kill" and node.alive:
            if node.works and draw.random() < 0.5:
                node.work_one(die_before_report=True)
            node.kill()
            node.writing[:] = [step for step in node.writing if draw.random() < 0.5]
            self.dead_nodes.append(node)
        elif mishap == "kill":
            self.start(node.name)
        elif mishap == "move":
            self.move()
        elif mishap == "stop":  # it ends its running tasks, and asks for no further ones
            node.feed(m.Drain())
            node.is_stopping = True
            self.move()
        elif mishap == "pause":
            self.propose((c.PutQueue("default", draw.random() < 0.4),))
        elif mishap == "cancel":
            self.cancelled.add(task_id)
            self.propose((c.Cancel(ids_of([task_id]), "a person"),))
            if self.state(task_id) == "cancelled" and not self.rule(task_id).merges and draw.random() < 0.5:
                self.rejoined.add(task_id)
                self.revive(task_id)
        elif mishap == "remedy":
            self.remedy()
        elif mishap == "deploy":
            self.handlers = self.newer_handlers
            added = f"app.new{len(self.story)}"
            node.feed(m.HandlersKnown({**self.handlers, added: handler(added)}, self.slots))
        elif mishap == "forget" and node.alive:  # all that it has in memory
            node.feed(m.Assigned({}, node.queues, costs=node.costs))
            node.assign()
        elif mishap == "misplace":  # as a bug could: the first task of each line goes astray for a while
            lines = node.coordinator._state.lines
            intake = node.coordinator._intake
            for line in lines.all():
                for piece in slices_of(lines.take(line, [*line.present()][:1])):
                    piece.enter(SliceState.SORTING)
                    intake.wait(piece, draw.choice((10, 2_000)), Outcome.HELD)
                    lines.wake(line)
        elif mishap == "copy":  # a program has lost the answer to its submit
            self.append(self.tasks[task_id])

    def move(self):
        self.owners = [*(self.random.choice(self.names) for _ in range(PARTITIONS - 1)), self.names[-1]]

    def remedy(self):
        """Retries or closes the dead letters that hold back their values."""
        for task_id in [each for each in self.ledger.values.permits if self.state(each) == "dead"]:
            if self.random.random() < 0.5:
                self.propose((c.Close(ids_of([task_id])),))
            else:
                self.revive(task_id)

    def revive(self, task_id):
        self.propose((c.Revive(ids_of([task_id])),))
        self.revived.add(task_id)
        self.open[task_id] = None
        self.append(self.tasks[task_id])

    def step(self, speeds):
        """Lets one thing happen. Returns False if nothing can."""
        nodes = dict.fromkeys((*self.nodes.values(), *self.dead_nodes))
        if steps := [((node.name, kind), step) for node in nodes for kind, step in node.steps()]:
            weights = [speeds.get(kind, 1.0) for kind, _ in steps]
            if speeds and self.random.random() > 4 * sum(weights):
                return True  # slow steps also take their time if nothing else is to do
            self.random.choices(steps, weights)[0][1]()
        return bool(steps)

    def rage(self):
        draw = self.random
        for _ in range(10):
            speeds = {
                (name, kind): draw.choice((0.002, 0.03))
                for name in self.names
                for kind in (draw.choice(self.often_slow), *draw.sample(STEPS, draw.randrange(3)))
            }
            for _ in range(draw.choice((1, 1, 3))):
                self.put()
            for _ in range(draw.choice((30, 100, 200))):
                self.step(speeds)
                if (chance := draw.random()) < 0.02:
                    self.strike(draw.choice(self.mishaps))
                elif chance < 0.04:
                    self.pass_time(draw.choice((10, 100, 400)))
                elif chance < 0.12:
                    draw.choice(list(self.nodes.values())).commit()
                elif chance < 0.15 and self.down():
                    self.start(draw.choice(self.down()))

    def down(self):
        return [name for name, node in self.nodes.items() if node.is_stopping or not node.alive]

    def start(self, name):
        if name in self.nodes:
            self.nodes[name].kill()
            self.nodes[name].asked.clear()
        self.story.append(("start", name))
        return super().start(name)

    def pass_time(self, ms):
        for name, node in list(self.nodes.items()):
            if node.alive and node.session not in self.ledger.sessions:
                self.start(name)
        super().pass_time(min(ms, TIMEOUT_MS // 3))

    def calm_down(self):
        """No more faults. Runs until all tasks have ended."""
        self.story.append(("calm",))
        self.fails = self.unsure = 0
        self.propose((c.PutQueue("default", False),))
        self.handlers = self.newer_handlers
        for name in self.down():
            self.start(name)
        for node in self.nodes.values():
            node.feed(m.HandlersKnown(self.handlers, self.slots))
        moved_ms = self.now_ms
        while True:
            self.remedy()
            for steps in range(20_001):
                assert steps < 20_000, "the nodes are busy for ever, although no time passes"
                if not self.step({}):
                    break
            for node in self.nodes.values():
                node.commit()
            before = self.open
            self.open = {each: None for each in self.open if self.state(each) not in ENDED}
            if not (self.open or self.ledger.values.permits):
                return
            if len(self.open) < len(before):
                moved_ms = self.now_ms
            assert self.now_ms - moved_ms < STALL_MS_MAX, f"these tasks wait in vain: {list(self.open)}"
            self.pass_time(100 if self.now_ms - moved_ms < 1_000 else 1_000)

    # --- what must hold ---------------------------------------------------------------------------------------

    def check_order(self, task_id):
        rule = self.rule(task_id)
        line = self.line_of[task_id]
        if task_id in self.rejoined:  # a person has cancelled and retried it: either copy may run
            return
        starts = [each for each, _ in self.started[:-1] if self.line_of[each] == line]
        starts = [each for each in starts if each not in self.rejoined]
        if rule.keeps_order and task_id in starts:
            assert starts[-1] == task_id, f"{starts[-1]} has started between two attempts of {task_id}"
        if rule.keeps_order:
            ids = list(self.tasks)
            later = set(ids[ids.index(task_id) + 1 :])
            early = [each for each in starts if each in later and not self.waited_longer(task_id, each)]
            assert not early, f"{early} have overtaken {task_id}"

    def waited_longer(self, task_id, other_id):
        """Whether the task was still waiting for its time or its parent when the other got its turn."""
        task = self.tasks[task_id]
        other = self.tasks[other_id]
        ready_at = max([self.submitted_at[other_id], *map(self.parents_ended.get, other.after)])
        if self.rule(task_id).ordered:  # the other got its turn only when the task before it had ended
            starts = [each for each, _ in self.started if self.line_of[each] == self.line_of[task_id]]
            before = set(starts[: starts.index(other_id)]) - self.revived
            ready_at = max([ready_at, *(self.parents_ended.get(each) or 0 for each in before)])
        return task.due_ms > max(other.submitted_ms, other.due_ms) or any(
            each in self.revived or self.parents_ended[each] > ready_at for each in task.after
        )

    def check_exclusion(self):
        works = (each for node in self.nodes.values() if node.alive for each in node.works)
        running = [each for work, at in works if work.mode is not Mode.CHECK for each in list(work.ids)[at:]]
        counts = Counter(map(self.line_of.get, running))
        for task_id in running:
            assert not 0 < self.rule(task_id).at_once < counts[self.line_of[task_id]], f"{running} overlap"

    def check_end(self):
        self.ledger.check_invariants()
        for task_id, line in self.line_of.items():
            is_executed = self.state(task_id) == "executed"
            assert self.effects[task_id] <= 1
            if not self.rule(task_id).merges:
                assert self.effects[task_id] or not is_executed
                assert self.starts[task_id] or task_id in self.cancelled
            elif is_executed:
                later = self.started[self.submitted_after[task_id] :]
                assert line in [self.line_of[each] for each, _ in later], f"{task_id} was swallowed"

    def run(self):
        """``story`` tells afterwards what has happened."""
        with (
            patch.object(delay_rules, "RETRY_HAND_ON_MS", self.far_retry_ms),
            patch.object(delay_rules, "HAND_ON_MS", self.in_memory_ms),
            patch.object(dependents, "HERE_MS", self.in_memory_ms),
            patch.object(TaskSlice, "checks_moves", True),
        ):
            self.rage()
            self.calm_down()
        self.check_end()
