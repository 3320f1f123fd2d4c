"""Chains with a chord in them, while processes and nodes are killed. The effects are counted in a file.

`examples/compare/compare.py --only canvas` prints the figures, beside those of Celery's own worker."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.support.programs import run_program, tool

COMPARE = Path(__file__).parents[2] / "examples/compare"
ONE_SET_UP_WITH_FEWER_CHAINS = """
import functools, compare, workloads
workloads.PEERS["canvas"] = [each for each in workloads.PEERS["canvas"] if each.note == {note!r}]
workloads.WORKLOADS["canvas"] = "200 chains", functools.partial(workloads.canvas, count=200)
compare.main()
"""
WELL = {"orders unfinished": 0, "steps twice": 0, "callbacks twice": 0, "tasks stuck or dead": 0}

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


def figures(folder: Path, note: str = "") -> dict[str, int]:
    """Plays the set-up of the comparison that has this note."""
    program = ONE_SET_UP_WITH_FEWER_CHAINS.format(note=note)
    words = ["--only=canvas", "--system=oncekeeper-celery", "--rounds=1", f"--redis={tool('get-redis')}"]
    places = [f"--dir={folder}", f"--json={folder}/found"]
    run_program([sys.executable, "-c", program, *words, *places], cwd=COMPARE)
    (set_ups,) = json.loads((folder / "found").read_text())["others"].values()
    ((found,),) = set_ups.values()
    return found


def test_no_order_is_lost_or_stuck_and_no_effect_is_repeated(tmp_path: Path) -> None:
    found = figures(tmp_path)
    assert found.pop("asked a person") > 0  # the kills have hit tasks
    assert found == WELL


@pytest.mark.search  # test_celery_django.py also kills nodes under chords with checks
def test_with_a_check_no_person_is_asked(tmp_path: Path) -> None:
    assert figures(tmp_path, "a check") == {**WELL, "asked a person": 0}


@pytest.mark.search  # test_celery.py also kills the tasks of chords with acks_late
def test_with_acks_late_no_order_is_lost_or_stuck_and_no_person_is_asked(tmp_path: Path) -> None:
    found = figures(tmp_path, "acks_late")
    assert [found["orders unfinished"], found["tasks stuck or dead"], found["asked a person"]] == [0, 0, 0]
