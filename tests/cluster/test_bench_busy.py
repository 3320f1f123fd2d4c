"""The bench's tasks that take time: the arithmetic is right, and each task is counted. Never how fast."""

import subprocess
import sys

import pytest

from oncekeeper.chaos.bench.busy.cases import CASES
from oncekeeper.chaos.bench.busy.figures import SleepRun, busy_share, full_at_s, perfect_s, what_is_wrong
from oncekeeper.chaos.bench.busy.notes import Sleep
from oncekeeper.chaos.bench.cli import bench
from oncekeeper.cli.output import CliError
from tests.support.cli_shop import oncekeeper
from tests.support.redis_server import TOOLS


def ran(number, started_s, ended_s):
    return SleepRun("n1", ended_s, "case", number, started_s)


def test_a_perfect_queue_fills_each_slot_and_keeps_the_order_of_accounts():
    times = {
        name: perfect_s(CASES[name].tasks(name, 1), 6) for name in ("singly", "six", "ordered", "joining")
    }
    assert times == {"singly": 10, "six": 6, "ordered": 10, "joining": 20}
    tasks = [Sleep("case", 0, 3, "a"), Sleep("case", 1, 3, "a"), Sleep("case", 2, 1, "b")]
    assert perfect_s(tasks, 3) == 6
    assert max(CASES["varied"].lengths_s) == pytest.approx(100 * min(CASES["varied"].lengths_s))


def test_a_task_that_is_lost_repeated_or_out_of_order_is_found():
    tasks = [Sleep("case", number, 1, "a") for number in range(2)]
    first = ran(0, 1, 2)
    second = ran(1, 2, 3)
    assert what_is_wrong(tasks, [second, first]) == ""
    assert what_is_wrong(tasks, [first]) == "of 2 tasks, 1 have not run, and 0 have run more than once"
    assert what_is_wrong(tasks, [first, second, second]).endswith(
        "0 have not run, and 1 have run more than once"
    )
    assert what_is_wrong(tasks, [first, ran(1, 1.5, 3)]).startswith("task 1 has started before")


def test_slots_count_while_there_is_a_backlog_and_are_full_when_all_run_at_once():
    runs = [ran(0, 0, 2), ran(1, 2, 4), ran(2, 3, 9), ran(3, 4, 6)]
    assert busy_share(runs, 2) == 5 / 8
    assert [full_at_s(runs, slots) for slots in (1, 2, 3)] == [0, 3, None]


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"system": ["rq"]}, "system=rq is none of nodes, "),
        ({"system": ["celery"]}, "system=celery needs --peers"),
        ({"peers": TOOLS}, "is no program"),
        ({"system": ["nodes"], "case": ["fleet-5"]}, "case=fleet-5 needs --system containers"),
        ({"case": ["six", "eight"]}, "only=busy needs a cluster of its own"),
        ({"case": ["six"], "encrypt": True}, "takes neither --log nor --encrypt"),
    ],
)
def test_options_that_cannot_work_are_refused(options, error):
    with pytest.raises(CliError, match=error):
        bench(**options)


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_each_system_runs_each_task_once(tmp_path, monkeypatch):
    monkeypatch.setenv("ONCEKEEPER_REDIS", subprocess.check_output([TOOLS / "get-redis"], text=True).strip())
    systems = ["containers", "remote", "celery"]
    words = [f"--system={each}" for each in systems] + ["--case=uneven", "--case=fleet-5"]
    found = oncekeeper(tmp_path, "bench", "--quick", "--side-by-side", "--peers", sys.executable, *words)
    effects = [
        {system: [one["effects"] for one in rounds] for system, rounds in row["samples"]["rounds"].items()}
        for row in found["rows"]
    ]
    assert effects == [{system: [110] for system in systems}, {"containers": [60]}]
