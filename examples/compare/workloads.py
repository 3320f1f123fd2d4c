"""The workloads beside live traffic: backlogs, tasks that hold others up, and workers that are killed."""

from __future__ import annotations

import math
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from running import CELERY_ON_OURS, CELERYS_WORKER, OURS, STALL_S, Run, Setup
from servers import POSTGRES
from tasks import CHAIN_STEPS, REDELIVER_S, STEPS

from oncekeeper import Client, Refused

URGENT, URGENT_PER_S = 100, 20

CELERY = "celery -A with_celery worker -l ERROR -Q celery,slow,urgent"
CELERY_IO = f"{CELERY} -P gevent -c 1000"
DRAMATIQ_IO = "dramatiq-gevent with_dramatiq -p 2 -t 500"
TASKIQ = "taskiq worker --log-level ERROR"
TASKIQ_IO = f"{TASKIQ} --max-threadpool-threads 500 --max-async-tasks 500"

DIES = {"COMPARE_DIES": "1"}
LINKS = {**DIES, "COMPARE_LINKS": "1"}
IO = (
    Setup("celery", (CELERY_IO,)),
    Setup("dramatiq", (DRAMATIQ_IO,)),
    Setup("taskiq", (f"{TASKIQ_IO} with_taskiq:broker",)),
)
"""For tasks that wait: greenlets, or threads where the system has none, with room for 1,000 tasks each."""
PEERS = {
    # Processes for tasks that compute: the default of all three. Celery: a large prefetch for many short tasks.
    "noop": (
        Setup("celery", (CELERY,), {"COMPARE_PREFETCH": "64"}),
        Setup("dramatiq", ("dramatiq with_dramatiq",)),
        Setup("taskiq", (f"{TASKIQ} with_taskiq:broker",)),
    ),
    "blocking": IO,
    "long": (
        *IO,
        Setup(
            "celery",
            (f"{CELERY_IO} -n slow@%h -Q slow", f"{CELERY} -n urgent@%h -Q urgent"),
            note="a worker for each queue",
        ),
        Setup(
            "dramatiq",
            (f"{DRAMATIQ_IO} -Q slow", "dramatiq with_dramatiq -Q urgent"),
            note="a worker for each queue",
        ),
        Setup(
            "taskiq",
            (f"{TASKIQ_IO} with_taskiq:broker", f"{TASKIQ} with_taskiq:own"),
            {"COMPARE_OWN": "1"},
            "a worker for each queue",
        ),
    ),
    "flood": IO,
    "hang": IO,
    # Room for 50 tasks each.
    "killed": (
        Setup("celery", (f"{CELERY} -P gevent -c 50",), DIES),
        Setup("celery", (f"{CELERY} -P gevent -c 50",), {**DIES, "COMPARE_LATE": "1"}, "acks_late"),
        Setup("dramatiq", ("dramatiq-gevent with_dramatiq -p 2 -t 25",), DIES),
        Setup(
            "taskiq",
            (f"{TASKIQ} --max-threadpool-threads 25 --max-async-tasks 25 with_taskiq:broker",),
            DIES,
        ),
    ),
    "links": (
        Setup("celery", (f"{CELERY} -P gevent -c 50",), LINKS),
        Setup("celery", (f"{CELERY} -P gevent -c 50",), {**LINKS, "COMPARE_LATE": "1"}, "acks_late"),
        Setup("dbos", ("python with_dbos.py worker",), server=POSTGRES),
    ),
    "steps": (
        Setup(OURS, note="on PostgreSQL", server=POSTGRES),
        Setup("dbos", ("python with_dbos.py worker",), server=POSTGRES),
    ),
    # The same Celery tasks everywhere, in processes, with results in Redis.
    "canvas": (
        Setup(CELERY_ON_OURS, variables=LINKS),
        Setup(CELERY_ON_OURS, variables={**LINKS, "COMPARE_CHECK": "1"}, note="a check"),
        Setup(CELERY_ON_OURS, variables={**LINKS, "COMPARE_LATE": "1"}, note="acks_late"),
        Setup(CELERYS_WORKER, (f"{CELERY} -c 8",), {**LINKS, "COMPARE_CHECK": "1"}, "a check"),
        Setup("celery", (f"{CELERY} -c 8",), LINKS),
        Setup("celery", (f"{CELERY} -c 8",), {**LINKS, "COMPARE_LATE": "1"}, "acks_late"),
    ),
}


