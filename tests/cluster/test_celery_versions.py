"""The main paths work with each older Celery in tools/celery. All other tests have that of requirements.lock."""

from __future__ import annotations

import os
import sys

import pytest

from tests.support.programs import ROOT, run_program, tool
from tests.support.searches import each_once

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]


def scenes(*names: str) -> list[str]:
    test = "cluster/test_celery_differential.py::test_both_brokers_show_the_same"
    return ["-mnightly", *(f"{test}[{name}]" for name in names)]


VERSIONS = sorted(each.stem for each in ROOT.glob("tools/celery/[0-9]*.lock"))
MAIN_PATHS = {
    # Not the scene "threads": with that pool, an older Celery loses some of its events on any broker.
    "endings": scenes("prefork", "warm"),
    "control": scenes("solo", "control"),
    "kills": scenes("kills", "beat"),
    "hosted": [
        "unit/oncekeeper/test_celery_beat.py",
        "unit/oncekeeper/test_celery_transport.py",
        "unit/oncekeeper/test_celery_values.py",
        "cluster/test_celery.py",
    ],
}


@pytest.mark.parametrize(("version", "path"), each_once(VERSIONS, MAIN_PATHS))
def test_a_main_path_passes_its_tests(version: str, path: str) -> None:
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    env["PYTHONPATH"] = tool("get-celery", version)
    found = run_program([sys.executable, "-c", "import celery; print(celery.__version__)"], env=env)
    assert found.stdout.startswith(f"{version}.")
    words = [each if each.startswith("-") else f"tests/{each}" for each in MAIN_PATHS[path]]
    run_program([sys.executable, "-m", "pytest", "-q", "--tb=short", *words], cwd=ROOT, env=env)
