"""The charts of a real cluster agree with the effects of its tasks, also after a restart."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.api import connect_directory
from oncekeeper.message.times import wall_ms
from tests.support.cli_shop import oncekeeper
from tests.support.places import cluster_up
from tests.support.recorder import write_module

pytestmark = pytest.mark.nightly

APP = """
import time
from oncekeeper import App, current_task
from recorder import record

app = App("mill", on_doubt="hold", retries=1, retry_delay="10ms")


@app.task(queue=app.queue("slow"))
def grind(number: int) -> None:
    began = time.monotonic()
    time.sleep(0.05)
    record("effects", "mill.grind", "executed")
    record("effects", "ms", (time.monotonic() - began) * 1000)


@app.task
def sift(number: int) -> None:
    fails = number % 10 == 0 or (number % 10 == 1 and current_task().attempt == 1)
    record("effects", "mill.sift", "failed" if fails else "executed")
    if fails:
        raise ValueError("a stone")
"""


def test_the_sums_of_all_nodes_agree_with_the_effects_across_a_restart(tmp_path: Path) -> None:
    write_module(tmp_path, "mill", APP)
    tasks = [
        {"handler": name, "body": {"number": n}} for name in ("mill.grind", "mill.sift") for n in range(30)
    ]
    (tmp_path / "tasks.jsonl").write_text("".join(f"{json.dumps(task)}\n" for task in tasks))

    def charts(**query: str) -> Any:
        answers: list[Any] = []
        api = connect_directory(tmp_path / "oncekeeper-data")
        eventually(
            "all nodes answer",
            lambda: answers.append(api.get("/v1/charts", **query)) or not answers[-1]["unreachable"],
        )
        return answers[-1]

    began_ms = wall_ms()
    for rounds in (1, 2):
        with cluster_up(tmp_path, "mill:app", "--nodes", "3"):
            oncekeeper(tmp_path, "submit", "--file", "tasks.jsonl")
            eventually(
                "all attempts are counted",
                lambda goal=rounds * (57 + 9): (
                    sum(map(charts()["total"].get, ("executed", "failed"))) >= goal
                ),
            )
            answers = [charts(period=period) for period in ("hour", "day", "week")]
            slow = charts(queue="slow")["total"]
        lines = [tuple(line.split()) for line in (tmp_path / "effects").read_text().splitlines()]
        effects = Counter(line for line in lines if line[0] != "ms")
        for answer in answers:
            rows = answer["handlers"]
            assert (
                Counter({(row["handler"], how): row[how] for row in rows for how in ("executed", "failed")})
                == effects
            )
            assert sum(step["executed"] or 0 for step in answer["steps"]) == 57 * rounds
            assert (answer["total"]["dead"], answer["steps"][0]["executed"]) == (3 * rounds, None)
        ran_ms = [float(ms) for name, ms in lines if name == "ms"]
        assert slow["executed"] == 30 * rounds
        assert sum(ran_ms) / len(ran_ms) <= slow["run_ms_mean"] < wall_ms() - began_ms
        assert 0 < slow["wait_ms_mean"] <= slow["wait_ms_max"] < wall_ms() - began_ms


def test_the_bench_reads_a_whole_week_from_every_node(tmp_path: Path) -> None:
    week, *costs = (row["samples"] for row in oncekeeper(tmp_path, "bench", "--only", "charts")["rows"])
    assert (week["total"]["executed"], week["unreachable"]) == (3 * 50 * 167 * 36_000, [])
    assert [len(cost["with"]) for cost in costs] == [5, 5, 5]
