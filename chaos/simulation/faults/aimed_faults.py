"""Faults that strike right after a certain event, in the order that is most dangerous for the design.

Random faults rarely strike two or three times in a dangerous order. Each fault here does so on purpose, near an
event on which a rule of the design depends: a vote, a failed sync, an effect, a testimony, the answer to a
heartbeat, or a task that runs longer than its node's lease. All of this can also happen in a real cluster.
"""

from __future__ import annotations

import errno
from functools import partial

from oncekeeper.chaos.simulation.faults.strikes import (
    FaultKinds,
    Healer,
    Strikes,
    both_ways,
    heal_each,
)
from oncekeeper.chaos.simulation.machines.disk import Loss
from oncekeeper.chaos.simulation.machines.process import Process
from oncekeeper.chaos.simulation.world import LATE_SNAPSHOT, LINE_IS_CUT, LONG_PAUSE
from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.raft.ledger.answers import Rejected
from oncekeeper.raft.ledger.commands import AllocateIds
from oncekeeper.worker.messages import Work

CROWD = 400
"""The number of simultaneous requests. It is larger than the number of answers that the ledger remembers for one
proposer."""
CROWD_STALL_S = 1.25
"""How long the other nodes are suspended. This is longer than a node waits before it repeats a proposal."""


class AimedFaults(Strikes):
    def aimed(self) -> FaultKinds:
        return {
            "forgetful voter": (2, self._forgetful_voter),
            "old leader is back": (3, self._old_leader_is_back),
            "voter dies": (4, self._voter_dies),
            "all disks fail": (3, self._all_disks_fail),
            "power loss at an effect": (4, self._power_at_effect),
            "outlive the lease": (4, self._outlive_the_lease),
            "late answer": (3, self._late_answer),
            # Never chosen at random: it costs as much as a whole run. Ask for it with --fault.
            "crowd": (0, self._crowd),
            # Never chosen at random either: the nodes must start with a limit of their own for it.
            LATE_SNAPSHOT: (0, self._late_snapshot),
            # Nor this one: it needs tasks with rules for their values.
            LINE_IS_CUT: (0, self._line_is_cut),
        }

    def needs_s(self, name: str) -> float:
        """Returns how long a fault of this kind must last to have an effect. Some kinds must last until a session
        has lapsed."""
        lapse_s = (self.world.session_ms + 1500) / 1000
        return {
            "outlive the lease": lapse_s + 2.2,
            "late answer": lapse_s + 2.0,
            "witness comes back": lapse_s + 1.5,
            "workers hang": lapse_s + 3.0,
            "older copy": 2.5,
            "cluster restored": 2.0,
            "crowd": CROWD_STALL_S + 0.5,
            LATE_SNAPSHOT: 3.0,
            LINE_IS_CUT: 4.0,
            "all disks fail": 2.5,
            LONG_PAUSE: 8.5,
            "old leader is back": 2.5,
            "voter dies": 1.5,
            "forgetful voter": 1.2,
            "wall clock": 1.5,
            "kill between log writes": 1.5,
            "firing is cut short": 2.0,
            "all are down": 2.2,
            "reschedule is cut short": 2.0,
        }.get(name, 0.0)

    def _late_snapshot(self, until: float) -> Healer:
        """A follower stays down until it needs a snapshot. When the leader sends one, the follower is suspended.
        Meanwhile the leader may remove the entries that follow this snapshot from its journal."""
        world = self.world
        leader = self._leader()
        name = self.random.choice([each for each in world.names if each != leader])
        start_again = self._keep_down(name)

        def suspend(target: str) -> None:
            if target == name:
                world.network.on_snapshot = None
                self._hold(name, min(until, world.scheduler.now + 0.3 + 1.2 * self.random.random()))

        def start() -> None:
            world.network.on_snapshot = suspend
            start_again()

        def heal() -> None:
            world.network.on_snapshot = None

        world.scheduler.after(0.4 * (until - world.scheduler.now), world.driver, start)
        return heal

    def _line_is_cut(self, until: float) -> Healer:
        """A node stops when it has stored the tail of a value's line. It ends its running task, and the next one is
        then only in the log. Reads of the log are slow, so the next owner finds the tail first."""
        world = self.world
        read_s_max = self.world.read_s_max
        world.read_s_max = 0.6

        def stop(process: Process) -> None:
            if process.alive and process.node is not None:
                process.loop.enter(process.node.stop)

        unwatch = world.watch(
            "line stored", lambda process: world.scheduler.after(0, world.driver, stop, process)
        )

        def heal() -> None:
            unwatch()
            world.read_s_max = read_s_max

        return heal

    # --- what an election depends on ----------------------------------------------------------------------------

    def _forgetful_voter(self, until: float) -> Healer | None:
        """Tests a voter that has lost its disk. First some nodes are cut off, so that they miss the last entries.
        Then they come back, and the nodes that have these entries are cut off. Only one of these stays reachable,
        and it gets an empty disk. This voter must not elect a node that lacks the entries."""
        world = self.world
        names = list(self.world.names)
        forgetful = self._ruin()
        if forgetful is None:
            return None
        names.remove(forgetful)
        leader = self._leader()
        names.sort(key=lambda name: (name != leader, name))
        keepers = names[: len(names) // 2]
        laggards = names[len(names) // 2 :]
        pairs = [(a, b) for a in laggards for b in (*keepers, forgetful)]
        behind = self._cut(pairs)
        back = self._cut([(b, a) for a, b in pairs])
        away: list[Healer] = []

        def turn() -> None:
            if world.scheduler.now >= until:
                return  # the fault was healed before
            apart = both_ways(keepers, [forgetful, *laggards])
            away.append(self._cut(apart))
            self._kill_now(forgetful)
            self.nodes.machines[forgetful].raft_store_deleted()
            behind()
            back()
            for a, b in apart:  # these paths were cut twice, and the two calls above have healed them
                world.network.cut(a, b)

        left_s = until - world.scheduler.now
        world.scheduler.after(left_s * (0.2 + 0.4 * self.random.random()), world.driver, turn)
        return lambda: heal_each((behind, back, *away))

    def _old_leader_is_back(self, until: float) -> Healer | None:
        """A former leader, which does not know yet that there is a new one, can reach only one node of the other
        side. That node has lost its disk, or it was the new leader and has lost its power. All nodes that could
        tell the two about the new leader are down."""
        world = self.world
        draw = self.random
        leader = self._leader()
        others = [name for name in world.names if name != leader]
        draw.shuffle(others)
        side = [leader, *others[: len(others) // 2 - 1]]
        rest = [name for name in world.names if name not in side]
        pairs = both_ways(side, rest)
        heals = [self._cut(pairs)]
        for a, b in pairs:
            world.network.reset(a, b)  # so that the others elect a leader at once
        end_s = min(until, world.scheduler.now + 0.9)
        copies = {name: self.nodes.machines[name].copy() for name in rest}

        def await_leader() -> None:
            if world.scheduler.now >= end_s:
                return
            new = self._leader()
            if new in rest:
                world.scheduler.after(0.05 + 0.15 * draw.random(), world.driver, turn, new)
            else:
                world.scheduler.after(0.02, world.driver, await_leader)

        def turn(new: str) -> None:
            if world.scheduler.now >= until:
                return
            ruined = self._ruin(draw.choice(rest)) if draw.random() < 0.6 else None
            back = ruined or new
            if ruined is None:
                self.nodes.power_off(back, Loss.ALL)
            heals.append(self._keep_down(*rest))
            if ruined is not None and draw.random() < 0.5:
                copies[ruined]("directory")
            elif ruined is not None:
                self.nodes.machines[ruined].raft_store_deleted()
            self.nodes.stay_down.discard(back)
            for name in side:
                world.network.heal(name, back)
                world.network.heal(back, name)
            world.scheduler.after(0.005, world.driver, self.nodes.start, back)

        world.scheduler.after(0.02, world.driver, await_leader)
        return partial(heal_each, heals)

    def _voter_dies(self, until: float) -> Healer:
        """Kills a node right after its vote, and restarts it at once, while the candidate that got the vote is cut
        off."""
        world = self.world
        cuts: list[Healer] = []

        def voted(voter: str, candidate: str) -> None:
            world.network.on_vote = None
            process = self._process(voter)
            if process is None:
                return
            others = [name for name in world.names if name not in (voter, candidate)]
            cuts.append(self._cut(both_ways([candidate], others)))
            world.scheduler.after(0.0012, world.driver, end, process, candidate)

        def end(process: Process, candidate: str) -> None:
            if world.network.on_vote is None and world.scheduler.now >= until:
                return
            process.die()
            cuts.append(self._cut([(candidate, process.name), (process.name, candidate)]))
            world.scheduler.after(0.01, world.driver, self.nodes.start, process.name)
            # Heal while the elected candidate still leads. By then another node may lead, too.
            world.scheduler.after(0.3 + 0.6 * self.random.random(), world.driver, heal)

        def heal() -> None:
            world.network.on_vote = None
            while cuts:
                cuts.pop()()

        world.network.on_vote = voted
        self._kill_soon(self._leader())

        return heal

    # --- disks --------------------------------------------------------------------------------------------------

    def _all_disks_fail(self, until: float) -> Healer:
        """The disks of all nodes fail, sometimes those of all followers at the same entry. Nodes that stop because
        of it are killed soon. Then the power fails: either at once, or later, when the nodes have restarted and
        continued with what was on their disks."""
        world = self.world
        draw = self.random
        leader = self._leader()
        at_once = draw.random() < 0.5
        names = [name for name in world.names if not at_once or name != leader]
        failed: set[str] = set()
        heals: list[Healer] = []

        def stopped(process: Process) -> None:
            world.scheduler.after(0.05 * draw.random(), world.driver, process.die)

        def hit(name: str) -> None:
            if name in failed:
                return
            failed.add(name)
            if at_once and len(failed) == len(names):
                world.scheduler.after(0.0005 + 0.008 * draw.random(), world.driver, off)

        def off() -> None:
            if world.scheduler.now >= until:
                return  # the fault was healed before
            for name in names:
                self.nodes.power_off(name, Loss.ALL)
            # The leader, which has all entries, cannot send them.
            heals.append(self._cut(self._around(leader)))

        for name in names:
            files = self.nodes.machines[name].files
            files.on_failure = lambda _, name=name: hit(name)
            for number in range(20 if at_once else 1):  # a broken disk fails again and again
                after = 0 if at_once or number else draw.randrange(0, 6)
                files.fail_next("fdatasync", errno.EIO, after)
        if not at_once:
            later = 0.6 + (until - world.scheduler.now - 0.6) * draw.random()
            world.scheduler.after(later, world.driver, self._power_all, until)
        heals.append(world.watch("replica failed", stopped))
        return partial(heal_each, heals)

    def _power_at_effect(self, until: float) -> Healer:
        """Cuts the power of a machine while its workers run a task, or right after one took effect."""
        world = self.world
        draw = self.random
        kind = draw.choice(("start", "effect"))
        left = draw.randrange(1, 12)
        everywhere = draw.random() < 0.3

        def off(name: str) -> None:
            for each in world.names if everywhere else [name]:
                self.nodes.power_off(each, self._loss())

        def happened(node: str, work: Work) -> None:
            nonlocal left
            left -= 1
            if left == 0:
                world.scheduler.after(0.003 * draw.random() ** 2, world.driver, off, node)

        return world.watch(kind, happened)

    # --- what a proposer may have in flight ---------------------------------------------------------------------

    def _crowd(self, until: float) -> None:
        """Sends hundreds of requests to one node at once, while the other nodes are suspended. The ledger must not
        refuse any of them."""
        name = self._leader()
        process = self._process(name)
        if process is None or process.node is None:
            return
        node = LocalNodeApi(process.node)
        judge = self.world.judge

        async def ask() -> None:
            try:
                (answer,) = await node.propose((AllocateIds(1),), 5_000)
            except Unavailable, OutcomeUnknown:
                return  # allowed: the node reports it, and a person can ask again
            judge.reached.add("crowd is answered")
            if isinstance(answer, Rejected):
                judge.violated(3, f"{name} refuses a request that is right: {answer.reason}")

        def begin() -> None:
            for _ in range(CROWD):
                process.loop.create_task(ask())

        def stall() -> None:
            for other in self.world.names:
                if other != name:
                    self._hold(other, self.world.scheduler.now + CROWD_STALL_S)

        self.world.scheduler.after(0.0, self.world.driver, stall)
        self.world.scheduler.after(0.0001, process.loop, process.loop.enter, begin)

    # --- what a lease is for ------------------------------------------------------------------------------------

    def _outlive_the_lease(self, until: float) -> Healer:
        """Cuts off or suspends a node that has begun a long task, until after its session has lapsed."""
        world = self.world
        draw = self.random
        cuts: list[Healer] = []
        world.long_work += 1
        world.favoured.append("crunch")

        def begun(node: str, work: Work) -> None:
            if work.handler == "crunch":
                end()
                world.scheduler.after(0.2 * draw.random(), world.driver, part, node)

        def part(name: str) -> None:
            if draw.random() < 0.3:
                self._hold(name, until)
            else:
                cuts.append(self._cut(self._around(name)))

        end = world.watch("start", begun)

        def heal() -> None:
            end()
            world.long_work -= 1
            world.favoured.remove("crunch")
            heal_each(cuts)

        return heal

    def _late_answer(self, until: float) -> Healer:
        """Suspends a node while its heartbeat is being answered. When it continues, nothing that it sends
        arrives."""
        world = self.world
        draw = self.random
        leader = self._leader()
        name = draw.choice([each for each in world.names if each != leader])
        cuts: list[Healer] = []

        def beat(process: Process) -> None:
            if process.name == name:
                end()
                world.scheduler.after(0.0003 + 0.002 * draw.random(), world.driver, hold, process)

        def hold(process: Process) -> None:
            # So short that the node still waits for the answer, and that the other end does not close the link.
            span = min(world.session_ms / 1000 * (0.6 + 0.35 * draw.random()), 1.5)
            process.loop.hold(world.scheduler.now, world.scheduler.now + span)
            cuts.append(self._cut([(name, other) for other in world.names if other != name], reset=False))

        end = world.watch("heartbeat", beat)
        return lambda: heal_each((end, *cuts))
