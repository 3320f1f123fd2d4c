"""One process of a node, from its start to its death. It runs the real Node with simulated parts, on an event
loop of its own."""

from __future__ import annotations

import contextlib
import functools
import itertools
import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from oncekeeper.chaos.recording.operations import Call
from oncekeeper.chaos.simulation.machines import peers
from oncekeeper.chaos.simulation.machines.loop import Killed, ProcessLoop
from oncekeeper.chaos.simulation.machines.machine import DATA, UNBORN, Machine, SimulatedIncarnations
from oncekeeper.chaos.simulation.machines.network import SimulatedTransport
from oncekeeper.chaos.simulation.machines.node_log import NodeLog
from oncekeeper.chaos.simulation.machines.workers import SimulatedEvidence
from oncekeeper.chaos.simulation.run_record import error_text
from oncekeeper.chaos.simulation.world import World
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.chaos_hooks import NoRecorder
from oncekeeper.node.cluster.config import NodeConfig, PeerAddress
from oncekeeper.node.cluster.locks import Locked
from oncekeeper.node.cluster.roster import Roster, members_of
from oncekeeper.node.cluster.supervisor import EXIT_BAD_CONFIG
from oncekeeper.node.effects.wake import NobodyWakes
from oncekeeper.node.leader.schedule_firer import Append, ScheduleFirer
from oncekeeper.node.mode import RaftMode
from oncekeeper.node.node import Node
from oncekeeper.node.pools.events import PoolSettings, WorkerStartError
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.node.ports import Parts
from oncekeeper.node.recovery.copied import OldCopy, forget_copied
from oncekeeper.raft.consensus.base import Limits
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Answer
from oncekeeper.raft.ledger.codec import decode_proposal
from oncekeeper.raft.ledger.events import Effects
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.members import Members
from oncekeeper.raft.messages import PAYLOAD, Message, PreVote, TakeOver
from oncekeeper.raft.replica import Outcome, Replica, ReplicaConfig, ReplicaStatus
from oncekeeper.raft.storage.journal import JournalFailed
from oncekeeper.worker.messages import APART

CLUSTER_ID = "51" * 16
TESTIMONY_MS = 600
CHECK_MS = 5_000
GONE_S = 3.0
"""How long a node may take to end after a failure. In this time it kills its workers, and leaves its session if it
can."""


class NoHistory:
    """Replaces the history of tasks, which is only for people. Sometimes it reports that its disk is behind, so
    that the node takes no new tasks."""

    trouble: str | None = None

    def __init__(self, world: World) -> None:
        self._world = world

    @property
    def room(self) -> bool:
        return not self._world.history_full

    def add_attempts(self, attempts: Iterable[Any]) -> bool:
        return True

    def add_events(self, events: Iterable[Any]) -> bool:
        return True

    def add_output(self, output: Any) -> None:
        pass

    def close(self) -> None:
        pass


class NoHttp:
    async def start(self) -> None:
        pass

    async def stop(self) -> None:
        pass


class Wake(NobodyWakes):
    """Replaces the datagrams that wake nodes. They are fast, but sometimes lost."""

    def __init__(self, process: Process) -> None:
        self._process = process

    async def listen(self, on_wake: Callable[[frozenset[int] | None], None]) -> None:
        self._process.on_wake = on_wake

    def wake(self, partitions: Iterable[int]) -> None:
        self._process.world.wake(frozenset(partitions))

    def close(self) -> None:
        self._process.on_wake = None


