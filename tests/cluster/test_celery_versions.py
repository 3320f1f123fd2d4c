"""The main paths work with each older Celery in tools/celery. All other tests have that of requirements.lock."""

from __future__ import annotations

import os
import sys

import pytest

from tests.support.programs import ROOT, run_program, tool

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

SCENES = "prefork solo kills control beat warm"
"""Not threads: with that pool, an older Celery loses some of its events on any broker."""
MAIN_PATHS = {
    "worker": [
        "-mnightly",
        *(
            f"cluster/test_celery_differential.py::test_both_brokers_show_the_same[{each}]"
            for each in SCENES.split()
        ),
    ],
    "hosted": [
        "unit/oncekeeper/test_celery_beat.py",
        "unit/oncekeeper/test_celery_transport.py",
        "unit/oncekeeper/test_celery_values.py",
        "cluster/test_celery.py",
    ],
}


@pytest.mark.parametrize("path", MAIN_PATHS)
@pytest.mark.parametrize("version", sorted(each.stem for each in ROOT.glob("tools/celery/[0-9]*.lock")))
def test_a_main_path_passes_its_tests(version: str, path: str) -> None:
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    env["PYTHONPATH"] = tool("get-celery", version)
    found = run_program([sys.executable, "-c", "import celery; print(celery.__version__)"], env=env)
    assert found.stdout.startswith(f"{version}.")
    words = [each if each.startswith("-") else f"tests/{each}" for each in MAIN_PATHS[path]]
    run_program([sys.executable, "-m", "pytest", "-q", "--tb=short", *words], cwd=ROOT, env=env)
