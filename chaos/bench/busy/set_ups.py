"""One set-up of each system: how its machines start, and its program that submits."""

from __future__ import annotations

import json
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from oncekeeper.chaos.bench.busy import cases, notes
from oncekeeper.chaos.bench.busy.cases import Machines
from oncekeeper.chaos.bench.busy.figures import SleepRun
from oncekeeper.chaos.bench.busy.servers import Servers
from oncekeeper.chaos.bench.nodes import BenchNodes, new_cluster, running_nodes
from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.harness.worker_processes import WorkerProcesses
from oncekeeper.cli.output import CliError
from oncekeeper.connection.discovery import CLUSTER_VARIABLE
from oncekeeper.node.cluster.spawning import child_environment

MODULE = "oncekeeper.chaos.bench.busy.app"
APP = f"{MODULE}:app"
SUBMITTER = (sys.executable, "-P", "-m", MODULE)
PEERS = Path(__file__).with_name("peers.py")
NODES = 3


class SystemSetUp(ExitStack, ABC):
    """Its machines are numbered from 0. Leaving it ends all its processes."""

    def __init__(self, system: str, machines: Machines, home: Path) -> None:
        super().__init__()
        self.system = system
        self.machines = machines
        self._home = home
        self._notes = home / "notes"
        self._notes.touch()

    @abstractmethod
    def prepare(self, servers: Servers) -> None:
        """Does what must be done before the first machine starts, and starts the submitter."""

    @abstractmethod
    def _start(self, name: str, variables: Mapping[str, str]) -> None: ...

    @abstractmethod
    def _wait_joined(self, name: str) -> None:
        """Fails at once if the machine has ended."""

    def start(self, number: int) -> None:
        name = self.name_of(number)
        slots = str(self.machines.slots[number])
        self._start(name, {notes.NOTES: str(self._notes), notes.MACHINE: name, notes.SLOTS: slots})

    def wait_ready(self, number: int) -> None:
        self._wait_joined(name := self.name_of(number))
        eventually(f"{name} of {self.system} is ready", lambda: self.ready_s(number))

    def wait_settled(self) -> None:
        """Waits until the machines that were started agree who does what."""

    def name_of(self, number: int) -> str:
        return f"n{number + 1}"

    def _start_submitter(self, command: Sequence[str], variables: Mapping[str, str]) -> None:
        with (self._home / "submitter.log").open("ab") as log:
            self._submitter = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=variables, text=True
            )
        self.callback(self.enter_context(self._submitter).kill)

    def _submit_to(self, cluster: str) -> None:
        self._start_submitter(SUBMITTER, {**child_environment(), CLUSTER_VARIABLE: cluster})

    def submit(self, way: str, tasks: Sequence[notes.Sleep]) -> float:
        """Returns when the submits began."""
        assert self._submitter.stdout is not None
        if self._submitter.poll() is None:
            print(json.dumps([way, tasks]), file=self._submitter.stdin, flush=True)
        if not (answer := self._submitter.stdout.readline()):
            said = (self._home / "submitter.log").read_text()[-3000:]
            raise CliError(f"the program that submits to {self.system} has ended. It said:\n{said}")
        return float(answer)

    def runs(self, case: str) -> list[SleepRun]:
        return [run for row in self._noted(notes.RAN) if (run := SleepRun(*row)).case == case]

    def ready_s(self, number: int) -> float | None:
        return next((at_s for name, at_s in self._noted(notes.READY) if name == self.name_of(number)), None)

    def _noted(self, kind: str) -> list[Any]:
        rows = map(json.loads, self._notes.read_text().split("\n")[:-1])  # the last line may not be whole yet
        return [row[1:] for row in rows if row[0] == kind]


class OnNodes(SystemSetUp):
    """Each machine is a node. If some come late, only the first one votes, or it could do nothing alone."""

    def prepare(self, servers: Servers) -> None:
        log = servers.topics() if self.system == cases.KAFKA else "embedded"
        count = len(self.machines.slots)
        cluster = new_cluster(self._home / "cluster", {"log": log}, count, 1 if self.machines.late else count)
        self._nodes = self.enter_context(BenchNodes(cluster, APP))
        self._submit_to(str(cluster.dir))

    def _start(self, name: str, variables: Mapping[str, str]) -> None:
        self._nodes.start_node(name, {"app": APP}, variables)

    def _wait_joined(self, name: str) -> None:
        self._nodes.refuse_ends()

    def wait_settled(self) -> None:
        self._nodes.wait_up()
        if not self.machines.late:
            self._nodes.wait_for_work(self.system == cases.KAFKA)


class OnRemoteWorkers(SystemSetUp):
    """Each machine is a remote worker. Three further nodes only coordinate."""

    def prepare(self, servers: Servers) -> None:
        cluster = new_cluster(self._home / "cluster", {}, NODES, NODES)
        self.enter_context(running_nodes(cluster, is_kafka=False, app=""))
        self._workers = self.enter_context(WorkerProcesses(cluster, APP, self._home, self._home / "workers"))
        self._submit_to(str(cluster.dir))

    def _start(self, name: str, variables: Mapping[str, str]) -> None:
        self._workers.start(name, env=variables)

    def _wait_joined(self, name: str) -> None:
        self._workers.wait_connected(name)


class InContainers(SystemSetUp):
    def prepare(self, servers: Servers) -> None:
        url = servers.database()
        self._containers = self.enter_context(ContainerProcesses(url, APP, self._home, self._home))
        self._submit_to(url)

    def _start(self, name: str, variables: Mapping[str, str]) -> None:
        self._containers.start(name, env=variables)

    def _wait_joined(self, name: str) -> None:
        self._containers.wait_up(name)


class OnPeer(SystemSetUp):
    """``python``: the interpreter that has the other systems."""

    def __init__(self, system: str, machines: Machines, home: Path, python: str) -> None:
        super().__init__(system, machines, home)
        self._command = (python, str(PEERS), system)

    def prepare(self, servers: Servers) -> None:
        server = {notes.SERVER: servers.redis() if self.system == cases.CELERY else servers.database()}
        variables = {**child_environment(), **server}
        prepared = subprocess.run([*self._command, "prepare"], env=variables, capture_output=True, text=True)
        if prepared.returncode:
            raise CliError(
                f"{self._command[0]} cannot run {self.system}. It said:\n{prepared.stderr[-3000:]}"
            )
        self._workers = self.enter_context(ContainerProcesses("", "", self._home, self._home, server))
        self._start_submitter([*self._command, "submit"], variables)

    def _start(self, name: str, variables: Mapping[str, str]) -> None:
        self._workers.start_command(name, [*self._command, "work"], variables)

    def _wait_joined(self, name: str) -> None:
        self._workers.wait_up(name, line="")


def set_up(system: str, machines: Machines, home: Path, peers_python: str) -> SystemSetUp:
    if system in cases.PEERS:
        return OnPeer(system, machines, home, peers_python)
    if system == cases.CONTAINERS:
        return InContainers(system, machines, home)
    return (OnRemoteWorkers if system == cases.REMOTE else OnNodes)(system, machines, home)
