"""Faults of remote workers, and of the connections that their work takes. Most strike a third of the workers, and
prefer those that run a task."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from oncekeeper.chaos.simulation.faults.aimed_at_evidence import AimedAtEvidence
from oncekeeper.chaos.simulation.faults.strikes import FaultKinds, Healer, heal_each, slow_down
from oncekeeper.chaos.simulation.machines.agents import AgentProcess
from oncekeeper.chaos.simulation.machines.links import SimulatedLink
from oncekeeper.chaos.simulation.workload import POLICY
from oncekeeper.chaos.simulation.world import PARTITIONS, REMOTE
from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.worker.messages import Work

OUTLIVES = f"{REMOTE}outlives its lease"
LATE_WORK = f"{REMOTE}a node is paused before it sends"
LATE_CLAIM = f"{REMOTE}two nodes claim the same tasks"
NODE_DIES = f"{REMOTE}a node dies"
LOST_REPORT = f"{REMOTE}a report is lost"
QUICK_RESTORE = f"{REMOTE}the cluster is restored"


class AimedAtWorkers(AimedAtEvidence):
    def aimed_at_workers(self) -> FaultKinds:
        kinds: FaultKinds = {
            f"{REMOTE}killed": (10, self._worker_killed),
            f"{REMOTE}paused": (8, self._worker_paused),
            f"{REMOTE}cut off": (10, self._worker_cut_off),
            f"{REMOTE}slow path": (4, self._worker_slow_path),
            f"{REMOTE}drained": (10, self._worker_drained),
            f"{REMOTE}scaled to zero": (5, self._scaled_to_zero),
            f"{REMOTE}a handler's process dies": (6, self._handler_process_dies),
            f"{REMOTE}connections break": (10, partial(self._disturb_links, False)),
            f"{REMOTE}connections go silent": (8, partial(self._disturb_links, True)),
            OUTLIVES: (8, self._worker_outlives),
            LATE_WORK: (8, self._late_work),
            LATE_CLAIM: (4, self._claimed_twice),
            LOST_REPORT: (8, self._lost_report),
            NODE_DIES: (8, self._node_of_workers_dies),
            QUICK_RESTORE: (3, self._quick_restore),
        }
        return {name: (weight * bool(self.world.workers), act) for name, (weight, act) in kinds.items()}

    def remote_needs_s(self, name: str) -> float:
        """Returns how long a fault of this kind must last to have an effect."""
        return {
            OUTLIVES: self.world.worker_lease_ms / 1000 + 2.8,
            LATE_WORK: self.world.session_ms / 1000 + 2.5,
            LATE_CLAIM: 1.0,
            LOST_REPORT: 2.0,
            NODE_DIES: 2.0,
            QUICK_RESTORE: 3.5,
        }.get(name, 0.0)

    def _some_workers(self) -> list[AgentProcess]:
        live = self.agents.live
        count = min(len(live), max(1, len(live) // 3))
        busy = self.agents.those(lambda agent: not agent._held.is_idle)
        return self.random.sample(busy if len(busy) >= count else live, count)

    # --- processes ----------------------------------------------------------------------------------------------

    def _worker_killed(self, until: float) -> None:
        for process in self._some_workers():
            if self.random.random() < 0.4:
                process.die(power=True)
            else:
                process.loop.kill_after = self.random.randrange(1, 40)

    def _worker_paused(self, until: float) -> None:
        """Only the agent is paused. Its handlers and their reapers go on."""
        for process in self._some_workers():
            process.loop.hold(self.world.scheduler.now, until)

    def _worker_drained(self, until: float) -> None:
        for process in self._some_workers():
            process.drain()

    def _scaled_to_zero(self, until: float) -> Healer:
        self.agents.are_held_back += 1
        for process in self.agents.live:
            process.drain()

        def heal() -> None:
            self.agents.are_held_back -= 1
            self.agents.start()

        return heal

    def _handler_process_dies(self, until: float) -> None:
        for process in self._some_workers():
            if workers := process.machine.workers:
                workers[self.random.choice(sorted(workers))].die(-9)

    def _node_of_workers_dies(self, until: float) -> Healer:
        """Kills a node while a worker runs a long task. Without other faults no worker may suffer from that."""
        world = self.world
        is_alone = len(self.names) == 1 and not (
            world.upgrades or world.deploys_rules or world.options.members
        )
        world.judge.expected_workers.leases_must_last = is_alone and len(world.names) > 2

        def strike(worker: AgentProcess) -> None:
            gateways = [link.far.loop.name for link in world.links.of(worker.loop)]
            name = self.random.choice([*gateways, self._name()])
            if self.random.random() < 0.5:
                self.nodes.power_off(name)
            else:
                self._kill_now(name)

        return self._during_long_task(strike)

    def _worker_outlives(self, until: float) -> Healer:
        """Cuts off or pauses a worker that has begun a long task, until after its lease has lapsed."""
        cuts: list[Healer] = []

        def strike(process: AgentProcess) -> None:
            if self.random.random() < 0.5:
                process.loop.hold(self.world.scheduler.now, until)
            else:
                cuts.append(self._cut_off([process]))

        end = self._during_long_task(strike)
        return lambda: heal_each((end, *cuts))

    def _quick_restore(self, until: float) -> Healer:
        """Restores the cluster within the lease of a worker that runs a long task, and does not hear of it."""
        world = self.world

        def strike(process: AgentProcess) -> None:
            if (
                world.scheduler.now + 0.2 < until
                and (start_again := self._cluster_restored(until)) is not None
            ):
                process.loop.hold(world.scheduler.now, until)
                world.scheduler.after(0.2, world.driver, start_again)

        return self._during_long_task(strike)

    def _during_long_task(self, strike: Callable[[AgentProcess], None]) -> Healer:
        world = self.world
        is_healed = False
        world.long_work += 1
        world.favoured.append("crunch")

        def begun(host: str, work: Work) -> None:
            if work.handler == "crunch":
                end()
                world.scheduler.after(0.1 * self.random.random(), world.driver, soon, host)

        def soon(host: str) -> None:
            for process in [each for each in self.agents.live if each.name == host and not is_healed]:
                strike(process)

        end = world.watch("remote start", begun)

        def heal() -> None:
            nonlocal is_healed
            is_healed = True
            end()
            world.long_work -= 1
            world.favoured.remove("crunch")

        return heal

    def _claimed_twice(self, until: float) -> None:
        """The log has the same task in all partitions, as after submits whose outcome was unknown. So several
        nodes claim it for a worker at the same moment."""
        self._submit_to("slow", range(PARTITIONS))

    def _submit_to(self, handler: str, partitions: Sequence[int]) -> None:
        """Appends one task to each of these partitions, with the same id."""
        world = self.world
        ids = Ids((), (self.random.randbytes(16),))
        batch = TaskBatch(queue="default", handler=handler, ids=ids, bodies=(b"{}",))
        world.judge.history.submit(ids, POLICY[batch.handler], t_ns=world.judge.t_ns)
        world.seen_appended(lambda: world.log.append_to([(each, batch) for each in partitions]))
        world.wake(frozenset(partitions))

    # --- connections --------------------------------------------------------------------------------------------

    def _worker_cut_off(self, until: float) -> Healer:
        return self._cut_off(self._some_workers())

    def _cut_off(self, processes: list[AgentProcess]) -> Healer:
        """Cuts one direction, or both."""
        choices = (((each.up,), (each.down,), (each.up, each.down)) for each in processes)
        paths = [path for choice in choices for path in self.random.choice(choice)]
        for path in paths:
            path.cut = True

        def heal() -> None:
            for path in paths:
                path.cut = False

        return heal

    def _worker_slow_path(self, until: float) -> Healer:
        paths = [path for each in self._some_workers() for path in (each.up, each.down)]
        return slow_down(paths, 0.03, 0.15)

    def _disturb_links(self, go_silent: bool, until: float) -> Healer:
        """Strikes connections of workers and between nodes, just when they carry work or reports."""
        left = self.random.randrange(1, 4) * max(1, self.world.workers // 3)

        def sent(link: SimulatedLink, packet: bytes) -> None:
            nonlocal left
            if left and (b"RunWork" in packet or b"Reports" in packet) and self.random.random() < 0.3:
                left -= 1
                if go_silent:
                    link.is_silent = link.far.is_silent = True
                else:
                    self._break_soon(self.random.choice((link, link.far)), 0.001 * self.random.random())

        return self.world.watch("packet", sent)

    def _break_soon(self, link: SimulatedLink, after_s: float) -> None:
        self.world.scheduler.after(after_s, link.loop, link.abort)

    def _lost_report(self, until: float) -> Healer:
        """A report between two nodes is lost. The node that waits for it notices that only after the worker has
        renewed its lease."""
        world = self.world

        def sent(link: SimulatedLink, packet: bytes) -> None:
            if b"OfWorker" in packet and b"Reports" in packet:
                end()
                link.is_silent = True
                self._break_soon(link.far, world.worker_lease_ms / 3000)

        end = world.watch("packet", sent)
        return end

    def _late_work(self, until: float) -> Healer:
        """Pauses a node between a claim and the sending of the work, until its session has lapsed. So the next
        owner of the partition asks the worker before the work arrives."""
        world = self.world

        def sent(link: SimulatedLink, packet: bytes) -> None:
            if b"ForWorker" in packet and b"RunWork" in packet:
                end()
                link.stalled_until = min(until, world.scheduler.now + world.session_ms / 1000 + 1.4)
                link.loop.hold(world.scheduler.now, link.stalled_until)

        end = world.watch("packet", sent)
        return end
