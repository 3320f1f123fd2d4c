"""Runs parts side by side, and remembers in a folder which have passed."""

from __future__ import annotations

import hashlib
import os
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Container
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from oncekeeper.node.cluster.free_ports import PORTS_VARIABLE, port_range

LINES_OF_A_FAILURE = 30
JOBS = min((os.cpu_count() or 1) + 1, 8)
"""Tests of real nodes often wait, so one more than there are cores. Any more would only slow each other down."""


def state_of(tree: Path) -> str:
    """Returns a name for the code in a clone: its commit, and a hash of what is not committed, if there is any."""

    def git(*words: str) -> bytes:
        return subprocess.check_output(["git", *words], cwd=tree)

    new_files = git("ls-files", "-z", "--others", "--exclude-standard").split(b"\0")[:-1]
    changes = git("diff", "--binary", "HEAD")
    changes += b"".join(name + (tree / os.fsdecode(name)).read_bytes() for name in new_files)
    commit = git("rev-parse", "--short=8", "HEAD").decode().strip()
    return f"{commit}-{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


def chosen(commands: dict[str, str], starts: list[str]) -> dict[str, str]:
    """Returns the commands whose names begin with one of these texts; all, if there is none."""
    if unknown := [start for start in starts if not any(name.startswith(start) for name in commands)]:
        groups = sorted({name.partition("/")[0] for name in commands})
        sys.exit(f"no name begins with {' or '.join(unknown)}; there are {', '.join(groups)}")
    return {name: command for name, command in commands.items() if name.startswith(tuple(starts or [""]))}


class Runner:
    """Runs commands in ``tree``, up to ``jobs`` at a time, and keeps their output in ``folder``."""

    def __init__(self, folder: Path, tree: Path, jobs: int) -> None:
        self.jobs = jobs
        self._folder = folder
        self._tree = tree
        self._printing = threading.Lock()
        self._ports: queue.SimpleQueue[str] = queue.SimpleQueue()
        """A range for each job, because two clusters must not choose the same port at once."""
        first, after = port_range()
        share = (after - first) // jobs
        for start in range(first, first + jobs * share, share):
            self._ports.put(f"{start}-{start + share - 1}")

    def output_of(self, name: str) -> str:
        return (self._folder / f"{name}.log").read_text(errors="replace")

    def passes(self, name: str, command: str) -> bool:
        """Runs a command, and prints how it went."""
        log = self._folder / f"{name}.log"
        log.parent.mkdir(parents=True, exist_ok=True)
        ports = self._ports.get()
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        variables = os.environ | {"PATH": path, "NIGHTLY": str(self._folder), PORTS_VARIABLE: ports}
        began = time.monotonic()
        with log.open("wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            with subprocess.Popen(["sh", "-c", command], cwd=self._tree, env=variables, **streams) as shell:
                _, code, used = os.wait4(shell.pid, 0)
        self._ports.put(ports)
        times = f"{time.monotonic() - began:.0f} s ({used.ru_utime + used.ru_stime:.0f} s of a processor)"
        lines = [f"{'FAILED' if code else 'passed'} {name} in {times}"]
        if code:
            lines += [*self.output_of(name).splitlines()[-LINES_OF_A_FAILURE:], f"all is in {log}"]
        with self._printing:
            print("\n    ".join(lines), flush=True)
        return code == 0


def has_passed(folder: Path, name: str) -> bool:
    return (folder / f"{name}.passed").exists()


def run_parts(
    parts: dict[str, str], folder: Path, tree: Path, jobs: int, alone: Container[str] = ()
) -> list[str]:
    """Runs the parts that have not passed, also after one has failed. Returns the names of those that failed.

    The parts in ``alone`` run last, with nothing beside them."""
    runner = Runner(folder, tree, jobs)

    def run(name: str) -> None:
        if runner.passes(name, parts[name]):
            (folder / f"{name}.passed").touch()

    left = [name for name in parts if not has_passed(folder, name)]
    print(f"{len(parts) - len(left)} of {len(parts)} parts have passed before", flush=True)
    # Ctrl-C reaches the running parts by itself, and ``map`` then cancels those that wait.
    with ThreadPoolExecutor(jobs) as pool:
        list(pool.map(run, [name for name in left if name not in alone]))
    for name in left:
        if name in alone:
            run(name)
    return [name for name in left if not has_passed(folder, name)]
