"""Faults that strike when the cluster depends on evidence: after a testimony, while old workers still run, or when
data are an older copy."""

from __future__ import annotations

from oncekeeper.chaos.simulation.faults.strikes import (
    FaultKinds,
    Healer,
    Strikes,
    heal_each,
)
from oncekeeper.chaos.simulation.machines.machine import MachineProcess
from oncekeeper.chaos.simulation.machines.process import Process
from oncekeeper.node.pools.handed import Handed
from oncekeeper.raft.ledger.commands import Fact
from oncekeeper.raft.ledger.events import Testified
from oncekeeper.worker.messages import Work


class AimedAtEvidence(Strikes):
    def aimed_at_evidence(self) -> FaultKinds:
        return {
            "witness comes back": (3, self._witness_comes_back),
            "workers hang": (3, self._workers_hang),
            "older copy": (3, self._older_copy),
            "cluster restored": (1, self._cluster_restored),
        }

    def _witness_comes_back(self, until: float) -> Healer:
        """Kills a node while it runs a task with on_doubt="hold", and restarts the node. After it has testified, it
        dies again, or is cut off or suspended for longer than its lease. Then it may continue in the same
        session."""
        world = self.world
        draw = self.random
        world.favoured.append("wire")
        world.people_away_until = max(world.people_away_until, until)
        ends: list[Healer] = []

        def started(node: str, work: Work) -> None:
            process = self._process(node)
            if work.handler == "wire" and process is not None:
                ends.pop()()
                ends.append(world.watch("testified", testified))
                world.scheduler.after(0.001 * draw.random(), world.driver, process.die)

        def testified(node: str, event: Testified) -> None:
            process = self._process(node)
            if event.fact in (Fact.STARTED, Fact.UNKNOWN) and process is not None:
                ends.pop()()
                world.scheduler.after(0.3 * draw.random(), world.driver, away, process)

        def away(process: Process) -> None:
            if draw.random() < 0.3:
                process.die()
                return
            # Longer than the lease, but usually so short that the session does not lapse.
            span = (world.session_ms - world.margin_ms) / 1000 + 0.1 + 0.7 * draw.random()
            if draw.random() < 0.3:
                process.loop.hold(world.scheduler.now, world.scheduler.now + span)
            else:
                world.scheduler.after(span, world.driver, self._cut(self._around(process.name)))

        ends.append(world.watch("start", started))

        def heal() -> None:
            world.favoured.remove("wire")
            while ends:
                ends.pop()()

        return heal

    def _workers_hang(self, until: float) -> Healer:
        """For a while the workers of a machine cannot be killed. The machine's node dies during a task, and
        restarts while its old workers are still there. The node begins long tasks, and loses its session while they
        run. When it has the next session, the old workers end, but the newer workers are still there. The node must
        not confuse the work journals of the two groups."""
        world = self.world
        draw = self.random
        orphans: list[MachineProcess] = []
        cuts: list[Healer] = []
        name = ""
        world.long_work += 1
        world.favoured.append("wire")
        world.people_away_until = max(world.people_away_until, until)

        def begun(node: str, work: Work) -> None:
            nonlocal name
            process = self._process(node)
            machine = self.nodes.machines[node]
            if not name and process is not None:
                name = node
                machine.workers_hang_until = until
                orphans.extend(machine.workers.values())
                world.scheduler.after(0.001 * draw.random(), world.driver, process.die)
            elif node == name and work.handler == "wire" and not cuts and machine.workers_hang_until:
                cuts.append(self._cut(self._around(name)))
                world.scheduler.after((world.session_ms + 1500) / 1000, world.driver, cuts[0])

        def joined(node: str) -> None:
            if node == name and cuts:
                for orphan in orphans:
                    world.scheduler.after(0.1 * draw.random(), world.driver, orphan.end, -9)

        ends = [world.watch("start", begun), world.watch("session opened", joined)]

        def heal() -> None:
            heal_each((*ends, *cuts))
            world.long_work -= 1
            world.favoured.remove("wire")

        return heal

    def _older_copy(self, until: float) -> Healer | None:
        """Copies a node's directory, or a part of it. The node continues, and may also restart. Later it dies while
        it runs a task with on_doubt="hold", and the old copy replaces the directory."""
        world = self.world
        draw = self.random
        part = draw.choice(
            ("directory", "work journals", "snapshot of work journals", "snapshot of all but the store")
        )
        # If a node notices that more than its work journals is an old copy, it also deletes its Raft store. So that
        # counts as a ruined disk.
        name = self._name() if part.endswith("work journals") else self._ruin()
        if name is None:
            return None
        machine = self.nodes.machines[name]
        put_back = machine.copy()
        copied = self.nodes.processes.get(name)
        noted = [each.last_proposal for each in machine.incarnations.values()]
        ends: list[Healer] = []
        world.favoured.append("wire")
        world.people_away_until = max(world.people_away_until, until)
        if draw.random() < 0.5:
            self._kill_soon(name)

        def started(node: str, work: Work) -> None:
            process = self._process(node)
            if node != name or work.handler != "wire" or process is None or process.node is None:
                return
            # A snapshot keeps the creation times of the files. If the cluster has not heard from the node since it
            # was taken, nothing tells it from the disk of a node that was killed then.
            ledger = process.node.ledger
            is_heard = any(ledger.highest_sequence(each.proposer) > each.sequence for each in noted)
            if is_heard or process is not copied or not part.startswith("snapshot"):
                ends.pop()()
                world.scheduler.after(0.004 * draw.random(), world.driver, end, process)

        def end(process: Process) -> None:
            process.die()
            put_back(part)

        world.scheduler.after(0.8, world.driver, lambda: ends.append(world.watch("start", started)))

        def heal() -> None:
            world.favoured.remove("wire")
            while ends:
                ends.pop()()

        return heal

    def _cluster_restored(self, until: float) -> Healer | None:
        """Stops all nodes, and starts them as if all data had been restored from a backup. The present state serves
        as the backup. The time after the backup is only simulated by its results: some waiting tasks have taken
        effect, and some ids were given out."""
        world = self.world
        names = list(self.world.names)
        # The operator stops all nodes before a restore, also a new one that would start for the first time now.
        if world.lost_ids or world.lists.keys() - names:
            return None

        def stop_all() -> Healer:
            start_all = self._keep_down(*names)
            # A recovery waits only for grace_ms. So backup.md says to stop workers with longer tasks.
            for agent in self.agents.those(
                lambda each: any(map(outlasts, each.pools._dispatcher._handed.values()))
            ):
                agent.die()
            return start_all

        def outlasts(handed: Handed) -> bool:
            return handed.work.grace_ms > world.grace_ms

        stop_all()

        def heal() -> None:
            start_all = stop_all()  # other faults and upgrades may have started nodes in the meantime
            # the clocks must be right, because nodes recognise the backup's tasks by the time of their submit
            if not world.walls_jumped:
                self._play_lost_time()
            start_all()

        return heal

    def _play_lost_time(self) -> None:
        """Tells the nodes that the cluster was restored, and lets some of the waiting tasks take effect, as if they
        had run after the backup."""
        world = self.world
        draw = self.random
        now_ms = min(clock.wall_ms() for clock in world.clocks.values())
        first = world.judge.last_id + 1
        world.restored_ms = now_ms
        world.lost_ids = range(first, first + 5000)
        world.database.restart(world.scheduler.now, is_another_server=True)
        for task_id, submitted in world.judge.history.submitted.items():
            # Two restores may overlap, and the first has let some tasks take effect already.
            waits = submitted.acknowledged and task_id not in world.judge.lives and not world.effects[task_id]
            is_due = world.judge.expected_starts.latest_ms(task_id) < now_ms
            # Leave out tasks that were submitted just before. Here the nodes' clocks differ by milliseconds, but
            # real nodes that share a directory have the same clock.
            is_older = submitted.t_ns < world.judge.t_ns - 50_000_000
            if (
                waits
                and is_due
                and is_older
                and submitted.policy in ("check", "hold")
                and draw.random() < 0.5
            ):
                world.ran_in_lost_time.add(task_id)
                world.effects[task_id] += 1
                world.judge.reached.add("ran in the lost time")
        world.values.restored(world.ran_in_lost_time)
