"""Live traffic on each system, and its tables.

Oncekeeper is measured by `oncekeeper bench` itself, and the others by the same driver. A durable system has a task
on the disk before the submit returns.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from running import CELERY_ON_OURS, CELERYS_WORKER, CONTAINER, OURS, Setup, prepared
from servers import NONE, POSTGRES, REDIS, SYNCING_REDIS, running_server

from oncekeeper.chaos.bench.live.cases import CASES, REST
from oncekeeper.chaos.bench.live.group import WARM_SHARE

# All use hiredis or asyncpg, and uvloop if they are asynchronous. Those on Redis have a worker process for each
# core (taskiq: two). Celery gets a large prefetch, as its manual advises for short tasks. Dramatiq and PGQueuer
# keep their defaults, because a larger prefetch or batch does not make them faster with this traffic.
CELERY = Setup(
    "celery",
    (
        "celery -A with_celery worker -l ERROR -Q celery --without-gossip --without-mingle --without-heartbeat",
    ),
    {"COMPARE_PREFETCH": "64"},
)
DRAMATIQ = Setup("dramatiq", ("dramatiq with_dramatiq -Q default",))
TASKIQ = Setup("taskiq", ("taskiq worker with_taskiq:broker --log-level ERROR --no-parse",))
SYSTEMS = {
    OURS: Setup(OURS, server=NONE),
    "dramatiq-sync": replace(DRAMATIQ, server=SYNCING_REDIS),
    "taskiq-sync": replace(TASKIQ, server=SYNCING_REDIS),
    "celery-sync": replace(CELERY, server=SYNCING_REDIS),
    CELERYS_WORKER: replace(CELERY, system=CELERYS_WORKER, server=NONE),
    CELERY_ON_OURS: Setup(CELERY_ON_OURS, server=NONE),
    f"{OURS}-postgres": Setup(OURS, server=POSTGRES),
    "pgqueuer": Setup("pgqueuer", ("python with_pgqueuer.py",), server=POSTGRES),
    CONTAINER: Setup(CONTAINER, ("oncekeeper run with_container:app",), server=POSTGRES),
    "procrastinate": Setup("procrastinate", ("python with_procrastinate.py",), server=POSTGRES),
    "dbos": Setup("dbos", ("python with_dbos.py worker",), server=POSTGRES),
    f"{OURS}-kafka": Setup(OURS, server=NONE),  # the bench starts the broker
    "dramatiq": DRAMATIQ,
    "taskiq": TASKIQ,
    "celery": CELERY,
}
"""In the order of their turns."""
COMMON = ("paced", "one", "eight")
"""The cases of every system. Oncekeeper with its default log has all cases, unless ``--case`` chooses some."""
LIKE_EIGHT = ("keys", "http", "results")
"""These are compared with the others' plain ``eight``."""
FIGURES = (
    ("one", "tasks_s", "one program, tasks/s"),
    ("eight", "tasks_s", "eight programs, tasks/s"),
    ("eight", "submit_p99_ms", "their submit, p99, ms"),
    ("paced", "start_p50_ms", "200/s: submit → start, p50, ms"),
    ("paced", "cpu_ms", "200/s: processor time a task, ms"),
    ("paced", "written_kb", "200/s: written a task, KB"),
    (REST, "memory_mb", "memory at rest, MB"),
)
"""The columns of the table of systems: case, figure and title."""

Figures = dict[str, float]
Medians = Mapping[str, Mapping[str, Figures]]


def cases_of(name: str, chosen: Iterable[str]) -> list[str]:
    """Returns the cases that a system runs. On another log, the bench cannot see the server's memory."""
    if SYSTEMS[name].system != OURS:
        possible = usual = (REST, *COMMON)
    elif name == OURS:
        possible = usual = tuple(CASES)
    else:
        possible, usual = tuple(CASES.keys() - {REST}), COMMON
    return [case for case in CASES if case in possible and case in (chosen or usual)]


