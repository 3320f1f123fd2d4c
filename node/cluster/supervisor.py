"""Keeps the nodes of a data directory running: starts them, restarts those that died, and stops them at the end.
If it is asked to, it also keeps the web console running.

Each node has a terminal session of its own. So Ctrl-C reaches only the supervisor, which then lets the nodes
drain: they finish their running tasks and stop. If a supervisor is killed, its nodes go on. The next supervisor
finds that their locks are held, watches them, and starts a node again when its lock is
free. A pid is used only while its process holds the node's lock, so no signal can reach a wrong process.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from oncekeeper.host.background import keep_running
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.config import ConfigError, load_config, load_with_origins
from oncekeeper.node.cluster.directory import CONSOLE_LOCK, ClusterDirectory, open_cluster, refuse_taken_ports
from oncekeeper.node.cluster.files import CertFiles, ClusterError
from oncekeeper.node.cluster.locks import (
    Locked,
    hold_lock,
    is_held,
    is_shared,
    live_holder,
    lock_holder,
    signal_holder,
)
from oncekeeper.node.cluster.log_files import rotate, rotate_own
from oncekeeper.node.cluster.spawning import die_with, node_command, spawn

EXIT_BAD_CONFIG = 2
EXIT_LOCKED = 75  # EX_TEMPFAIL: another process is this node

BACKOFF_S_MIN = 0.1
BACKOFF_S_MAX = 5.0
STEADY_S = 10.0  # a node that lived so long starts with the shortest backoff again
LOCK_POLL_S = 0.2
MEMBERS_POLL_S = 0.5
CONSOLE = "console"  # the console's name among our child processes
WORKERS_LOCK = "workers.lock"  # Celery's workers on this machine share it (node/companion/local_nodes.py)
FOR_WORKERS_LOCK = "for-workers.lock"  # a supervisor holds it if it ends with these workers
END_POLL_S = 0.05
REAP_S = 1.0
SETTLE_S_MAX = 20.0
PULSE_S = 1.0  # how often a node touches its lock file
SILENT_S_MAX = 30.0


@dataclass(frozen=True, slots=True)
class Event:
    """What happened to a node: "started", "adopted", "exited", "refused", "draining", "killed"."""

    what: str
    node: str
    pid: int = 0
    exit_code: int | None = None  # negative: the signal that ended it
    detail: str = ""


NodeCommand = Callable[[ClusterDirectory, str, int], list[str]]


class Supervisor:
    """``run`` returns after ``stop`` was called and all nodes have ended."""

    def __init__(
        self,
        cluster: ClusterDirectory,
        *,
        restart: bool = True,
        console: bool = False,
        die_with_us: bool = False,
        command: NodeCommand | None = None,
        on_event: Callable[[Event], None] = lambda event: None,
        reaps_orphans: bool | None = None,
    ) -> None:
        self.cluster = cluster
        self._restart = restart
        self._has_console = console
        self._command = command or node_command
        self._die_with = os.getpid() if die_with_us else 0
        self._on_event = on_event
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._stopping = asyncio.Event()
        self._reaps = os.getpid() == 1 if reaps_orphans is None else reaps_orphans
        self._hurry = False
        self._has_failed = False
        self._read_at_ns = 0

    def stop(self) -> None:
        """Lets the nodes drain. A second call changes nothing,
        because service managers may repeat their signals."""
        self._stopping.set()

    def kill(self) -> None:
        """Ends the nodes without waiting for their running tasks."""
        self._hurry = True
        self._stopping.set()

    async def run(self) -> None:
        """Keeps the nodes running. Raises Locked if the directory has a supervisor,
        and ClusterError if a port is taken."""
        with hold_lock(self.cluster.supervisor_lock, f"a supervisor of {self.cluster.dir}"):
            for node in self.cluster.here:
                if not is_held(self.cluster.node_lock(node)):
                    refuse_taken_ports(self.cluster, node)
            reaping = keep_running("reaping orphans", self._reap_orphans) if self._reaps else None
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._noted(self._keep_all(group)))
                    if self._has_console:
                        group.create_task(self._noted(self._keep_console()))
            except ExceptionGroup as errors:
                raise errors.exceptions[0] from None
            finally:
                if reaping is not None:
                    reaping.cancel()

    async def _reap_orphans(self) -> None:
        """Process 1 of a container is the parent of all orphans there. They stay zombies until it reaps them."""
        while True:
            ours = {child.pid for child in self._children.values()}
            with contextlib.suppress(ChildProcessError):  # we have no children
                while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
                    if ended.si_pid in ours:
                        break  # it is reaped by its own Popen, and until then it hides the others
                    os.waitpid(ended.si_pid, 0)
            await asyncio.sleep(REAP_S)

    async def _keep_all(self, group: asyncio.TaskGroup) -> None:
        """Keeps this machine's nodes running, also those that are added later."""
        kept: set[str] = set()
        while not self._stopping.is_set():
            for node in self.cluster.here:
                if node not in kept:
                    kept.add(node)
                    group.create_task(self._noted(self._keep(node)))
            await self._pause(MEMBERS_POLL_S)
            self._read_members()
            rotate_own(self.cluster.dir / "supervisor.log")

    async def _noted(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs ``work``, and sets ``_has_failed`` if it raises. The task group then cancels its other tasks, and
        without that flag they would kill their nodes."""
        try:
            await work
        except Exception:
            self._has_failed = True
            raise

    def _read_members(self) -> None:
        """Looks whether the nodes have written another list of members (node/cluster/roster.py)."""
        try:
            changed_ns = (self.cluster.dir / "cluster.json").stat().st_mtime_ns
            if changed_ns != self._read_at_ns:
                self.cluster = open_cluster(self.cluster.dir)
                self._read_at_ns = changed_ns
        except OSError, ConfigError, ClusterError:
            return  # go on with the nodes that we know; the next command says what is wrong with the file

    async def _keep(self, node: str) -> None:
        backoff_s = BACKOFF_S_MIN
        wanted = True
        while not self._stopping.is_set():
            if node not in self.cluster.peers and not is_held(self.cluster.node_lock(node)):
                return  # it was removed
            began = time.monotonic()
            try:
                if is_held(self.cluster.node_lock(node)):
                    await self._watch_adopted(node)
                    wanted = self._restart
                elif wanted:
                    wanted = await self._run_child(node)
                else:
                    # The node stays down until a person starts it (`cluster start`). Then it is adopted.
                    await self._pause(LOCK_POLL_S)
                    continue
            except (ClusterError, OSError) as error:
                # A port is taken, the node's directory is gone, or the machine has no descriptors or memory left.
                # The other nodes go on, and this one is tried again.
                self._on_event(Event("refused", node, detail=str(error)))
                wanted = self._restart
            if time.monotonic() - began > STEADY_S:
                backoff_s = BACKOFF_S_MIN
            await self._pause(backoff_s)
            backoff_s = min(backoff_s * 2, BACKOFF_S_MAX)

    async def _keep_console(self) -> None:
        """Starts the console, and starts it again when it has ended. No task depends on it, so it gets no time to
        drain, and what it says is only in its own log."""
        backoff_s = BACKOFF_S_MIN
        while not self._stopping.is_set():
            if is_held(self.cluster.dir / CONSOLE_LOCK):  # a person runs a console already
                await self._pause(BACKOFF_S_MAX)
                continue
            began = time.monotonic()
            with contextlib.suppress(OSError):  # no memory or descriptors are left now; try again
                child = self._children[CONSOLE] = _start_background(
                    console_command(self.cluster), self.cluster.dir / "console.log"
                )
                known = self._way_to_nodes()
                while child.poll() is None and not self._stopping.is_set() and self._way_to_nodes() == known:
                    await self._pause(LOCK_POLL_S)
                child.kill()
                child.wait()
                del self._children[CONSOLE]
            if time.monotonic() - began > STEADY_S:
                backoff_s = BACKOFF_S_MIN
            await self._pause(backoff_s)
            backoff_s = min(backoff_s * 2, BACKOFF_S_MAX)

    def _way_to_nodes(self) -> tuple[object, bytes]:
        """Returns what the console learns only at its start: where the nodes are, and the authority that signs
        their certificates."""
        try:
            return self.cluster.peers, CertFiles(self.cluster.certs_dir).authority.read_bytes()
        except OSError:
            return self.cluster.peers, b""  # the cluster has no TLS

    async def _run_child(self, node: str) -> bool:
        """Starts the node and waits for its end. Returns whether to start it again."""
        refuse_taken_ports(self.cluster, node)
        child = self._children[node] = self._spawn(node)
        self._on_event(Event("started", node, child.pid))
        try:
            await self._await_end(node, child.pid, lambda: child.poll() is not None, child.send_signal)
        finally:
            # If this coroutine is cancelled, kill the node, so that no process stays behind. But if the
            # supervisor itself has failed, let the nodes go on. The next supervisor adopts them.
            if child.poll() is None and not self._has_failed:
                child.kill()
                child.wait()
            del self._children[node]
        code = child.returncode
        self._on_event(Event("exited", node, child.pid, code))
        # With a wrong configuration another start would not help. EXIT_LOCKED means that this node is already
        # running as another process, which the next turn of ``_keep`` adopts.
        return code == EXIT_LOCKED or (self._restart and code != EXIT_BAD_CONFIG)

    async def _watch_adopted(self, node: str) -> None:
        lock = self.cluster.node_lock(node)
        while not (pid := live_holder(lock)) and is_held(lock) and not self._stopping.is_set():
            await self._pause(END_POLL_S)  # it has just taken the lock, and not written its pid yet
        self._on_event(Event("adopted", node, pid))
        await self._await_end(
            node, pid, lambda: not is_held(lock), lambda number: signal_holder(lock, signal.Signals(number))
        )
        self._on_event(Event("exited", node, pid))

    async def _await_end(
        self, node: str, pid: int, has_ended: Callable[[], bool], send: Callable[[int], object]
    ) -> None:
        """Returns when the node has ended: by itself, or because we are stopping and asked it to."""
        while not self._stopping.is_set():
            if has_ended():
                return
            await self._pause(END_POLL_S)
        if has_ended():
            return
        self._on_event(Event("draining", node, pid))
        send(signal.SIGTERM)
        drain = StopTime(self.cluster, node)
        while not has_ended() and not self._hurry and not drain.is_over():
            await asyncio.sleep(END_POLL_S)
        if not has_ended():
            self._on_event(Event("killed", node, pid))
            send(signal.SIGKILL)
        while not has_ended():
            await asyncio.sleep(END_POLL_S)

    async def _pause(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stopping.wait(), seconds)

    def _spawn(self, node: str) -> subprocess.Popen[bytes]:
        # Do not use asyncio's subprocesses: they would be killed when our event loop is closed.
        command = self._command(self.cluster, node, self._die_with)
        return _start_background(command, self.cluster.node_dir(node) / "node.log")


def drain_s(cluster: ClusterDirectory, node: str) -> float:
    """Returns how long a node may take to stop: ``drain_ms_max`` for running tasks,
    and some time to settle them."""
    try:
        return load_config(cluster.config_path(node)).drain_ms_max / 1000 + SETTLE_S_MAX
    except ConfigError, ClusterError, OSError:
        return SILENT_S_MAX  # the file is gone, or was changed since the node was started


class StopTime:
    """The time that a node gets from now on, to finish its tasks and stop.

    The default time is long, so we cut it short if the node hangs, which shows when it no longer touches its lock
    file. Such a node has lost its lease, and runs no tasks. A time that a person has set always counts in
    full."""

    def __init__(self, cluster: ClusterDirectory, node: str) -> None:
        self._lock = cluster.node_lock(node)
        self._heard_s = time.monotonic()
        self._deadline = self._heard_s + drain_s(cluster, node)
        self._touched_ns = 0
        self._needs_pulse = False
        with contextlib.suppress(ConfigError, ClusterError, OSError):  # then ``drain_s`` is short
            self._needs_pulse = (
                load_with_origins(cluster.config_path(node)).origins["drain_ms_max"] == "default"
            )

    def is_over(self) -> bool:
        now = time.monotonic()
        with contextlib.suppress(OSError):  # a missing file counts as not touched
            if (touched_ns := self._lock.stat().st_mtime_ns) != self._touched_ns:
                self._touched_ns = touched_ns
                self._heard_s = now
        return now >= self._deadline or (self._needs_pulse and now - self._heard_s > SILENT_S_MAX)


# --- starting processes ---------------------------------------------------------------------------


def console_command(cluster: ClusterDirectory) -> list[str]:
    """Returns the command for a console that ends with this supervisor, so that no later one has to adopt it."""
    command = [sys.executable, "-P", "-m", "oncekeeper", "console", "--cluster", str(cluster.dir)]
    return [*command, "--supervisor", str(os.getpid())]


def refuse_other_user(cluster: ClusterDirectory) -> None:
    """Raises ClusterError if we are root, and the nodes run as another user. They could not write to files of a
    node that we make or start."""
    pid = live_holder(cluster.supervisor_lock)
    if os.geteuid() != 0 or not pid:
        return
    try:
        user = os.stat(f"/proc/{pid}").st_uid
    except FileNotFoundError:
        return  # the supervisor has just ended
    if user != 0:
        raise ClusterError(f"the nodes of {cluster.dir} run as user {user}: sudo -u '#{user}' oncekeeper …")


def start_node(cluster: ClusterDirectory, node: str) -> subprocess.Popen[bytes]:
    """Starts one node that is down, in the background. If a supervisor is running, it adopts the node."""
    refuse_other_user(cluster)
    lock = cluster.node_lock(node)
    if is_held(lock):
        raise Locked(f"{node} is running already as process {lock_holder(lock)}")
    refuse_taken_ports(cluster, node)
    return _start_background(node_command(cluster, node), cluster.node_dir(node) / "node.log")


def start_supervisor(
    cluster: ClusterDirectory,
    *,
    restart: bool,
    die_with_us: bool = False,
    console: bool = False,
    for_workers: bool = False,
) -> subprocess.Popen[bytes]:
    """Starts a supervisor in the background. It goes on when this process ends or the terminal is closed."""
    if is_held(cluster.supervisor_lock):
        pid = lock_holder(cluster.supervisor_lock)
        raise Locked(f"a supervisor of {cluster.dir} is running already as process {pid}")
    command = [sys.executable, "-P", "-m", "oncekeeper.node.cluster.supervisor", "--dir", str(cluster.dir)]
    if not restart:
        command.append("--no-restart")
    if console:
        command.append("--console")
    if for_workers:
        command.append("--for-workers")
    if die_with_us:
        command += ["--die-with", str(os.getpid())]
    return _start_background(command, cluster.dir / "supervisor.log")


def _start_background(command: list[str], output: Path) -> subprocess.Popen[bytes]:
    rotate(output)  # a process that fails at each start never gets to rotate its own log
    return spawn(command, output)


# --- the supervisor as a process of its own -------------------------------------------------------


def write_event(event: Event) -> None:
    line = {"event": event.what, "node": event.node, "pid": event.pid}
    if event.exit_code is not None:
        line["exit_code"] = event.exit_code
    if event.detail:
        line["detail"] = event.detail
    _write_line(line)


def _write_line(line: dict[str, object]) -> None:
    # Each line has the pid of its supervisor. If a directory is started twice, two supervisors write into one file.
    # On a full disk the line is lost, but the nodes are kept running.
    with contextlib.suppress(OSError):
        print(json.dumps({"at_ms": wall_ms(), "supervisor": os.getpid(), **line}), flush=True)


def _stop_after_workers(supervisor: Supervisor) -> None:
    if is_shared(supervisor.cluster.dir / WORKERS_LOCK):
        asyncio.get_running_loop().call_later(LOCK_POLL_S, _stop_after_workers, supervisor)
    else:
        supervisor.stop()


async def _main(
    cluster: ClusterDirectory, restart: bool, nodes_die_with_us: bool, console: bool, for_workers: bool
) -> int:
    supervisor = Supervisor(
        cluster, restart=restart, console=console, die_with_us=nodes_die_with_us, on_event=write_event
    )
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, supervisor.stop)
    with contextlib.ExitStack() as held:
        if for_workers:
            held.enter_context(hold_lock(cluster.dir / FOR_WORKERS_LOCK, f"a supervisor of {cluster.dir}"))
            _stop_after_workers(supervisor)
        await supervisor.run()
        if for_workers and not cluster.running():
            os.truncate(cluster.dir / FOR_WORKERS_LOCK, 0)  # a pid in it says that nodes were left behind
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m oncekeeper.node.cluster.supervisor")
    parser.add_argument("--dir", required=True, type=Path)
    parser.add_argument("--no-restart", action="store_true")
    parser.add_argument("--console", action="store_true")
    parser.add_argument("--for-workers", action="store_true")
    parser.add_argument("--die-with", type=int, default=0, metavar="PID")
    asked = parser.parse_args()
    if asked.die_with:
        # SIGTERM and not SIGKILL, so that the nodes can drain, even if the process that has started us was killed.
        die_with(asked.die_with, signal.SIGTERM)
    try:
        return asyncio.run(
            _main(
                open_cluster(asked.dir),
                not asked.no_restart,
                bool(asked.die_with),
                asked.console,
                asked.for_workers,
            )
        )
    except (ClusterError, ConfigError) as error:
        _write_line({"event": "failed", "detail": str(error)})
        return 1


if __name__ == "__main__":
    sys.exit(main())
