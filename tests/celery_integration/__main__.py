"""Runs Celery's integration tests. Fails if one passes only on Redis, unless the manual names it with the reason.

    oncekeeper   Celery's worker, with oncekeeper:// as its broker
    hosted       only the tests of the canvas, whose tasks run on a node

Those that have not passed then run with Redis as the broker. Redis always has the results. The tests mostly wait,
so they run in several parts at once, each with its own Redis and its own node.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Collection
from contextlib import ExitStack
from fnmatch import fnmatchcase
from pathlib import Path

from oncekeeper.node.cluster import first_use
from oncekeeper.node.cluster.directory import create
from tests.support.places import ALONE
from tests.support.programs import ROOT, run_program, tool
from tests.support.redis_server import redis_server

SIDES = {"oncekeeper": "t/integration", "hosted": "t/integration/test_canvas.py"}
PARTS = 5
PLUGINS = "celery.contrib.pytest tests.celery_integration.plugin no:cacheprovider no:django no:oncekeeper"


def prepare(side: str, source: str, reports: Path, undo: ExitStack) -> dict[str, str]:
    """Starts what one part needs, and returns its environment."""
    port = undo.enter_context(redis_server())
    data = Path(undo.enter_context(tempfile.TemporaryDirectory()), "data")
    env = os.environ | {
        "REDIS_HOST": "127.0.0.1",
        "REDIS_PORT": str(port),
        "TEST_BACKEND": f"redis://127.0.0.1:{port}",
        "TEST_BROKER": f"redis://127.0.0.1:{port}" if side == "redis" else "oncekeeper://",
        "ONCEKEEPER_CLUSTER": str(data),
        "WORKER_LOGLEVEL": "INFO",  # some tests read the log
        "ONCE_TEST_SIDE": side,
        "ONCE_TEST_OUTCOMES": str(reports / f"{side}.jsonl"),
        "ONCE_TEST_LEFT_OUT": str(reports / "left-out.json"),
        "PATH": os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"])),
        "PYTHONPATH": os.pathsep.join((source, str(ROOT))),
    }
    if side != "redis":
        place = (
            {"app": "application:app"}
            if side == "hosted"
            else {"app": "", "log_settings": first_use.SETTINGS}
        )
        create(data, nodes=1, app_dir=Path(__file__).parent, settings=ALONE, **place)
        cluster = [sys.executable, "-m", "oncekeeper", "cluster"]
        run_program([*cluster, "up", "--detach"], env=env)
        undo.callback(run_program, [*cluster, "down", "--timeout", "10"], env=env)
    return env


def run(side: str, tests: str, parts: list[int], reports: Path, left_out: Collection[str] = ()) -> None:
    (reports / f"{side}.jsonl").write_text("")
    (reports / "left-out.json").write_text(json.dumps(list(left_out)))
    source = tool("get-celery-source")
    command = [sys.executable, "-m", "pytest", "-v", "--tb=short", "--timeout=300", tests]
    command += (f"-p{each}" for each in PLUGINS.split())
    with ExitStack() as undo:
        for part, env in [(each, prepare(side, source, reports, undo)) for each in parts]:
            output = undo.enter_context((reports / f"{side}{part}.txt").open("w"))
            env["ONCE_TEST_PART"] = f"{part}/{PARTS}"
            undo.enter_context(subprocess.Popen(command, env=env, cwd=source, stdout=output, stderr=output))


def outcomes(side: str, reports: Path) -> dict[str, str]:
    return dict(map(json.loads, (reports / f"{side}.jsonl").read_text().splitlines()))


def missed(side: str, reports: Path) -> list[str]:
    """Returns the tests that have passed on Redis but not on this side, and that the manual does not excuse."""
    page = (ROOT / "docs/reference/celery.md").read_text()
    way = "hosted" if side == "hosted" else "`celery worker`"
    names = re.findall(r"`(test_\S+)`", " ".join(re.findall(rf"(?m)^\| {way} \|.*", page)))
    excused = [f"*[/:]{name.replace('[', '[[]')}" for name in names]
    found = outcomes(side, reports)
    on_redis = outcomes("redis", reports)
    wanted = [name for name, each in on_redis.items() if each == "passed" and name.startswith(SIDES[side])]
    others = (name for name in wanted if found.get(name) != "passed")
    return [name for name in others if not any(fnmatchcase(name, each) for each in excused)]


def judge(sides: list[str], parts: list[int], reports: Path) -> int:
    """Tries on Redis each test that has not passed on all of its sides, and prints the result."""
    found = {side: outcomes(side, reports) for side in sides}
    passed = [
        name
        for name in set().union(*found.values())
        if all(found[side].get(name) == "passed" for side in sides if name.startswith(SIDES[side]))
    ]
    # One test that has passed runs, too. So without an outcome, Redis' side has not worked.
    run("redis", min((SIDES[side] for side in sides), key=len), parts, reports, sorted(passed)[1:])
    assert outcomes("redis", reports), f"no test has run on Redis; see {reports}"
    for side in sides:
        print(f"{side}: {dict(Counter(found[side].values()))}", *missed(side, reports), sep="\n  MISSED ")
    return int(not passed or any(missed(side, reports) for side in sides))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--side", action="append", choices=SIDES)
    parser.add_argument("--part", action="append", type=int, choices=range(PARTS), help="default: all")
    parser.add_argument("--reports", type=Path, default=ROOT / "build" / "celery-tests")
    given = parser.parse_args()
    parts = given.part or list(range(PARTS))
    reports = given.reports.absolute()
    reports.mkdir(parents=True, exist_ok=True)
    print(f"This takes some minutes. The output of the tests goes to {reports}", flush=True)
    for side in (sides := given.side or list(SIDES)):
        run(side, SIDES[side], parts, reports)
    return judge(sides, parts, reports)


if __name__ == "__main__":
    sys.exit(main())