def throughput(run: Run, task: str, count: int) -> dict[str, float]:
    """Tasks a second, from the first effect to the last. The others get their tasks before their workers start, so
    that the speed of submitting does not matter."""
    if run.is_ours:
        run.start()
    run.submit(task, count, 0)
    if not run.is_ours:
        run.start()
    run.until(count)
    effects = run.effects()
    if len({number for number, _, _ in effects}) != count or len(effects) != count:
        raise SystemExit(f"{run.setup.name}: {count} tasks had {len(effects)} effects")
    times = [started for _, _, started in effects]
    return {"tasks_s": (count - 1) / (max(times) - min(times)) * 1e9}


def waits(run: Run, count: int, seconds: float, stall_s: float = STALL_S) -> dict[str, float]:
    """How long urgent tasks wait (ms) while ``count`` tasks of ``seconds`` each are waiting and running."""
    if run.is_ours:
        run.start()
    run.submit("slow", count, 0, seconds)
    if not run.is_ours:
        run.start()
    time.sleep(4)
    run.submit("urgent", URGENT, URGENT_PER_S)
    run.until(URGENT, stall_s)
    taken = sorted((started - sent) / 1e6 for _, sent, started in run.effects())
    taken += [math.inf] * (URGENT - len(taken))
    return {"p50_ms": taken[URGENT // 2], "p99_ms": taken[int(URGENT * 0.99) - 1]}


def killed(run: Run, count: int = 3_000) -> dict[str, float]:
    """How many tasks are lost, and take effect twice, if a worker program is killed three times."""
    run.start()
    run.submit("charge", count, 0)
    for turn in range(3):
        run.until(count * (1 + turn) // 5)
        run.kill(turn)
    run.until(count)
    # Some systems look for the tasks of dead workers only when new tasks come. So a few do, without effects.
    run.submit("slow", 6 * REDELIVER_S, 1, 0)
    found = Counter(number for number, _, _ in run.effects())
    return {"lost": count - len(found), "twice": sum(1 for each in found.values() if each > 1)}


def links(run: Run, count: int = 1_000) -> dict[str, float]:
    """The same with orders of STEPS tasks that wait for each other, and how long all of them took."""
    run.start()
    run.submit("order", count, 0)
    for turn in range(3):
        run.until(STEPS * count * (1 + turn) // 5)
        run.kill(turn)
    run.until_each(STEPS * count)
    found = Counter(number for number, _, _ in run.effects())
    times = [started for _, _, started in run.effects()]
    return {
        "lost": STEPS * count - len(found),
        "twice": sum(1 for each in found.values() if each > 1),
        "seconds": (max(times) - min(times)) / 1e9,
    }


def steps(run: Run, count: int = 5) -> dict[str, float]:
    """The time from one step of a chain to the next, in µs. One chain begins each second, and the first one does
    not count."""
    run.start()
    run.submit("chain", count, 1)
    run.until(CHAIN_STEPS * count)
    effects = sorted(run.effects())
    if [number for number, _, _ in effects] != list(range(CHAIN_STEPS * count)):
        raise SystemExit(f"{run.setup.name}: {CHAIN_STEPS * count} steps had {len(effects)} effects")
    times = [started / 1000 for _, _, started in effects]
    gaps = [times[at] - times[at - 1] for at in range(CHAIN_STEPS, len(times)) if at % CHAIN_STEPS]
    return {"p50_us": statistics.median(gaps), "mean_us": statistics.mean(gaps)}


def canvas(run: Run, count: int = 1_000, kills: int = 15) -> dict[str, float]:
    """Orders that are a chain with a chord in it. Each fifth kill hits a node or the whole worker program, and the
    others the process that has just had an effect. In the end a person rules on the tasks in doubt."""
    run.start()
    with ThreadPoolExecutor() as threads:
        submitting = threads.submit(run.submit, "order", count, 0)
        for turn in range(kills):
            run.until(STEPS * count * (1 + turn) // (kills + 3))
            if turn % 5 == 2:
                run.kill(turn)
            else:
                run.kill_process(run.effects()[-1][1])
        submitting.result()
    doubts, open_tasks = _rule_until_idle(run) if run.is_ours else (0, 0)
    if not run.is_ours:
        run.submit("slow", 3 * REDELIVER_S, 1, 0)  # see ``killed``
        run.until(sys.maxsize, 5)
    found = Counter(number for number, _, _ in run.effects())
    twice = [number for number, each in found.items() if each > 1]
    return {
        "orders unfinished": sum(any(not found[STEPS * n + at] for at in range(STEPS)) for n in range(count)),
        "steps twice": len(twice),
        "callbacks twice": sum(number % STEPS == STEPS - 1 for number in twice),
        "asked a person": doubts,
        "tasks stuck or dead": open_tasks,
    }


def _rule_until_idle(run: Run) -> tuple[int, int]:
    """Looks up the effect of each task in doubt, and tells the cluster, until nothing moves any more. Returns the
    number of rulings, and of the tasks that have not ended well."""
    client = Client(run.cluster)
    rulings, before, moved = 0, None, time.monotonic()
    while True:
        for row in client.request("GET", "/v1/suspects")["suspects"]:
            if row["held"]:
                number, place = client.handle(row["id"]).info().arguments["args"]
                has_run = any(each == number * STEPS + place for each, _, _ in run.effects())
                rulings += _rule(client, row, "executed" if has_run else "not_executed")
        status = client.request("GET", "/v1/status")
        counts = status["tasks"]
        left = sum(counts[state] for state in ("waiting", "delayed", "running", "suspect", "dead"))
        if counts != before:
            before, moved = counts, time.monotonic()
        elif (status["idle"] and not left) or time.monotonic() - moved > STALL_S:
            return rulings, left
        time.sleep(1)


def _rule(client: Client, row: dict[str, Any], verdict: str) -> bool:
    """Returns False if the doubt has ended since it was listed. A node that comes back late may still testify."""
    ruling = {"ids": [row["id"]], "fences": [row["fence"]], "verdict": verdict, "reason": "looked it up"}
    try:
        client.request("POST", "/v1/suspects/rule", json=ruling)
    except Refused as error:
        if error.status != 409:
            raise
        return False
    return True


Measure = Callable[[Run], dict[str, float]]
WORKLOADS: dict[str, tuple[str, Measure]] = {
    "noop": (
        "tasks that do nothing",
        lambda run: throughput(run, "noop", 200_000 if run.is_ours else 10_000),
    ),
    "blocking": (
        "tasks that block for 50 ms",
        lambda run: throughput(run, "blocking", 20_000 if run.is_ours else 8_000),
    ),
    "long": ("urgent tasks behind 4,000 tasks of 5 s", lambda run: waits(run, 4_000, 5)),
    "flood": (
        "urgent tasks behind a flood of tasks of 5 ms",
        lambda run: waits(run, 100_000 if run.is_ours else 20_000, 0.005),
    ),
    "hang": ("urgent tasks behind 2,000 tasks that hang", lambda run: waits(run, 2_000, 100, 5)),
    "killed": ("3,000 tasks, a worker is killed three times", killed),
    "links": ("1,000 orders of 4 tasks, a worker is killed three times", links),
    "steps": ("a step of a chain, whose result is stored", steps),
    "canvas": ("1,000 chains with a chord, 15 kills", canvas),
}
