#!/usr/bin/env python3
"""Times the steps of workflows in Oncekeeper and in DBOS, in turns, on one PostgreSQL.

.venv/bin/python examples/compare/compare_flows.py --dbos VENV/bin/python     # a Python that has DBOS
.venv/bin/python examples/compare/compare_flows.py --asleep 1000000           # the memory of sleeping runs
.venv/bin/python examples/compare/compare_flows.py --listed 1000000           # the first page of a list of runs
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
import timeit
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg
from servers import POSTGRES, running_server

from oncekeeper import Client
from oncekeeper.chaos.bench.processes import memory_alone
from oncekeeper.chaos.harness.process_trees import family

HERE = Path(__file__).resolve().parent
COMMAND = str(Path(sys.executable).with_name("oncekeeper"))
SYSTEMS = "DBOS", "three nodes, inline", "one container, inline", "three nodes", "one container"
AT_ONCE = 10_000
COPY_RUN = """
INSERT INTO {0}.aside (id, kind, message, reason, at_ms)
SELECT substr(id, 1, 2) || substr(sha256(id || number::text::bytea), 1, 14), kind, message, reason, at_ms - number
FROM {0}.first_run, generate_series({1}, {2}) AS number
"""
"""Copies the summary and the pages of one run. The first two bytes of an id say which of these it is."""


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
                    f"{numbers.stop:>9,} runs: {memory_alone(family(int(env['PID']))) / 1e6:,.0f} MB",
                    flush=True,
                )


def list_runs(url: str, place: Path, count: int) -> None:
    """Prints the time for the first page of a list, among 1,000 runs and among ``count``."""
    with (
        running("three nodes", url, place) as env,
        closing(Client(env["ONCEKEEPER_CLUSTER"])) as client,
        psycopg.connect(url, autocommit=True) as database,
    ):
        client.submit("flows._flow", {"count": 1})
        while not client.request("GET", "/v1/runs?state=succeeded")["runs"]:
            time.sleep(0.2)
        ((schema,),) = database.execute("SELECT nspname FROM pg_namespace WHERE nspname LIKE 'flows%'")
        database.execute(
            f"CREATE TABLE {schema}.first_run AS SELECT * FROM {schema}.aside WHERE kind = 'run'"
        )
        for first, last in ((2, 1_000), (1_001, count)):
            database.execute(COPY_RUN.format(schema, first, last))
            database.execute(f"VACUUM ANALYZE {schema}.aside")
            times = timeit.repeat(lambda: client.request("GET", "/v1/runs"), number=1, repeat=200)
            print(f"{last:>9,} runs: {1000 * statistics.median(times):.2f} ms", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    wanted = parser.add_mutually_exclusive_group(required=True)
    wanted.add_argument("--dbos", help="a Python that has DBOS")
    wanted.add_argument("--asleep", type=int, help="how many runs; a multiple of 50,000")
    wanted.add_argument("--listed", type=int, help="how many runs")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--long", action="store_true", help="time one run of 10,000 steps instead")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, running_server(POSTGRES, place := Path(folder)) as server:
        if given.dbos:
            compare(server.url, place, given.dbos, ["long"] if given.long else ["short"] * given.rounds)
        elif given.listed:
            list_runs(server.url, place, given.listed)
        else:
            sleep(server.url, place, given.asleep)


if __name__ == "__main__":
    main()
