"""`dev`: one node for people who write handlers. It starts again when a file changes, and keeps no data.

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
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Annotated

from typer import Argument

from oncekeeper.cli.api import connect_directory, directory_of
from oncekeeper.cli.logs import LOOK_S, Line, RawOption, TailedLog, printer
from oncekeeper.cli.options import AppDirOption, DirOption
from oncekeeper.cli.output import DONE, BadUsage, CliError, note
from oncekeeper.cli.preparing import check_application
from oncekeeper.cli.starting import wait_ready
from oncekeeper.declarations.includes import python_files
from oncekeeper.node.cluster.directory import ClusterDirectory, create, exists
from oncekeeper.node.cluster.locks import hold_lock, is_held
from oncekeeper.node.cluster.spawning import spawn_node

MARK = "made-by-dev"  # `dev` may delete a data directory that has this file
NODE = "n1"
START_S_MAX = 300.0
DRAIN_MS_MAX = 5_000  # a change waits this long for running tasks
QUICK_S = 1.0  # if a stop takes longer, we tell the user why
LOOK_AT_CODE_S = 0.2
LOOK_SHARE_MAX = 0.03  # the share of the time that polling the files may take
SETTINGS = {"drain_ms_max": DRAIN_MS_MAX, "log_executed": True}


def dev(
    app: Annotated[str, Argument(metavar="MODULE:APP", help="The application whose handlers run.")],
    app_dir: AppDirOption = None,
    dir: DirOption = None,
    json: RawOption = False,
) -> int:
    """Run one node until Ctrl-C, start it again after each change of the code, and show what tasks say."""
    directory, from_dir = directory_of(dir), (app_dir or Path.cwd()).resolve()
    check_application(app, from_dir)
    with data_directory(directory, app, from_dir) as cluster:
        node = DevNode(cluster, printer(json, names_nodes=False))
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, node.interrupt)
        try:
            note(f"following changes of the code in {from_dir}; Ctrl-C stops")
            follow(node, from_dir)
        except KeyboardInterrupt:
            note("stopping: running tasks finish; Ctrl-C once more kills them")
        finally:
            node.end()
    return DONE


def follow(node: DevNode, app_dir: Path) -> None:
    """Starts the node again whenever the code has changed since the last start."""
    while True:
        code = Code(app_dir)
        node.start(code)
        while not (names := code.changes()):
            if node.has_died():
                break
            time.sleep(LOOK_S)
        else:
            note(f"{', '.join(names[:3])}{' …' if len(names) > 3 else ''} changed")
        node.stop()


class Code:
    """The Python files below a folder, as they were when this object was created."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._next_s = 0.0
        self._files = self._look()

    def changes(self) -> list[str]:
        """Returns the files that differ now. Waits until an editor has saved all of them."""
        if time.monotonic() < self._next_s or (now := self._look()) == self._files:
            return []
        before = self._files
        while now != before:
            time.sleep(LOOK_S)
            before, now = now, self._look()
        return sorted({os.path.relpath(path, self._folder) for path, _ in self._files.items() ^ now.items()})

    def _look(self) -> dict[Path, tuple[int, int, int]]:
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
    is_ours = (directory / MARK).exists()
    if exists(directory) and not is_ours:
        raise BadUsage(
            f"{directory} has the tasks of a cluster, and `dev` keeps no data: name another one with --dir"
        )
    if is_held(directory / "supervisor.lock"):
        raise BadUsage(f"`oncekeeper dev` runs already with {directory}: name another one with --dir")
    if is_ours:
        delete(directory)  # left by an earlier `dev` that was killed
    cluster = create(
        directory, nodes=1, app=app, app_dir=app_dir, settings=SETTINGS, tls=False, http_tls=False
    )
    (directory / MARK).touch()
    with hold_lock(cluster.supervisor_lock, f"a supervisor of {directory}"):
        try:
            yield cluster
        finally:
            # OSError: a program that submits has created a file there meanwhile. The next `dev` deletes it.
            with contextlib.suppress(OSError):
                delete(directory)


def delete(directory: Path) -> None:
    """Deletes a data directory that `dev` made. The file MARK is deleted last, so that the next `dev` can finish
    the job if we are killed."""
    for path in sorted(directory.iterdir(), key=lambda path: path.name == MARK):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    directory.rmdir()


class DevNode:
    def __init__(self, cluster: ClusterDirectory, show: Callable[[Line], None]) -> None:
        self._cluster = cluster
        self._show = show
        self._log = TailedLog(cluster.node_dir(NODE) / "node.log")
        self._standby = self._spawn()
        self._node: subprocess.Popen[bytes] | None = None
        self._is_ending = False
        threading.Thread(target=self._show_log, daemon=True).start()

    def start(self, code: Code) -> None:
        """Starts the node with the code as it is now. Says why if that fails. Returns early if the code changes."""
        began = time.monotonic()
        node, self._standby = self._standby, self._spawn()
        self._node = node
        assert node.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # somebody has killed it
            node.stdin.write(b"start\n")
            node.stdin.close()

        def look() -> None:
            if node.poll() is not None:
                self._node = None
                time.sleep(2 * LOOK_S)  # until its last lines are shown
                raise CliError(f"the node ended with {node.returncode}")
            if code.changes():
                raise Outdated

        try:
            wait_ready(connect_directory(self._cluster.dir), START_S_MAX, look)
        except Outdated:
            return
        except CliError as error:
            note(f"{error}; waiting for a change")
        else:
            note(f"{self._cluster.app} is ready after {time.monotonic() - began:.1f} s")

    def has_died(self) -> bool:
        """Whether the node has ended after it was ready. If so, tells the user."""
        if self._node is None or self._node.poll() is None:
            return False
        note(f"the node ended with {self._node.returncode}, and starts again")
        return True

    def stop(self) -> None:
        """Lets running tasks finish. Those that take too long are in doubt then."""
        if self._node is None:
            return
        self._node.send_signal(signal.SIGTERM)
        try:
            self._node.wait(QUICK_S)
        except subprocess.TimeoutExpired:
            note(f"waiting for running tasks, at most {DRAIN_MS_MAX // 1000} s")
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
        self._standby.kill()
        self._standby.wait()
        self.stop()

    def _spawn(self) -> subprocess.Popen[bytes]:
        return spawn_node(self._cluster, NODE, "--standby", stdin=subprocess.PIPE)

    def _show_log(self) -> None:
        while True:
            for line in self._log.read():
                if is_of_interest(line):
                    self._show(line)
            time.sleep(LOOK_S)


def is_of_interest(line: Line) -> bool:
    """Whether `dev` shows this line. It hides the node's own lines of level "info". Lines that name only a worker
    are shown: they have the output of the application's import, or of programs that tasks start."""
    is_ours = str(line.get("logger")).startswith("oncekeeper.") and not line.keys() & {
        "task",
        "handler",
        "worker",
    }
    return not is_ours or line.get("level") != "info"


class Outdated(Exception):
    """The code has changed while the node was starting."""
