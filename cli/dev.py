"""`dev`: one node for people who write handlers. It starts again when a file changes, and keeps no data. If the
data directory has a cluster that `cluster up` made, `dev` uses that one instead, and deletes nothing.

The next node's process is started in advance, and waits until it is needed. So a change takes effect within a
second, although importing a node's modules takes about half a second.

We poll the files. The kernel could report changes (inotify), but it limits the number of watched folders. A
`node_modules` or a folder of pictures would reach that limit, and the editor could then watch nothing either.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Annotated

from typer import Argument, Option

from oncekeeper.cli.api import connect_directory, directory_of
from oncekeeper.cli.console import running_link
from oncekeeper.cli.logs import LOOK_S, Line, RawOption, TailedLog, merged, printer
from oncekeeper.cli.options import AppDirOption, ConsoleOption, DirOption
from oncekeeper.cli.output import DONE, BadUsage, CliError, note
from oncekeeper.cli.preparing import app_named, check_application, prepare
from oncekeeper.cli.starting import (
    bring_down,
    check_restart,
    held_locks,
    restart_nodes,
    start_detached,
    wait_ready,
)
from oncekeeper.connection.discovery import DEV_LOCK, DEV_MARK, DEV_TERMINAL
from oncekeeper.declarations.includes import python_files
from oncekeeper.host.background import lasting_thread
from oncekeeper.node.cluster.directory import CONSOLE_LOCK, ClusterDirectory, create, exists, open_cluster
from oncekeeper.node.cluster.first_use import open_log
from oncekeeper.node.cluster.locks import hold_lock, is_held
from oncekeeper.node.cluster.spawning import spawn, spawn_node
from oncekeeper.node.cluster.supervisor import console_command, drain_s
from oncekeeper.text.cutting import listed

NODE = "n1"
START_S_MAX = 300.0
END_S_MAX = 5.0  # Ctrl-C waits this long for running tasks. A change of the code waits until they have ended.
HANDLERS_SHOWN = 20
QUICK_S = 1.0  # if a stop takes longer, we tell the user why
LOOK_AT_CODE_S = 0.2
WAITING = (
    "the new code starts when the running tasks have ended. To stop one: oncekeeper task cancel --running ID"
)
LOOK_SHARE_MAX = 0.03  # the share of the time that polling the files may take


def dev(
    app: Annotated[
        str,
        Argument(
            metavar="MODULE:APP", help="The application; a file or a module is enough if it is named app."
        ),
    ],
    app_dir: AppDirOption = None,
    dir: DirOption = None,
    console: ConsoleOption = None,
    keep: Annotated[bool, Option("--keep", help="Keep a new cluster and its tasks after Ctrl-C.")] = False,
    json: RawOption = False,
) -> int:
    """Run one node until Ctrl-C, restart it when your code changes, show results, and stop at breakpoints."""
    app, app_dir = app_named(app, app_dir)
    directory = directory_of(dir)
    from_dir = (app_dir or Path.cwd()).resolve()
    if keep and not exists(directory):
        prepare(directory, nodes=1, app=app, app_dir=app_dir, log={}, tls=False)
    is_kept = exists(directory) and not (directory / DEV_MARK).exists()
    if not is_kept:
        check_application(app, from_dir)
    with contextlib.ExitStack() as stack:
        if is_kept:
            cluster = kept_cluster(directory, app, from_dir)
        else:
            cluster = stack.enter_context(data_directory(directory, app, from_dir))
        stack.enter_context(hold_lock(directory / DEV_LOCK, f"`oncekeeper dev` with {directory}"))
        show_logs(cluster, printer(json, names_nodes=False))
        has_console = sys.stdout.isatty() and not json if console is None else console
        stack.enter_context(web_console(cluster) if has_console else contextlib.nullcontext())
        node = KeptNodes(cluster) if is_kept else DevNode(cluster)
        stack.callback(node.end)
        # After node.end, so that it is left first: the nodes wait for tasks, and so for the debugger.
        stack.enter_context(lent_terminal(directory))
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, node.interrupt)
        with contextlib.suppress(KeyboardInterrupt):
            note(f"following changes of the code in {from_dir}; Ctrl-C stops")
            follow(node, from_dir, Greeter(cluster, has_console))
    return DONE


def kept_cluster(directory: Path, app: str, app_dir: Path) -> ClusterDirectory:
    """Opens a cluster that `cluster up` has made. Raises BadUsage if `dev` should not restart its nodes."""
    cluster = open_cluster(directory)
    if cluster.has_other_machines or (cluster.app, cluster.app_dir.resolve()) != (app, app_dir):
        what = (
            "on several machines" if cluster.has_other_machines else f"for {cluster.app} in {cluster.app_dir}"
        )
        raise BadUsage(f"{directory} has the tasks of a cluster {what}: name another directory with --dir")
    note(f"using the cluster in {directory}, which keeps its tasks")
    return cluster


@contextlib.contextmanager
def lent_terminal(directory: Path) -> Iterator[None]:
    """Tells workers in which terminal they may open a debugger (worker/debugger.py)."""
    file = directory / DEV_TERMINAL
    file.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # standard input is no terminal
        if os.tcgetpgrp(0) == os.getpgrp():  # in the background, what is typed is meant for the shell
            file.write_bytes(os.fsencode(os.ttyname(0)))
    try:
        yield
    finally:
        file.unlink(missing_ok=True)


@contextlib.contextmanager
def web_console(cluster: ClusterDirectory) -> Iterator[None]:
    """Runs a console, unless the cluster has one."""
    if is_held(cluster.dir / CONSOLE_LOCK):
        yield
        return
    with spawn(console_command(cluster), cluster.dir / "console.log") as process:
        try:
            yield
        finally:
            process.kill()  # it would wait for the requests of open pages; SQLite keeps its file whole


class Greeter:
    """Says that the code is ready. It names the console once, and the handlers whenever they have changed."""

    def __init__(self, cluster: ClusterDirectory, has_console: bool) -> None:
        self._cluster = cluster
        self._has_console = has_console
        self._handlers: list[str] = []

    def greet(self, took_s: float) -> None:
        directory = self._cluster.dir
        handlers = [row["name"] for row in connect_directory(directory).get("/v1/handlers")["handlers"]]
        if not self._handlers:
            try:
                note(
                    f"console: {running_link(directory) if self._has_console else 'run `oncekeeper console`'}"
                )
            except CliError as error:
                note(str(error))  # the node works without it
        if handlers != self._handlers:
            note(f"handlers: {listed(handlers, HANDLERS_SHOWN)}")
        self._handlers = handlers
        note(f"{self._cluster.app} is ready after {took_s:.1f} s")


def follow(node: DevNode | KeptNodes, app_dir: Path, greeter: Greeter) -> None:
    """Starts the node again whenever the code has changed since the last start."""
    while True:
        code = Code(app_dir)
        began = time.monotonic()
        try:
            node.start(code)
            greeter.greet(time.monotonic() - began)
        except Outdated:
            pass  # the loop below names the files
        except CliError as error:
            note(f"{error}; waiting for a change")
        while not (names := code.changes()):
            if node.has_died():
                break
            time.sleep(LOOK_S)
        else:
            note(f"{listed(names, 3)} changed")
        node.stop()


class Code:
    """The Python files below a folder, as they were when this object was created."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._next_s = 0.0
        self._files = self._scan()

    def changes(self) -> list[str]:
        """Returns the files that differ now. Waits until an editor has saved all of them."""
        if time.monotonic() < self._next_s or (now := self._scan()) == self._files:
            return []
        before = self._files
        while now != before:
            time.sleep(LOOK_S)
            before = now
            now = self._scan()
        return sorted({os.path.relpath(path, self._folder) for path, _ in self._files.items() ^ now.items()})

    def _scan(self) -> dict[Path, tuple[int, int, int]]:
        began = time.monotonic()
        found = {}
        for path in python_files(self._folder):
            with contextlib.suppress(FileNotFoundError):  # an editor is replacing it
                stat = path.stat()
                found[path] = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
        ended = time.monotonic()
        self._next_s = ended + max(LOOK_AT_CODE_S, (ended - began) / LOOK_SHARE_MAX)
        return found


