"""Serves one of Celery's workers: keeps its lease, and passes its tasks on.

A lease is for fixed queues and handlers. If the worker changes them, a new agent takes a new lease, and the former
one ends with its last task. If the cluster has nothing but PostgreSQL, each lease also has a node of its own.
Then the processes of the pool use the database through that node, so that they need no connections of their own.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.metadata import version
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, assert_never, cast

import msgspec
import uvloop

from oncekeeper.connection.discovery import Cluster
from oncekeeper.host.systems import boot_ns
from oncekeeper.node.agent.agent import Agent, AgentSettings, NotWelcome
from oncekeeper.node.agent.dialer import connects_to
from oncekeeper.node.agent.failed_callbacks import end_at_once
from oncekeeper.node.cluster.quick_imports import quick_imports
from oncekeeper.node.companion.folders import INCARNATION, LEASE, journal_in
from oncekeeper.node.companion.lease_tasks import STOPPED, LeaseTasks
from oncekeeper.node.companion.left_journals import Connects, KeptLease, testify_for_all
from oncekeeper.node.companion.local_nodes import LocalNodes
from oncekeeper.node.companion.ticket_desk import POLL_S, TicketDesk
from oncekeeper.node.pools.evidence import write_manifest
from oncekeeper.worker import companion_frames as f
from oncekeeper.worker.frames import Frames, Stop, encode
from oncekeeper.worker.living_process import LivingProcess
from oncekeeper.worker.messages import Culprit, Report
from oncekeeper.worker.remote_messages import SECRET_BYTES
from oncekeeper.worker.tickets import ROWS
from oncekeeper.worker.work_journal import Journal, read_boot_id

if TYPE_CHECKING:
    from oncekeeper.node.companion.private_node import PrivateNode

CHANGE_S = 0.05
"""Celery adds and cancels its queues one by one. Changes within this time share a lease."""
GATHER_S_MIN = 0.002
GATHER_S_EACH = 0.000_3
GATHER_S_MAX = 0.025
QUIET_S = 15.0
"""Nodes that are starting refuse connections for a moment. That is told only if it lasts so long."""
LOST = "the main process of Celery's worker has died"

_log = logging.getLogger("oncekeeper.companion")


class ServedLease:
    """An agent, its tasks, and the file that names its lease."""

    def __init__(self, companion: WorkerCompanion, serve: f.Serve) -> None:
        self.serve = serve
        self._companion = companion
        self._secret = secrets.token_bytes(SECRET_BYTES)
        self._file = companion.folder / f"{secrets.token_hex(8)}{LEASE}"
        self._kept = 0
        settings = AgentSettings(
            host=companion.name,
            release=version("oncekeeper"),
            secret=self._secret,
            queues=serve.queues,
            drain_s=math.inf,
        )
        self.node: PrivateNode | None = None
        if companion.cluster.database:
            with quick_imports():
                from oncekeeper.node.companion import private_node

            self.node = private_node.PrivateNode(companion.cluster.database, serve, companion.folder)
        self.connects: Connects = [self.node.connect] if self.node else connects_to(companion.cluster)
        self.is_replaced = asyncio.Event()
        self.agent: Agent[LeaseTasks] = Agent(
            settings, self.connects, self._make_pools, lambda: boot_ns() // 1_000_000
        )
        if self.node is not None:  # a container's journal ends with it
            self.agent.unsettled = partial(self._unsettled, self.node)

    def _unsettled(self, node: PrivateNode) -> int:
        return node.claimed_by(self.agent.lease)

    def _make_pools(self, on_reports: Callable[[list[Report]], None], _: object) -> LeaseTasks:
        handlers = {info.name: info for info in self.serve.handlers}
        return LeaseTasks(
            handlers,
            self.serve.source,
            self._companion.desk,
            on_reports,
            self._keep,
            lambda: self.agent.renew(),
        )

    @property
    def has_enlisted(self) -> bool:
        return self._kept != 0

    def _keep(self) -> None:
        if (lease := self.agent.lease) not in (0, self._kept):
            KeptLease(self._companion.name, self._secret, self.agent.incarnation, lease).write(self._file)
            self._kept = lease
            self._companion.enlisted(self)

    async def run(self) -> None:
        if self.node is None:
            await self._run_agent()
        else:
            await asyncio.gather(self.node.run(), self._use(self.node))

    async def _use(self, node: PrivateNode) -> None:
        try:
            await self._run_agent()
            await self.is_replaced.wait()  # a worker without queues still needs a node, for remote control
        finally:
            node.stop()

    async def _run_agent(self) -> None:
        await self.agent.run()
        if self.agent.has_told_all:
            self._file.unlink(missing_ok=True)
            self.agent.pools.forget_doubts(set)


class WorkerCompanion(asyncio.Protocol):
    def __init__(self, cluster: Cluster, name: str, folder: Path, journal: Journal, worker: int) -> None:
        self.cluster = cluster
        self.name = name
        self.folder = folder
        self.desk = TicketDesk(journal, worker, self.send)
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._gate: asyncio.Server | None = None
        self._frames = Frames()
        self._decode = msgspec.msgpack.Decoder(f.ToCompanion).decode
        self._out: list[bytearray] = []
        self._leases: dict[ServedLease, asyncio.Task[None]] = {}
        self._present: ServedLease | None = None
        self._accepted: tuple[str, ...] = ()  # the queues of the latest lease that the cluster has given
        self._changing: asyncio.TimerHandle | None = None
        self._stop = asyncio.Event()
        self._is_enlisted = asyncio.Event()
        self._withheld: f.LineToLog | None = None
        self._is_quiet = cluster.directory is not None

    async def run(self, sock: socket.socket) -> None:
        if self.cluster.database:
            self._gate = await self._loop.create_server(self._to_node, "127.0.0.1", 0, backlog=len(ROWS))
        await self._loop.create_unix_connection(lambda: self, sock=sock)
        self._loop.call_later(QUIET_S, self._end_quiet)
        nodes = None if self.cluster.directory is None else LocalNodes(self.cluster.directory)
        duties = [
            self.desk.watch(),
            self.desk.recall_held_up(),
            self._testify(),
            *([nodes.keep()] if nodes else ()),
        ]
        running = [self._spawn(duty) for duty in duties]
        await self._stop.wait()
        await asyncio.gather(*self._leases.values(), return_exceptions=True)
        for each in running:
            each.cancel()
        if nodes is not None:
            await nodes.leave()
        await asyncio.sleep(POLL_S)  # for the last frames

    async def _testify(self) -> None:
        await self._is_enlisted.wait()
        await testify_for_all(self.cluster, lambda: self._present.connects if self._present else ())

    def _spawn(self, duty: Any) -> asyncio.Task[None]:
        def ended(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self.send(f.CannotServe(str(error) or repr(error)))

        task = self._loop.create_task(duty)
        task.add_done_callback(ended)
        return task

    # --- the gate -----------------------------------------------------------------------------------------------

    def _to_node(self) -> asyncio.Protocol:
        """Nodes change with the leases, and the pool knows only the gate. The newest node that works answers."""
        nodes = (lease.node.serving for lease in reversed(self._leases) if lease.node and lease.has_enlisted)
        return next(filter(None, (node.server.new_protocol() for node in nodes if node)), None) or _Closing()

    def _gate_to(self, lease: ServedLease) -> f.NodeGate | None:
        if self._gate is None or lease.node is None or (node := lease.node.serving) is None:
            return None
        port = self._gate.sockets[0].getsockname()[1]
        return f.NodeGate(port, node.token, node.config.cluster_id, LivingProcess.this())

    # --- leases -------------------------------------------------------------------------------------------------

    def enlisted(self, lease: ServedLease) -> None:
        self._accepted = lease.serve.queues
        for former in takewhile(lambda each: each is not lease, self._leases):
            former.is_replaced.set()
        if not self._is_enlisted.is_set():
            self._is_enlisted.set()
            self._is_quiet = False
            self._withheld = None
            self.send(f.Enlisted(str(self.desk.journal.path), self._gate_to(lease)))

    def _serve(self, serve: f.Serve) -> None:
        if self._changing is not None:
            self._changing.cancel()
        if self._present is not None:
            self._present.agent.stop()
            if self._present.node is not None:
                self._spawn(self._present.node.stop_taking_tasks())
        if serve.queues and not self._stop.is_set():
            self._changing = self._loop.call_later(CHANGE_S if self._present else 0, self._begin, serve)

    def _begin(self, serve: f.Serve) -> None:
        lease = self._present = ServedLease(self, serve)
        self._leases[lease] = self._spawn(self._run_lease(lease))
        self._leases[lease].add_done_callback(lambda _: self._leases.pop(lease))

    async def _run_lease(self, lease: ServedLease) -> None:
        try:
            await lease.run()
        except NotWelcome as error:
            added = sorted({*lease.serve.queues} - {*self._accepted})
            if not (self._accepted and added):
                raise
            self.send(f.QueuesRefused(tuple(added), str(error)))

    def _end(self, is_lost: bool) -> None:
        """Celery's pool has ended. Only tasks on threads of a live main process may still finish."""
        self._stop.set()
        self._serve(f.Serve((), ()))
        for lease in self._leases:
            lease.is_replaced.set()
            lease.agent.pools.return_waiting(LOST if is_lost else STOPPED)
            for task in list(lease.agent.pools.tasks):
                if not self.desk.runs_in_worker(task):
                    self.desk.kill(task, LOST if is_lost else STOPPED)
                elif is_lost:
                    self.desk.kill(task, LOST, Culprit.ITSELF)

    # --- the socket ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is no subclass of it

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._end(is_lost=True)

    def data_received(self, data: bytes) -> None:
        for payload in self._frames.feed(data):
            frame: f.ToCompanion = self._decode(payload)
            match frame:
                case f.TaskEnded():
                    self.desk.take(frame)
                case f.Serve():
                    self._serve(frame)
                case f.Capacity():
                    self.desk.capacity = frame
                    if self._present is not None:
                        self._present.agent.tell_rooms()
                case f.RateLimited():
                    self.desk.hangs.went_on()
                case Stop():
                    self._end(is_lost=False)
                case _:
                    assert_never(frame)
        self._gather()

    def _gather(self) -> None:
        """Leaves the next ends in the socket while the pool has enough to do. Then they share a message, a
        settlement and the next claim, each of which costs more than a quick task."""
        wait_s = min(GATHER_S_MAX, GATHER_S_EACH * self.desk.surplus)
        if wait_s >= GATHER_S_MIN and (transport := self._transport) is not None:
            transport.pause_reading()
            self._loop.call_later(wait_s, self._read_again)

    def _read_again(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def send(self, frame: f.FromCompanion) -> None:
        if not self._out:
            self._loop.call_soon(self._write)
        self._out.append(encode(frame))

    def _write(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(b"".join(self._out))
        self._out.clear()

    def log(self, line: f.LineToLog) -> None:
        if self._transport is None:
            with suppress(OSError):
                print(line.text, file=sys.stderr)
        elif self._is_quiet and line.level == logging.WARNING:
            self._withheld = line
        else:
            self.send(line)

    def _end_quiet(self) -> None:
        self._is_quiet = False
        if self._withheld is not None:
            _log.warning("%s; the nodes' logs are in %s/nodes", self._withheld.text, self.cluster)


class _Closing(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


class _ToWorker(logging.Handler):
    """Passes records to Celery's logging."""

    def __init__(self, companion: WorkerCompanion) -> None:
        super().__init__()
        self._companion = companion
        self._loop = asyncio.get_running_loop()

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info:  # the process may end before the frame is sent
            with suppress(OSError):
                print(self.format(record), file=sys.stderr)
        elif not self._loop.is_closed():  # the threads of a private node log, too
            # A node's log has the handler of a task in a field, and Celery's log has only the text.
            text = self.format(record)
            about = getattr(record, "about", {})
            if about.get("task") and about.get("handler"):
                text = f"{about['handler']}: {text}"
            line = f.LineToLog(record.levelno, text)
            self._loop.call_soon_threadsafe(self._companion.log, line)


def accompany(
    fd: int, cluster: Cluster, name: str, folder: Path, worker: int, on_journal: Callable[[], object]
) -> None:
    path = journal_in(folder)
    path.parent.mkdir()
    journal = Journal(path, INCARNATION, read_boot_id())
    write_manifest(path.parent, INCARNATION, read_boot_id(), (path.name,))
    on_journal()

    async def run() -> None:
        companion = WorkerCompanion(cluster, name, folder, journal, worker)
        logging.getLogger().addHandler(_ToWorker(companion))
        _log.setLevel(logging.INFO)
        asyncio.get_running_loop().set_exception_handler(end_at_once)
        await companion.run(socket.socket(fileno=fd))

    uvloop.run(run())