class Process:
    def __init__(self, machine: Machine, incarnation: int, on_end: Callable[[Process, bool], None]) -> None:
        """``on_end`` is called when the process has ended, and told whether its machine lost power."""
        world = self.world = machine.world
        self.machine = machine
        self.name = machine.name
        self.incarnation = incarnation
        self.loop = ProcessLoop(
            world.scheduler,
            machine.clock,
            10 * machine.number + incarnation % 10,
            machine.name,
            world.judge.callback_raised,
        )
        self.loop.machine = machine
        self.loop.speed = machine.speed
        self.loop.process = self
        self.loop.on_killed = self.strike
        self.transport: SimulatedTransport | None = None
        self.on_wake: Callable[[frozenset[int] | None], None] | None = None
        self.node: Node | None = None
        self.files_left = 0
        """If above 0: after how many more file operations the process dies."""
        self._on_end = on_end
        machine.files.before_step = self._file_step

    @property
    def alive(self) -> bool:
        return not self.loop.dead

    def start(self) -> None:
        self.loop.start_after(0.001, self._run)

    def build_node(self) -> Node:
        return Node(build_parts(self), RaftMode())

    def may_stop_for(self, error: BaseException) -> bool:
        return isinstance(error, JournalFailed | OSError)

    async def _run(self) -> None:
        try:
            node = self.node = self.build_node()
            watch_schedules(self, node.jobs.schedules)
            code = await node.run(NoHttp())
        except Exception as error:  # noqa: BLE001  # the process ends with a traceback, and is started again
            code = 1
            self.world.judge.note(self.name, "EXIT", None, f"{type(error).__name__}: {error}")
            if not self.may_stop_for(error):
                text = f"{self.name} does not start: {type(error).__name__}: {error}"
                self.world.judge.violated(13, text)
        self.world.judge.note(self.name, "EXIT", None, f"code {code}")
        if code == EXIT_BAD_CONFIG and self.name in self.world.names:
            self.world.names.remove(self.name)  # it was removed, and its supervisor leaves it down
        self.die()

    def replica_failed(self, error: BaseException) -> None:
        """Called when a replica has stopped because of an error. Only a failing disk may cause that."""
        judge = self.world.judge
        judge.note(self.name, "FATAL", None, f"{type(error).__name__}: {error}")
        self.world.happened("replica failed", self)
        if not self.may_stop_for(error):
            judge.violated(11, f"the replica of {self.name} stopped: {type(error).__name__}: {error}")

    def node_failed(self, error: BaseException) -> None:
        """Called when a node has stopped because of an error. After a disk failure it must end soon. Any other
        cause is a violation."""
        self.world.scheduler.after(GONE_S, self.world.driver, self._must_be_gone)
        if not self.may_stop_for(error) and not isinstance(error, WorkerStartError | OldCopy):
            self.world.judge.violated(13, f"{self.name} stops: {error_text(error)}")

    def _must_be_gone(self) -> None:
        held_until = max(self.loop.held_until, self.machine.workers_hang_until, self.machine.speed.slow_until)
        if self.alive and held_until < self.world.scheduler.now - GONE_S:
            self.world.judge.violated(13, f"{self.name} lingers for {GONE_S} s after it had failed")

    def die(self, power: bool = False) -> None:
        """Kills the process at once. The kernel closes its connections."""
        if self.loop.dead:
            return
        self.loop.dead = True
        if self.transport is not None:
            self.transport.shut(tell=not power)
        self.world.links.process_ended(self.loop, power)
        self._on_end(self, power)

    def strike(self) -> None:
        """Like ``die``, for a kill that has waited for a step of this process."""
        self.world.struck_s = self.world.scheduler.now
        self.die()

    def _file_step(self, operation: str) -> None:
        if self.loop.dead:
            raise Killed
        if self.files_left:
            self.files_left -= 1
            if not self.files_left:
                self.world.judge.note(self.name, "KILL", None, f"at {operation}")
                self.strike()
                raise Killed
        if operation in ("fdatasync", "fsync", "sync_directory"):
            self.loop.wait_for_disk()