@contextlib.contextmanager
def data_directory(directory: Path, app: str, app_dir: Path) -> Iterator[ClusterDirectory]:
    """Makes a cluster of one node, and deletes it at the end."""
    is_ours = (directory / DEV_MARK).exists()
    if exists(directory) and not is_ours:
        raise BadUsage(f"{directory} has the tasks of a cluster now: run `dev` again")
    if is_held(directory / "supervisor.lock"):
        raise BadUsage(f"`oncekeeper dev` runs already with {directory}: name another one with --dir")
    if is_ours:
        delete(directory)  # left by an earlier `dev` that was killed
    cluster = create(directory, nodes=1, app=app, app_dir=app_dir, tls=False, http_tls=False)
    (directory / DEV_MARK).touch()
    open_log(cluster)  # now, so that programs can submit while the node starts
    with hold_lock(cluster.supervisor_lock, f"a supervisor of {directory}"):
        try:
            yield cluster
        finally:
            # OSError: a program that submits has created a file there meanwhile. The next `dev` deletes it.
            with contextlib.suppress(OSError):
                delete(directory)


def delete(directory: Path) -> None:
    """Deletes a data directory that `dev` made. DEV_MARK is deleted last, so that the next `dev` can finish the
    job if we are killed."""
    for path in sorted(directory.iterdir(), key=lambda path: path.name == DEV_MARK):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    directory.rmdir()


