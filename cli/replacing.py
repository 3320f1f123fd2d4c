"""Replaces the supervisor of a data directory by one of the installed release, while its nodes keep running.

A supervisor that is asked to stop lets its nodes drain. So we kill it, and start a new one in the same way as the
old one was started. The new supervisor adopts the nodes (node/cluster/supervisor.py). The old supervisor need not
help, so this works with every release.

A supervisor in the foreground belongs to a terminal, a container or a service manager. If it died, they would
assume that the cluster has ended. So we do not replace it.
"""

from __future__ import annotations

import os
import resource
import signal
import site
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from oncekeeper.cli.output import CliError
from oncekeeper.cli.starting import POLL_S, SupervisorLog
from oncekeeper.node.cluster.build import installed_build
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.node.cluster.locks import is_held, live_holder, signal_holder

MODULE = "oncekeeper.node.cluster.supervisor"
MODULES = (MODULE, "node.supervisor")  # the second one in release 107214b7
ASK_BUILD = "from oncekeeper.node.cluster.build import installed_build; print(installed_build())"
LIMITS = [getattr(resource, f"RLIMIT_{name}") for name in ("AS", "CORE", "DATA", "FSIZE", "NOFILE", "NPROC")]
STAYS = (
    "the supervisor (process {pid}) {why}, so it keeps its former code. It starts the nodes with the installed "
    "release all the same, and gets the new code when it is next started"
)


@dataclass(frozen=True, slots=True)
class Launch:
    """How a supervisor was started. Nodes and handlers inherit these values, so the new supervisor must get them
    from the old one, and not from this command."""

    python: str
    flags: list[str]
    environment: dict[str, str]
    folder: str
    umask: int
    limits: dict[int, tuple[int, int]]


def replace_supervisor(cluster: ClusterDirectory, timeout_s: float, say: Callable[[str], None]) -> bool:
    """Returns whether the supervisor was replaced. If not, it gives the reason to ``say``.

    Raises CliError, and stops nothing, if the supervisor's Python has another build than this command."""
    pid = live_holder(cluster.supervisor_lock)
    try:
        launch = launch_of(pid)
    except OSError as error:
        launch = f"cannot be examined ({error.strerror})"
    if isinstance(launch, str):
        say(STAYS.format(pid=pid, why=launch))
        return False
    _refuse_other_build(launch)

    deadline = time.monotonic() + timeout_s
    signal_holder(cluster.supervisor_lock, signal.SIGKILL)
    while is_held(cluster.supervisor_lock) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    watched = SupervisorLog(cluster)
    try:
        process = _start(cluster, launch)
        while live_holder(cluster.supervisor_lock) != process.pid:
            watched.refuse_failures(process)
            if time.monotonic() > deadline:
                raise CliError(f"process {process.pid} has not taken over after {timeout_s:g} s")
            time.sleep(POLL_S)
    except (CliError, OSError) as error:
        raise CliError(
            f"the new supervisor did not start: {error}. The nodes go on. Run: oncekeeper cluster up --detach"
        ) from error
    say("supervisor replaced")
    return True


def launch_of(pid: int) -> Launch | str:
    """Returns how this supervisor was started, or why it cannot be replaced."""
    process = Path("/proc", str(pid))
    command = _texts(process / "cmdline")
    at = next((at for at, word in enumerate(command) if word in MODULES and command[at - 1] == "-m"), 0)
    if not at or "--die-with" in command:
        return "runs in the foreground"
    if process.stat().st_uid != os.geteuid():
        return "belongs to another user"
    groups = (process / "cgroup").read_text()
    if groups.rstrip().endswith(".service") and groups != Path("/proc/self/cgroup").read_text():
        return "belongs to a service"

    environment = dict(each.partition("=")[::2] for each in _texts(process / "environ") if each.find("=") > 0)
    # Release 107214b7 put site-packages there, where it would come before the standard library.
    paths = environment.pop("PYTHONPATH", "").split(os.pathsep)
    installed = set(map(os.path.realpath, site.getsitepackages()))
    if paths := [path for path in paths if path and os.path.realpath(path) not in installed]:
        environment["PYTHONPATH"] = os.pathsep.join(paths)
    folder = os.readlink(process / "cwd")
    return Launch(
        python=command[0],
        flags=command[at + 3 :],  # those after `--dir DIR`
        environment=environment,
        folder=folder if os.path.isdir(folder) else "/",
        umask=int((process / "status").read_text().partition("Umask:")[2].split()[0], 8),
        limits={limit: resource.prlimit(pid, limit) for limit in LIMITS},
    )


def _texts(file: Path) -> list[str]:
    return os.fsdecode(file.read_bytes()).split("\0")[:-1]


def _refuse_other_build(launch: Launch) -> None:
    found = ""
    with suppress(OSError):  # that Python is gone
        found = subprocess.run(
            [launch.python, "-P", "-c", ASK_BUILD],
            env=launch.environment,
            cwd=launch.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        ).stdout
    if found.split()[-1:] != [installed_build()]:
        raise CliError(
            f"the supervisor starts the nodes with {launch.python}, which has another build than this "
            "command. Install this one there, too; or stop the nodes of this machine, and start them from here: "
            "oncekeeper cluster down, and then: oncekeeper cluster up"
        )


def _start(cluster: ClusterDirectory, launch: Launch) -> subprocess.Popen[bytes]:
    with (cluster.dir / "supervisor.log").open("ab") as out:
        process = subprocess.Popen(
            [launch.python, "-P", "-m", MODULE, "--dir", str(cluster.dir), *launch.flags],
            env=launch.environment,
            cwd=launch.folder,
            umask=launch.umask,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            start_new_session=True,
        )
    for limit, (soft, hard) in launch.limits.items():
        with suppress(PermissionError):  # it is above our own hard limit, so the supervisor keeps ours
            resource.prlimit(process.pid, limit, (soft, hard))
    return process
