#!/usr/bin/env python3
"""Compares Oncekeeper with Celery, Dramatiq, taskiq, PGQueuer, Procrastinate and DBOS on this machine.
docs/reference/performance.md has what it found.

    .venv/bin/python examples/compare/compare.py --only live           # live traffic, some minutes
    .venv/bin/python examples/compare/compare.py --case eight --system oncekeeper --system dramatiq-sync
    .venv/bin/python examples/compare/compare.py --rounds 1 --only noop --only killed
    .venv/bin/python examples/compare/compare.py                       # everything, about half an hour

The systems take turns, and each runs as its own documentation recommends (live.py and workloads.py have the command
lines). The script makes a virtual environment for the other systems, and starts servers of its own on loopback, so
Redis (or Valkey) and PostgreSQL must be installed. Run it while the machine does nothing else.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import live
from running import OURS, Setup, prepared
from servers import NONE
from workloads import PEERS, WORKLOADS

from oncekeeper.chaos.bench.live.cases import CASES
from oncekeeper.chaos.bench.processes import machine
from oncekeeper.cli.output import CliError

LIBRARIES = (
    "celery[gevent,redis]==5.7.0",
    "dramatiq[gevent,redis]==2.2.1",
    "taskiq==0.13.0",
    "taskiq-redis==1.2.4",
    "pgqueuer==2.5.0",
    "procrastinate==3.12.0",
    "dbos==3.9.0",
    "asyncpg==0.32.0",
    "hiredis==3.5.0",
    "uvloop==0.24.0",
)
LIVE = "live"

Rounds = dict[str, dict[str, list[dict[str, float]]]]
"""The figures of each round, by workload (or case of live traffic) and system."""


def environment(home: Path) -> Path:
    """Makes the virtual environment of the other systems, unless it is there."""
    peers = home / "venv"
    done, wanted = peers / "done", " ".join(LIBRARIES)
    if not done.exists() or done.read_text() != wanted:
        print("installing", *LIBRARIES, file=sys.stderr)
        subprocess.run([sys.executable, "-m", "venv", peers], check=True)
        subprocess.run([peers / "bin" / "pip", "install", "--quiet", *LIBRARIES], check=True)
        done.write_text(wanted)
    return peers


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--rounds", type=int, default=3, help="each figure is the median of so many; by default 3")
    add(
        "--only",
        action="append",
        choices=[LIVE, *PEERS],
        default=[],
        help="this workload alone; may be repeated",
    )
    add(
        "--case",
        action="append",
        choices=CASES,
        default=[],
        help="this case of live traffic; may be repeated",
    )
    add(
        "--system",
        action="append",
        choices=live.SYSTEMS,
        help="this system alone; may be repeated",
    )
    add("--seconds", type=float, default=3.0, help="how long the programs submit in a case of live traffic")
    add("--away", type=int, default=0, metavar="MS", help="in live traffic, PostgreSQL answers so much later")
    add("--dir", type=Path, default=Path("build/compare"), help="for the environment, and the systems' data")
    add("--peers", type=Path, help="a virtual environment that has the other systems already")
    add("--redis", help="the server's program; by default redis-server or valkey-server")
    add("--json", type=Path, help="write the figures of every round into this file, too")
    add("--first", action="store_true", help="run before all other programs of this machine (as root)")
    options = parser.parse_args()
    if options.rounds < 1 or not options.seconds >= 0.1:
        parser.error("--rounds must be at least 1, and --seconds at least 0.1")
    if options.case:
        options.only.append(LIVE)
    options.only = options.only or [LIVE, *PEERS]
    options.dir = options.dir.absolute()
    return options


def main() -> None:
    options = parse()
    options.dir.mkdir(parents=True, exist_ok=True)
    if options.peers is None and not all(name.startswith(OURS) for name in options.system or [""]):
        options.peers = environment(options.dir)
    options.peers = (options.peers or options.dir).absolute()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that everything that runs is stopped
    if options.first:
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))
    results: dict[str, Rounds] = {LIVE: {}, "others": {}}
    for turn in range(options.rounds):
        for part, measure in ((LIVE, live_round), ("others", other_round)):
            for what, system, figures in measure(options):
                results[part].setdefault(what, {}).setdefault(system, []).append(figures)
                print(turn + 1, what, system, figures, file=sys.stderr, flush=True)
                if options.json:  # each time, so that a run that is stopped leaves what it has measured
                    options.json.write_text(json.dumps({"machine": machine(), **results}))
    print(
        f"{platform.platform()}, Python {platform.python_version()}, {os.cpu_count()} cores; {', '.join(LIBRARIES)}"
    )
    if results[LIVE]:
        print("", *live.tables(results[LIVE]), sep="\n")
    if results["others"]:
        tell(results["others"])


def live_round(options: argparse.Namespace) -> Iterator[tuple[str, str, dict[str, float]]]:
    for name in live.SYSTEMS if LIVE in options.only else ():
        if name in (options.system or live.SYSTEMS):
            with tempfile.TemporaryDirectory(prefix="run-", dir=options.dir) as place:
                try:
                    found = live.measure(name, Path(place), options)
                except CliError as error:
                    raise SystemExit(f"{name}: {error}") from None
            yield from ((case, name, figures) for case, figures in found.items())


def other_round(options: argparse.Namespace) -> Iterator[tuple[str, str, dict[str, float]]]:
    for workload in (each for each in PEERS if each in options.only):
        what, measure = WORKLOADS[workload]
        ours = () if workload == "canvas" else (Setup(OURS, server=NONE),)
        for setup in (*ours, *PEERS[workload]):
            if not options.system or setup.system in options.system:
                with (
                    tempfile.TemporaryDirectory(prefix="run-", dir=options.dir) as place,
                    prepared(setup, Path(place), options.peers, options.redis) as run,
                ):
                    figures = measure(run)
                yield what, setup.name, figures


def tell(results: Rounds) -> None:
    """Prints the median, the least and the greatest of each figure."""
    print("\n| what | system | figure | median | least | greatest |\n|---|---|---|---|---|---|")
    for what, systems in results.items():
        for system, rounds in systems.items():
            for figure in rounds[0]:
                each = [round_[figure] for round_ in rounds]
                row = statistics.median(each), min(each), max(each)
                print(f"| {what} | {system} | {figure} |", " | ".join(f"{value:,.0f}" for value in row), "|")


if __name__ == "__main__":
    main()
