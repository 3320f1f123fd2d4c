"""`python -m tests.celery_canvas [celery|nodes|both] [ARGUMENTS OF PYTEST]`

Runs the tests on Celery's own worker with Redis as its broker, or on our nodes. Redis has the results in both
cases. With "both" it fails if a test passes only on Celery's worker, unless EXCEPTIONS gives the reason.

The tests mostly wait, so they run in several parts at once. Each part has its own Redis, and its own worker or
node.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from xml.etree import ElementTree

from oncekeeper.node.cluster.directory import create
from tests.support.redis_server import TOOLS, redis_server

PARTS = 5
REPORTS = TOOLS.parent / "build" / "celery-canvas"
PLUGINS = (
    "celery.contrib.pytest",
    "tests.celery_canvas.plugin",
    "no:cacheprovider",
    "no:django",
    "no:oncekeeper",
)
EXCEPTIONS = dict.fromkeys(
    (
        "test_stamping_mechanism.test_task_received_has_access_to_stamps",
        "test_stamping_mechanism.test_linking_stamped_sig",
        "test_stamping_mechanism.test_err_linking_stamped_sig",
    ),
    "it waits for task_received in the test's own process, where the test runs Celery's worker on a thread",
)


def prepare(on: str, part: int, source: str, undo: ExitStack) -> dict[str, str]:
    """Starts what one part needs, and returns its environment."""
    port = undo.enter_context(redis_server())
    data = Path(undo.enter_context(tempfile.TemporaryDirectory()), "data")
    env = os.environ | {
        "REDIS_HOST": "127.0.0.1",
        "REDIS_PORT": str(port),
        "TEST_BACKEND": f"redis://127.0.0.1:{port}",
        "TEST_BROKER": f"redis://127.0.0.1:{port}" if on == "celery" else "oncekeeper://",
        "ONCEKEEPER_CLUSTER": str(data),
        "ONCE_TEST_PART": f"{part}/{PARTS}",
        "PYTHONPATH": os.pathsep.join((source, str(TOOLS.parent))),
    }

    def cluster(*arguments: str) -> None:
        command = [sys.executable, "-m", "oncekeeper", "cluster", *arguments]
        subprocess.run(command, env=env, stdout=subprocess.DEVNULL, check=True)

    if on == "nodes":
        settings = {"session_timeout_ms": 20_000}  # a busy machine need not cost the only node its session
        create(data, nodes=1, app="application:app", app_dir=Path(__file__).parent, settings=settings)
        cluster("up", "--detach")
        undo.callback(cluster, "down", "--timeout", "10")
    return env


def run(name: str, env: dict[str, str], source: str, arguments: Sequence[str]) -> dict[str, str]:
    """Returns the outcome of each test."""
    report = REPORTS / f"{name}.xml"
    report.unlink(missing_ok=True)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "t/integration/test_canvas.py",
        f"--junitxml={report}",
        "--tb=short",
    ]
    command += [*(f"-p{each}" for each in PLUGINS), *arguments]
    with open(report.with_suffix(".txt"), "w") as output:
        subprocess.run(command, env=env, cwd=source, stdout=output, stderr=output, check=False)
    return {
        f"{case.get('classname', '').rpartition('.')[2]}.{case.get('name')}": next(
            (each.tag for each in case if each.tag in ("failure", "error", "skipped")), "passed"
        )
        for case in ElementTree.parse(report).iter("testcase")
    }


def main(on: str = "both", *arguments: str) -> int:
    if on not in ("celery", "nodes", "both"):
        sys.exit(__doc__)
    source = subprocess.check_output([TOOLS / "get-celery-source"], text=True).strip()
    found: dict[str, dict[str, str]] = {each: {} for each in ("celery", "nodes") if on in (each, "both")}
    REPORTS.mkdir(parents=True, exist_ok=True)
    print(f"This takes some minutes. The output of the tests goes to {REPORTS}", flush=True)
    with ExitStack() as undo, ThreadPoolExecutor(2 * PARTS) as threads:
        parts = {
            (worker, part): prepare(worker, part, source, undo) for worker in found for part in range(PARTS)
        }
        runs = [
            (worker, threads.submit(run, f"{worker}{part}", env, source, arguments))
            for (worker, part), env in parts.items()
        ]
        for worker, each in runs:
            found[worker] |= each.result()
    for worker, outcomes in found.items():
        print(f"on {worker}: {dict(Counter(outcomes.values()))}")
    if on != "both":
        return int(not {"passed", "skipped"}.issuperset(found[on].values()))
    wanted = [name for name, outcome in found["celery"].items() if outcome == "passed"]
    missed = [name for name in wanted if found["nodes"].get(name) != "passed"]
    for name in missed:
        print(f"{name}: {EXCEPTIONS.get(name, 'FAILED on the nodes')}")
    return int(not wanted or any(name not in EXCEPTIONS for name in missed))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
