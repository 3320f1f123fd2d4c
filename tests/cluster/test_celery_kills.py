"""Chains with a chord in them, while processes and nodes are killed. The effects are counted in a file.

`examples/compare/compare.py --only canvas` prints the figures, beside those of Celery's own worker."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.support.programs import run_program, tool

COMPARE = Path(__file__).parents[2] / "examples/compare"
WITH_FEWER_CHAINS = """
import functools, compare, workloads
workloads.WORKLOADS["canvas"] = "200 chains", functools.partial(workloads.canvas, count=200)
compare.main()
"""


@pytest.mark.nightly
@pytest.mark.timeout(900)  # three clusters in a row, of up to two minutes each
def test_no_order_is_lost_or_stuck_and_only_acks_late_repeats_an_effect(tmp_path: Path) -> None:
    words = ["--only=canvas", "--system=oncekeeper-celery", "--rounds=1", f"--redis={tool('get-redis')}"]
    places = [f"--dir={tmp_path}", f"--json={tmp_path}/found"]
    run_program([sys.executable, "-c", WITH_FEWER_CHAINS, *words, *places], cwd=COMPARE)
    (found,) = json.loads((tmp_path / "found").read_text())["others"].values()
    plain, checked, late = (rounds[0] for rounds in found.values())
    well = {"orders unfinished": 0, "steps twice": 0, "callbacks twice": 0, "tasks stuck or dead": 0}
    assert plain.pop("asked a person") > 0  # the kills have hit tasks
    assert plain == well
    assert checked == {**well, "asked a person": 0}
    assert [late["orders unfinished"], late["tasks stuck or dead"], late["asked a person"]] == [0, 0, 0]
