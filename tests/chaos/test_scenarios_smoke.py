"""Real nodes, real faults: the smoke set of the fault suite, each run judged by every invariant.

Scenarios that need no settings of their own strike the same nodes, one after the other. `oncekeeper chaos run NAME`
plays one of them alone. What a run takes is told in its report and asserted nowhere: no test depends on speed.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from oncekeeper.chaos.invariants.check import judge
from oncekeeper.chaos.recording import file as lines
from oncekeeper.chaos.report import write_report
from oncekeeper.chaos.scenarios import crashes
from oncekeeper.chaos.scenarios.catalog import chosen, scenarios_in
from oncekeeper.chaos.scenarios.run import Scenario, ScenarioPlan, in_a_row, play
from oncekeeper.dedup.ids import id_text
from tests.support.programs import tool

EACH_KIND = [chosen(name)[0] for name in ("leader-isolated", "killed-around-effect")]
CRASHES = [each for each in scenarios_in(crashes) if each.smoke and each not in EACH_KIND]
OTHERS = [each for each in chosen("smoke") if each not in (*EACH_KIND, *CRASHES)]
RUNS = [
    in_a_row("one-of-each-kind", EACH_KIND),
    pytest.param(in_a_row("links-disks-and-handlers", OTHERS), marks=pytest.mark.nightly),
    pytest.param(in_a_row("crashes", CRASHES), marks=pytest.mark.nightly),
]


@pytest.fixture(scope="session", autouse=True)
def toxiproxy() -> None:
    """These tests prove something, so a machine that cannot run them must say so and not pass."""
    tool("get-toxiproxy")


@pytest.mark.slow
@pytest.mark.timeout(1500)  # each takes a minute; on a machine with ten times as much to do, five
@pytest.mark.parametrize("scenario", RUNS, ids=lambda each: each.name)
def test_every_invariant_holds_in_spite_of_the_faults(scenario: Scenario, tmp_path: Path) -> None:
    report = tmp_path / "report"
    run = play(scenario, ScenarioPlan(seed=1), logs=report)
    write_report(run, report)
    print(*run.notes, sep="\n")
    assert run.is_right, (run.wrong, [each for each in run.found if each.wrong])
    assert len(run.history.effects) >= 60
    # What was written down is the whole of it: judged again from the file, by whomever, it is found the same.
    again = judge(lines.read(report / "history.jsonl"))
    assert [each.wrong for each in again] == [each.wrong for each in run.found]
    trace = json.loads((report / "trace.json").read_text())["traceEvents"]
    took_effect = {each["id2"]["local"] for each in trace if (each["ph"], each.get("cat")) == ("e", "tasks")}
    assert took_effect == {id_text(each.id) for each in run.history.effects}