def measure(name: str, place: Path, options: argparse.Namespace) -> dict[str, Figures]:
    """Runs one round of a system, and returns the figures of each case."""
    setup, cases = SYSTEMS[name], cases_of(name, options.case)
    if not cases:
        return {}
    if setup.system == OURS:
        with running_server(setup.server, place, away_ms=options.away) as server:
            log = server.url or ("embedded" if name == OURS else "kafka")
            return _bench(log, cases, place, options.seconds)
    with prepared(setup, place, options.peers, options.redis, options.away) as run:
        run.start()
        traffic = run.live_traffic()
        found = {REST: traffic.at_rest()}  # also waits until all workers have started
        traffic.run(CASES["eight"], options.seconds * WARM_SHARE)
        for case in cases:
            if case != REST:
                traffic.wait_until_calm()
                found[case] = traffic.run(CASES[case], options.seconds)
    traffic.check_total()
    return {case: found[case] for case in cases}


def _bench(log: str, cases: list[str], place: Path, seconds: float) -> dict[str, Figures]:
    words = ["bench", "--json", "--log", log, "--dir", str(place), "--seconds", str(seconds)]
    words += [word for case in cases for word in ("--case", case)]
    done = subprocess.run([sys.executable, "-m", "oncekeeper", *words], stdout=subprocess.PIPE, text=True)
    if done.returncode:
        raise SystemExit(f"oncekeeper {' '.join(words)} failed: {done.stdout}")
    return {row["samples"]["case"]: row["samples"]["rounds"][0] for row in json.loads(done.stdout)["rows"]}


def medians(rounds: Mapping[str, Mapping[str, list[Figures]]]) -> Medians:
    """Returns the median of each figure, by case and system."""
    return {
        case: {
            name: {figure: statistics.median(one[figure] for one in each) for figure in each[0]}
            for name, each in systems.items()
        }
        for case, systems in rounds.items()
    }


def tables(rounds: Mapping[str, Mapping[str, list[Figures]]]) -> Iterator[str]:
    """Yields the lines of three tables: all systems, our other cases, and our ratios to the best of the others."""
    found = medians(rounds)
    yield from _table(("system", *(title for _, _, title in FIGURES)), _systems(found))
    yield from _table(
        ("system", "case", "tasks/s", "submit, p50, ms", "submit, p99, ms"), _other_cases(found)
    )
    others = ("best durable system", "ratio", "best system that is not durable", "ratio")
    yield from _table(("system", "what", "measured", *others), _ratios(found))


def _table(titles: tuple[str, ...], rows: Iterable[Iterable[str]]) -> Iterator[str]:
    if lines := [f"| {' | '.join(row)} |" for row in rows]:
        yield from (f"| {' | '.join(titles)} |", "|---" * len(titles) + "|", *lines, "")


def shown(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def _systems(found: Medians) -> Iterator[list[str]]:
    for name in sorted(SYSTEMS, key=lambda name: not name.startswith(OURS)):
        cells = [shown(found.get(case, {}).get(name, {}).get(figure)) for case, figure, _ in FIGURES]
        if any(cells):
            yield [name, *cells]


def _other_cases(found: Medians) -> Iterator[list[str]]:
    for case in (case for case in CASES if case not in (REST, *COMMON)):
        for name, figures in found.get(case, {}).items():
            cells = (shown(figures[figure]) for figure in ("tasks_s", "submit_p50_ms", "submit_p99_ms"))
            yield [name, CASES[case].what, *cells]


def _ratios(found: Medians) -> Iterator[list[str]]:
    """A ratio is our figure divided by theirs. So more is better for a rate, and less for all other figures."""
    compared = [*FIGURES, *((case, "tasks_s", f"{CASES[case].what}, tasks/s") for case in LIKE_EIGHT)]
    for name in (name for name in SYSTEMS if name.startswith(OURS)):
        for case, figure, title in compared:
            if name not in found.get(case, {}):
                continue
            ours = found[case][name][figure]
            theirs = found.get("eight" if case in LIKE_EIGHT else case, {})
            cells = [cell for is_durable in (True, False) for cell in _best(ours, theirs, figure, is_durable)]
            if any(cells):
                yield [name, title, shown(ours), *cells]


def _best(ours: float, systems: Mapping[str, Figures], figure: str, is_durable: bool) -> tuple[str, str]:
    values = {
        name: figures[figure]
        for name, figures in systems.items()
        if not name.startswith(OURS) and (SYSTEMS[name].server != REDIS) == is_durable
    }
    if not values:
        return "", ""
    best = (max if figure == "tasks_s" else min)(values, key=values.__getitem__)
    return f"{shown(values[best])} ({best})", f"{ours / values[best]:.2f}" if values[best] else ""
