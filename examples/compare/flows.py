"""The same workflow in Oncekeeper and in DBOS, and the program that times it. compare_flows.py starts that.

A step returns the time at which it ran, so a run tells how long its steps were apart.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from collections.abc import Callable

if url := os.environ.get("DBOS_URL"):
    from dbos import DBOS  # type: ignore[import-not-found,unused-ignore]

    DBOS(config={"name": "flows", "system_database_url": url, "log_level": "ERROR"})
    task, workflow = DBOS.step(), DBOS.workflow()
else:
    from oncekeeper import App, workflows

    app = App("flows")
    task = app.task(on_doubt="rerun", inline=True) if os.environ.get("INLINE") else app.task
    workflow = app.workflow

    @app.workflow
    def sleeper(number: int) -> None:
        workflows.sleep("30d")


def _step(number: int) -> float:
    return time.time()


def _flow(count: int) -> list[float]:
    return [step(number) for number in range(count)]


step, flow = task(_step), workflow(_flow)


def start_run(count: int) -> Callable[[], list[float]]:
    wait: Callable[[], list[float]] = (
        DBOS.start_workflow(flow, count).get_result if url else flow.submit(count).result
    )
    return wait


def ms_for_each(times: list[float]) -> float:
    return 1000 * (times[-1] - times[0]) / (len(times) - 1)


def measure(case: str) -> dict[str, float]:
    start_run(20)()
    if case == "long":
        times = start_run(10_000)()
        return {
            "ms, first 500 of 10,000": ms_for_each(times[:500]),
            "ms, last 500": ms_for_each(times[-500:]),
        }
    one = statistics.median(ms_for_each(start_run(50)()) for _ in range(5))
    began = time.perf_counter()
    steps = sum(len(wait()) for wait in [start_run(20) for _ in range(200)])
    return {"ms for a step": one, "steps a second, 200 runs": steps / (time.perf_counter() - began)}


if __name__ == "__main__":
    if url:
        DBOS.launch()
    print(json.dumps(measure(sys.argv[1])), flush=True)
    os._exit(0)  # DBOS would wait for its threads
