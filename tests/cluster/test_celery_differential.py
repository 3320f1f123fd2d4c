"""`celery worker` does the same on Oncekeeper as on Redis, except for what the manual's table lists.

The cases are in tests/celery_differential."""

from __future__ import annotations

import json
import os
import re
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.node.cluster import first_use
from oncekeeper.node.cluster.directory import create
from tests.support.places import ALONE, up_and_down
from tests.support.programs import ROOT, run_program
from tests.support.redis_server import redis_server

SCENES = "prefork threads solo kills control limits order steps ranks sorted beat warm told cold-late"
FEWER = "what Redis shows, or the beginning of it"
NOT_PREFETCHED = ("prefetching", {"waiting arrivals in main": FEWER, "waiting task-received": FEWER})
ARRIVALS = "arrivals in main", "task-received"
PURGED = {
    "state": ["REVOKED TaskRevokedError('cancelled')"],
    "child": ["task_revoked terminated=False expired=False"],
}
INTENDED: dict[str, tuple[str, dict[str, Any]]] = {
    "is unknown": ("a task that no worker knows", {"state": ["PENDING None"], "events": None, "main": None}),
    "lists delayed tasks": ("a task with an ETA", {"arrivals in main": None, "task-received": None}),
    "lists its tasks": ("prefetching", {"reserved": FEWER}),
    "purges": ("`purge`", {f"{part} {aspect}": PURGED[aspect] for part in "abc" for aspect in PURGED}),
    **dict.fromkeys(("SIGTERM", "SIGQUIT", "SIGQUIT late", "control shutdown"), NOT_PREFETCHED),
}
"""By case: the row of the manual's table, and what Oncekeeper shows instead. None: it shows nothing of that."""


@pytest.fixture(scope="module")
def sides(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, dict[str, str]]]:
    home = tmp_path_factory.mktemp("cluster")
    create(
        home / "oncekeeper-data",
        nodes=1,
        app="",
        app_dir=home,
        settings=ALONE,
        log_settings=first_use.SETTINGS,
    )
    with redis_server() as port, up_and_down(home):
        redis = f"redis://127.0.0.1:{port}"
        yield {
            "redis": {"ONCE_TEST_BROKER": f"{redis}/0", "ONCE_TEST_BACKEND": f"{redis}/1"},
            "ours": {
                "ONCE_TEST_BROKER": f"oncekeeper://{home}/oncekeeper-data",
                "ONCE_TEST_BACKEND": f"{redis}/2",
            },
        }


def observe(folder: Path, variables: dict[str, str]) -> dict[str, dict[str, Any]]:
    folder.mkdir(parents=True)
    path = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT))))
    env = os.environ | variables | {"PYTHONPATH": path}
    run_program([sys.executable, "-m", "tests.celery_differential.scenes"], cwd=folder, env=env)
    return json.loads((folder / "seen.json").read_text())


def has_only_come_again(wanted: list[str], found: list[str]) -> bool:
    """Any prefetched task may go back, and arrive once more (the row "prefetching"). All else of it is compared."""
    return set(wanted) == set(found) and Counter(wanted) <= Counter(found)


@pytest.mark.nightly  # tests/cluster/test_celery.py and test_celery_worker.py run Celery on real nodes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("scene", [*SCENES.split(), pytest.param("cold", marks=pytest.mark.search)])
def test_both_brokers_show_the_same(sides: dict[str, dict[str, str]], tmp_path: Path, scene: str) -> None:
    with ThreadPoolExecutor() as threads:
        redis, ours = threads.map(observe, [tmp_path / side / scene for side in sides], sides.values())
    differences = []
    for case in redis | ours:
        wanted = redis.get(case, {})
        found = ours.get(case, {})
        for aspect, value in INTENDED.get(case, ("", {}))[1].items():
            wanted[aspect] = wanted.get(aspect, [])[: len(found.get(aspect, []))] if value is FEWER else value
        for aspect in wanted.keys() & found.keys():
            if aspect.endswith(ARRIVALS) and has_only_come_again(wanted[aspect] or [], found[aspect]):
                found[aspect] = wanted[aspect]
        differences += (
            f"{case}: {aspect}\n  wanted {wanted.get(aspect)}\n  found  {found.get(aspect)}"
            for aspect in wanted | found
            if wanted.get(aspect) != found.get(aspect) or aspect == "error"
        )
    if differences:
        pytest.fail("\n".join([*differences, f"The workers' output is in {tmp_path}"]), pytrace=False)


def test_the_manual_lists_each_intended_difference() -> None:
    page = (ROOT / "docs/start/from-celery.md").read_text()
    table = page.partition("## What differs")[2].partition("\n## ")[0]
    assert {row for row, _ in INTENDED.values()} <= set(re.findall(r"(?m)^\| (.*?) \|", table))
