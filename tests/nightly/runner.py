"""Runs parts side by side, and remembers in a folder which have passed."""

from __future__ import annotations

import hashlib
import os
import queue
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from oncekeeper.node.cluster.free_ports import PORTS_VARIABLE, port_range

LINES_OF_A_FAILURE = 30


def state_of(tree: Path) -> str:
    """Returns a name for the code in a clone: its commit, and a hash of what is not committed, if there is any."""

    def git(*words: str) -> bytes:
        return subprocess.check_output(["git", *words], cwd=tree)

    new_files = git("ls-files", "-z", "--others", "--exclude-standard").split(b"\0")[:-1]
    changes = git("diff", "--binary", "HEAD")
    changes += b"".join(name + (tree / os.fsdecode(name)).read_bytes() for name in new_files)
    commit = git("rev-parse", "--short=8", "HEAD").decode().strip()
    return f"{commit}-{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


def has_passed(folder: Path, name: str) -> bool:
    return (folder / f"{name}.passed").exists()


def run_parts(parts: dict[str, str], folder: Path, tree: Path, jobs: int) -> list[str]:
    """Runs the parts that have not passed, also after one has failed. Returns the names of those that failed."""
    first, after = port_range()
    share = (after - first) // jobs
    ports: queue.SimpleQueue[str] = queue.SimpleQueue()  # two clusters must not choose the same port at once
    for start in range(first, first + jobs * share, share):
        ports.put(f"{start}-{start + share - 1}")
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    printing = threading.Lock()

    def fails(name: str) -> bool:
        log = folder / f"{name}.log"
        own_ports = ports.get()
        began = time.monotonic()
        log.parent.mkdir(parents=True, exist_ok=True)
        variables = os.environ | {"PATH": path, "NIGHTLY": str(folder), PORTS_VARIABLE: own_ports}
        with log.open("wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            code = subprocess.call(["sh", "-c", parts[name]], cwd=tree, env=variables, **streams)
        ports.put(own_ports)
        lines = [f"{'FAILED' if code else 'passed'} {name} in {time.monotonic() - began:.0f} s"]
        if code:
            lines += [*log.read_text(errors="replace").splitlines()[-LINES_OF_A_FAILURE:], f"all is in {log}"]
        else:
            (folder / f"{name}.passed").touch()
        with printing:
            print("\n    ".join(lines), flush=True)
        return code != 0

    left = [name for name in parts if not has_passed(folder, name)]
    print(f"{len(parts) - len(left)} of {len(parts)} parts have passed before", flush=True)
    # Ctrl-C reaches the running parts by itself, and ``map`` then cancels those that wait.
    with ThreadPoolExecutor(jobs) as pool:
        return [name for name, failed in zip(left, pool.map(fails, left), strict=True) if failed]