class SimulatedRecorder(NoRecorder):
    """Reports the node's proposals to the judge, with the ledger's answers."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._name = f"{process.name}/{process.incarnation}"
        self._calls: dict[int, Call] = {}
        self._ops = itertools.count(1)

    def called(self, commands: tuple[c.Command, ...]) -> int:
        op = next(self._ops)
        self._calls[op] = Call(self._name, op, self._process.world.judge.t_ns, commands)
        return op

    def answered(self, op: int, effects: Effects) -> None:
        self._process.world.judge.heard(self._calls.pop(op), effects)


class SimulatedRestoreNote:
    """Replaces node/cluster/restored.py, whose files all nodes share."""

    is_exact = True
    is_awaited = False

    def __init__(self, process: Process) -> None:
        self._process = process

    def at_ms(self) -> int:
        return self._process.world.restored_ms

    def remove(self) -> None:
        self._process.world.restored_ms = 0
        self._process.world.judge.reached.add("cluster restored")

    def is_of(self, node: str) -> bool:
        return True

    def former_data(self, log: object) -> None:
        pass

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        world = self._process.world
        if world.restorer is not None and world.restorer.alive:
            raise Locked("another node recovers the cluster")
        world.restorer = self._process
        yield
        world.restorer = None


class WatchedReplica(Replica):
    """A replica that reports to the simulation. It tells waiting faults when the node proposes a heartbeat. It
    tells the judge which entries it has synced, and which it treats as committed, and checks each
    election that it begins."""

    def __init__(self, process: Process, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._process = process
        self._invited: set[int] = set()
        """The terms for which it got a pre-vote, or was asked to take over."""

    def message(self, peer: str, message: Message) -> None:
        if type(message) is PreVote or type(message) is TakeOver:
            self._invited.add(message.term + isinstance(message, TakeOver))
        super().message(peer, message)

    def _step(self) -> None:
        engine = self._engine
        if engine is None:
            return  # its start has failed
        term = engine.term
        votes = engine.votes
        _, members = engine.members
        super()._step()
        if engine.term > term and not (votes and (len(members.voters) == 1 or engine.term in self._invited)):
            text = f"{self.config.node_id} stands in term {engine.term} without a {'pre-' * votes}vote"
            self._process.world.judge.violated(11, text)

    async def start(self) -> None:
        await super().start()
        assert self._engine is not None
        journal = self._engine.log
        seal = journal.seal
        write = journal.write_sealed
        sealed = []

        def watched_seal() -> None:
            seal()
            sealed.append(journal[-1][1:])

        def watched_write() -> None:
            write()
            while sealed:
                self._process.world.judge.synced(self.config.node_id, *sealed.pop())

        journal.seal = watched_seal  # type: ignore[method-assign]
        journal.write_sealed = watched_write  # type: ignore[method-assign]
        journal.sync()

    def applied(self, index: int, term: int, command: bytes, result: object) -> None:
        assert self._engine is not None
        judge = self._process.world.judge
        if not judge.has_checked(index, term):
            voters = min(len(members.voters) for members in self._engine.lists_from(index - 1))
            judge.committed(self.config.node_id, index, term, voters)
        super().applied(index, term, command, result)

    async def propose(self, payload: bytes, *, timeout_ms: int = 5000, kind: int = PAYLOAD) -> Outcome:
        world = self._process.world
        if kind == PAYLOAD and world.is_watched("heartbeat"):
            commands = decode_proposal(payload).commands
            if any(isinstance(command, c.Heartbeat) for command in commands):
                world.happened("heartbeat", self._process)
        return await super().propose(payload, timeout_ms=timeout_ms, kind=kind)


def watch_schedules(process: Process, driver: ScheduleFirer) -> None:
    """Tells the judge, and waiting faults, what the schedule driver decides and does."""
    world = process.world
    due = driver._due
    propose = driver._propose
    append = driver._append
    fire_for_recovery = driver.fire_for_recovery
    looked_ms = 0

    async def looking() -> list[c.Fire]:
        nonlocal looked_ms
        looked_ms = process.machine.clock.wall_ms()
        return await due()

    async def recovering(until_ms: int, store: Append) -> None:
        # A recovery fires with a copy of the driver, which calls ``proposing``, but not ``looking``.
        nonlocal looked_ms
        looked_ms = min(until_ms, process.machine.clock.wall_ms())

        async def storing(batches: Sequence[TaskBatch]) -> object:
            world.judge.reached.add("a recovery fires a schedule")
            return await store(batches)

        await fire_for_recovery(until_ms, storing)

    async def proposing(commands: tuple[c.Command, ...]) -> tuple[Answer, ...]:
        world.judge.timetables.proposing(process.name, commands, looked_ms)
        world.happened(f"schedule: {type(commands[0]).__name__}", process)
        return await propose(commands)

    async def appending(batches: Sequence[TaskBatch]) -> object:
        world.happened("schedule: append", process)
        return await append(batches)

    driver.fire_for_recovery = recovering  # type: ignore[method-assign, assignment]
    driver._propose = proposing
    driver._append = appending
    driver._due = looking  # type: ignore[method-assign]


def watched_callbacks(
    process: Process,
    ledger: Ledger,
    on_applied: Callable[[int, bytes, Any], None],
    on_status: Callable[[ReplicaStatus], None],
    on_fatal: Callable[[BaseException], None],
    on_restored: Callable[[int], None],
) -> dict[str, Any]:
    """Returns the callbacks of a replica, which tell the judge first."""
    world = process.world

    def applied(index: int, payload: bytes, result: Any) -> None:
        world.judge.applied(process.name, index, payload, result, ledger, process.incarnation)
        on_applied(index, payload, result)

    def fatal(error: BaseException) -> None:
        process.replica_failed(error)
        on_fatal(error)

    def restored(index: int) -> None:
        world.judge.note(process.name, "RESTORED", None, f"index {index}")
        world.judge.reached.add("restored")
        world.judge.restored(process.name, process.incarnation, index)
        on_restored(index)

    return {"on_applied": applied, "on_status": on_status, "on_fatal": fatal, "on_restored": restored}


def build_parts(process: Process) -> Parts:
    """Builds the simulated parts, as node/system.py builds the real ones."""
    world = process.world
    machine = process.machine
    incarnations = SimulatedIncarnations(machine)
    evidence = SimulatedEvidence(machine)
    if incarnations.is_copy:
        forget_copied(Path(DATA), evidence, machine.files)
    first = {name: world.address(name) for name in world.first}
    index, addresses = world.lists.get(process.name, (0, first))
    here = world.address(process.name)
    config = NodeConfig(
        node_id=process.name,
        cluster_id=CLUSTER_ID,
        cluster_dir=Path("/cluster"),
        data_dir=Path(DATA),
        peers=addresses,
        raft=here.raft,
        http=here.http,
        wake=here.wake,
        app="" if world.coordinate_only else "app:app",
        coordinate_only=world.coordinate_only,
        worker_lease_ms=world.worker_lease_ms,
        partitions=world.log.partitions,
        bloom_seed=7,
        session_timeout_ms=world.session_ms,
        heartbeat_ms=world.heartbeat_ms,
        fence_margin_ms=world.margin_ms,
        grace_ms=world.grace_ms,
        grace_ms_max=world.grace_ms_max,
        testimony_wait_ms=TESTIMONY_MS,
        check_wait_ms=CHECK_MS,
        drain_ms_max=500,
        schedule_late_ms=world.late_ms,
        crash_at=world.crash_at.pop(process.name, ""),
        ledger_version_max=world.speaks[process.name],
        queues=world.served.get(process.name, ""),
    )
    raft = ReplicaConfig(
        node_id=process.name,
        cluster_id=CLUSTER_ID,
        secret=bytes(32),
        listen=(here.raft.host, here.raft.port),
        members=members_of(addresses),
        data_dir=Path(DATA) / "raft",
        unborn=Path(UNBORN),
        timings=world.raft_timings,
        limits=Limits(
            compact_entries=world.compact_entries,
            kept_entries=world.kept_entries,
            transfer_compactions=world.transfer_compactions,
        ),
    )

    def keep_list(at: int, peers: Mapping[str, PeerAddress]) -> None:
        world.lists[process.name] = (at, dict(peers))

    def follow(at: int, members: Members) -> None:
        if absent := set(members.voters) - world.processes.keys():
            world.judge.violated(11, f"{', '.join(sorted(absent))} may vote, and has never run")
        roster.follow(at, members)

    roster = Roster(process.name, addresses, index, keep_list)
    pools = PoolSettings(cpu_workers=1, isolated_workers=2, io_workers=1, io_threads=4)

    def make_transport(**options: Any) -> Any:
        transport = process.transport = SimulatedTransport(world.network, process.loop, options)
        return transport

    def make_replica(ledger: Ledger, *callbacks: Any) -> Any:
        return WatchedReplica(
            process,
            raft,
            ledger,
            **watched_callbacks(process, ledger, *callbacks),
            on_members=follow,
            files=machine.files,
            make_transport=make_transport,
            clock=machine.clock.time,
            draw=random.Random(world.random.getrandbits(64)),
        )

    proposer = world.random.getrandbits(64)
    world.judge.proposers[proposer] = world.scheduler.now

    def make_pools(incarnation: int, on_reports: Any, on_event: Any) -> Any:
        # The path is only a name, because the journals are in the machine's memory
        # (chaos/simulation/machines/workers.py).
        return WorkerPools(config.app, "", pools, Path("/work"), incarnation, on_reports, on_event)

    async def close_peers() -> None:
        pass

    return Parts(
        config=config,
        roster=roster,
        clock=machine.clock,
        log=NodeLog(world, process),
        records=NoHistory(world),
        wake=Wake(process),
        evidence=evidence,
        slots={"cpu": 1, "io": 4, APART: 2},
        proposer_name=proposer,
        incarnations=incarnations,
        restore_note=SimulatedRestoreNote(process),
        make_replica=make_replica,
        make_pools=make_pools,
        recorder=SimulatedRecorder(process),
        ask_peer=functools.partial(peers.ask, world, process),
        close_peers=close_peers,
        connect_peer=functools.partial(peers.connect, world, process),
    )