class DevNode:
    def __init__(self, cluster: ClusterDirectory) -> None:
        self._cluster = cluster
        self._standby = self._spawn()
        self._node: subprocess.Popen[bytes] | None = None
        self._is_ending = False

    def start(self, code: Code) -> None:
        """Starts the node with the present code. Raises CliError, or Outdated if the code changes."""
        node = self._standby
        self._standby = self._spawn()
        self._node = node
        assert node.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # somebody has killed it
            node.stdin.write(b"start\n")
            node.stdin.close()

        def check() -> None:
            if node.poll() is not None:
                self._node = None
                time.sleep(2 * LOOK_S)  # until its last lines are shown
                raise CliError(f"the node ended with {node.returncode}")
            if code.changes():
                raise Outdated

        wait_ready(connect_directory(self._cluster.dir), START_S_MAX, check)

    def has_died(self) -> bool:
        """Whether the node has ended after it was ready. If so, tells the user."""
        if self._node is None or self._node.poll() is None:
            return False
        note(f"the node ended with {self._node.returncode}, and starts again")
        return True

    def stop(self, wait_s: float | None = None) -> None:
        """Lets running tasks finish. Kills the node if they take longer than ``wait_s``."""
        if self._node is None:
            return
        self._node.send_signal(signal.SIGTERM)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._node.wait(QUICK_S)
            return
        note(WAITING if wait_s is None else f"waiting for running tasks, at most {wait_s:g} s")
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._node.wait(wait_s)
        self._node.kill()
        self._node.wait()

    def interrupt(self, number: int, frame: FrameType | None) -> None:
        """Handles Ctrl-C. Only the first one raises KeyboardInterrupt, so that a second one cannot interrupt the
        clean-up. The second one kills the node."""
        if not self._is_ending:
            self._is_ending = True
            raise KeyboardInterrupt
        if self._node is not None:
            self._node.kill()

    def end(self) -> None:
        self._is_ending = True
        note("stopping: running tasks finish; Ctrl-C once more kills them")
        self._standby.kill()
        self._standby.wait()
        self.stop(END_S_MAX)

    def _spawn(self) -> subprocess.Popen[bytes]:
        return spawn_node(self._cluster, NODE, "--standby", stdin=subprocess.PIPE)


class KeptNodes:
    """The nodes of a cluster that keeps its data. They run under their supervisor, and in the end they run only if
    they did before."""

    def __init__(self, cluster: ClusterDirectory) -> None:
        self._cluster = cluster
        self._has_started_them = False

    def start(self, code: Code) -> None:
        """Raises CliError, and leaves running nodes as they are, if the code cannot be loaded."""
        cluster = self._cluster
        if not is_held(cluster.supervisor_lock):
            prepare(cluster.dir, app=None, app_dir=None, log={})
            self._has_started_them = True
            start_detached(cluster)
            return
        try:
            check_restart(cluster)
        except CliError as error:
            raise CliError(f"{error}\nthe nodes still run the old code") from None
        if connect_directory(cluster.dir).get("/v1/status")["tasks"]["running"]:
            note(WAITING)
        restart_nodes(cluster, cluster.here, START_S_MAX)

    def has_died(self) -> bool:
        return False  # the supervisor starts a node again

    def stop(self) -> None:
        """Does nothing: ``start`` stops the nodes, when it knows that the new code can be loaded."""

    def interrupt(self, number: int, frame: FrameType | None) -> None:
        raise KeyboardInterrupt

    def end(self) -> None:
        if self._has_started_them:
            note("stopping: running tasks finish")
            bring_down(self._cluster, drain_s(self._cluster, self._cluster.here[0]))
        elif held_locks(self._cluster):
            note("the cluster goes on running. To stop it: oncekeeper cluster down")


def show_logs(cluster: ClusterDirectory, show: Callable[[Line], None]) -> None:
    """Starts a thread that shows what the nodes log from now on."""
    files = [TailedLog(cluster.node_dir(node) / "node.log") for node in cluster.here]
    for file in files:
        file.read()

    def follow_logs() -> None:
        while True:
            for line in filter(is_of_interest, merged(files)):
                show(line)
            time.sleep(LOOK_S)

    lasting_thread("logs", follow_logs).start()


def is_of_interest(line: Line) -> bool:
    """Whether `dev` shows this line. It hides the node's own lines of level "info". Lines that name only a worker
    are shown: they have the output of the application's import, or of programs that tasks start."""
    is_ours = str(line.get("logger")).startswith("oncekeeper.")
    return not is_ours or line.get("level") != "info" or bool(line.keys() & {"task", "handler", "worker"})


class Outdated(Exception):
    """The code has changed while the node was starting."""
