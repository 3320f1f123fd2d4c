#!/usr/bin/env python3
"""Times the steps of workflows in Oncekeeper and in DBOS, in turns, on one PostgreSQL.

.venv/bin/python examples/compare/compare_flows.py --dbos VENV/bin/python     # a Python that has DBOS
.venv/bin/python examples/compare/compare_flows.py --asleep 1000000           # the memory of sleeping runs
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from servers import POSTGRES, running_server

from oncekeeper import Client
from oncekeeper.chaos.bench.processes import family, memory_alone

HERE = Path(__file__).resolve().parent
COMMAND = str(Path(sys.executable).with_name("oncekeeper"))
SYSTEMS = "DBOS", "three nodes, inline", "one container, inline", "three nodes", "one container"
AT_ONCE = 10_000


@contextmanager
def running(system: str, url: str, place: Path) -> Iterator[dict[str, str]]:
    """Starts a new cluster, and yields the environment of its programs."""
    home = Path(tempfile.mkdtemp(dir=place))
    log = f"{url}?schema=flows_{time.time_ns()}"
    is_container = system.startswith("one container")
    cluster = log if is_container else str(home / "data")
    env = {**os.environ, "ONCEKEEPER_CLUSTER": cluster} | ({"DBOS_URL": url} if system == "DBOS" else {})
    env |= {"INLINE": "1"} if system.endswith("inline") else {}
    if system == "DBOS":
        yield env
        return
    words = ["run", "flows:app"] if is_container else ["cluster", "up", "--app", "flows:app", "--log", log]
    with (
        (home / "log").open("w") as out,
        subprocess.Popen(
            [COMMAND, *words, "--app-dir", HERE], cwd=home, env=env, stdout=out, stderr=out
        ) as process,
    ):
        try:
            while subprocess.run([COMMAND, "wait", "--idle"], env=env, capture_output=True).returncode:
                if process.poll() is not None:
                    raise SystemExit((home / "log").read_text())
            yield env | {"PID": str(process.pid)}
        finally:
            process.terminate()


def compare(url: str, place: Path, dbos: str, cases: list[str]) -> None:
    found: dict[tuple[str, str], list[float]] = defaultdict(list)
    for case in cases:
        for system in SYSTEMS:
            with running(system, url, place) as env:
                words = [dbos if system == "DBOS" else sys.executable, HERE / "flows.py", case]
                said = subprocess.run(words, env=env, cwd=place, check=True, stdout=subprocess.PIPE).stdout
            for name, figure in json.loads(said.splitlines()[-1]).items():
                found[name, system].append(figure)
    for (name, system), figures in sorted(found.items()):
        spread = f"{min(figures):,.1f} to {max(figures):,.1f}"
        print(f"{name:26} {system:22} {statistics.median(figures):8,.1f}   ({spread})")


def sleep(url: str, place: Path, count: int) -> None:
    """Prints the memory of all nodes and workers whenever a fifth of the runs more is asleep."""
    with running("three nodes", url, place) as env, closing(Client(env["ONCEKEEPER_CLUSTER"])) as client:
        for first in range(0, count, AT_ONCE):
            numbers = range(first, first + AT_ONCE)
            client.submit_many(
                "flows.sleeper", [{"number": each} for each in numbers], keys=[*map(str, numbers)]
            )
            while client.request("GET", "/v1/status")["tasks"]["executed"] < first:
                time.sleep(0.2)
            if not first or not numbers.stop % (count // 5):
                while client.request("GET", "/v1/status")["tasks"]["delayed"] < numbers.stop:
                    time.sleep(0.5)
                print(
                    f"{numbers.stop:>9,} runs: {memory_alone(family([int(env['PID'])])) / 1e6:,.0f} MB",
                    flush=True,
                )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    wanted = parser.add_mutually_exclusive_group(required=True)
    wanted.add_argument("--dbos", help="a Python that has DBOS")
    wanted.add_argument("--asleep", type=int, help="how many runs; a multiple of 50,000")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--long", action="store_true", help="time one run of 10,000 steps instead")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, running_server(POSTGRES, place := Path(folder)) as server:
        if given.dbos:
            compare(server.url, place, given.dbos, ["long"] if given.long else ["short"] * given.rounds)
        else:
            sleep(server.url, place, given.asleep)


if __name__ == "__main__":
    main()
