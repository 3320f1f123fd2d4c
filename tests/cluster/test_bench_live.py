"""Live traffic, in the bench and in examples/compare: every case runs, and the count is right. Never how fast."""

import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

import pytest

from oncekeeper.chaos.bench.busy.cases import CASES as BUSY_CASES
from oncekeeper.chaos.bench.counting import Inexact
from oncekeeper.chaos.bench.effect_files import START
from oncekeeper.chaos.bench.live.cases import CASES, LiveCase
from oncekeeper.chaos.bench.live.traffic import SENDER_TASKS_MAX, LiveTraffic
from oncekeeper.cli.output import CliError
from tests.support.cli_shop import oncekeeper
from tests.support.programs import tool
from tests.support.reference.commands import commands

COMPARE = Path(__file__).parents[2] / "examples" / "compare"

# A task system that runs each task in its submit. ``way`` says what it does wrong with the first task of each
# sender that is measured.
SYSTEM = f"""
import os, struct, time

file = os.open(os.environ["EFFECTS"], os.O_WRONLY | os.O_APPEND)

def connect(way):
    def submit(number, sent_ns, note):
        numbers = [number]
        if number % {SENDER_TASKS_MAX} == 1:
            if way == "raises":
                raise OSError("the disk is full")
            numbers = {{"": [number], "loses": [], "doubles": [number] * 2, "swaps": [number - 1]}}[way]
        for each in numbers:
            os.write(file, struct.pack("{START.format}", each, sent_ns, time.monotonic_ns()))
        time.sleep(0.001)
    return submit

async def connect_async(way):
    async def submit(*arguments):
        connect(way)(*arguments)
    return submit
"""


@pytest.fixture
def traffic(tmp_path):
    (tmp_path / "system.py").write_text(SYSTEM)
    environment = {**os.environ, "PYTHONPATH": str(tmp_path), "EFFECTS": str(tmp_path / "effects")}
    return LiveTraffic(sys.executable, "system", environment, tmp_path / "effects", list, stall_s=0.05)


def tasks_by_sender(path):
    numbers = [number for number, _, _ in START.iter_unpack(path.read_bytes())]
    assert len(set(numbers)) == len(numbers)
    return Counter(number // SENDER_TASKS_MAX for number in numbers)


@pytest.mark.parametrize("is_async", [False, True])
def test_each_sender_of_each_program_submits_and_only_its_first_task_is_not_measured(
    traffic, tmp_path, is_async
):
    found = traffic.run(LiveCase("", programs=2, senders=3, is_async=is_async), 0.02)
    senders = tasks_by_sender(tmp_path / "effects")
    assert len(senders) == 6
    assert min(senders.values()) >= 2
    assert found["tasks"] == senders.total() - 6


def test_a_paced_sender_submits_no_more_than_its_rate(traffic):
    assert 1 <= traffic.run(LiveCase("", programs=1, per_s=20), 0.1)["tasks"] <= 2


@pytest.mark.parametrize(
    ("way", "error", "said"),
    [
        ("loses", Inexact, "2 are lost"),
        ("doubles", Inexact, "2 tasks took effect twice"),
        ("swaps", Inexact, "2 tasks took effect twice"),  # as many effects as tasks
        ("raises", CliError, "the disk is full"),
    ],
)
def test_a_task_that_is_lost_doubled_or_refused_fails_the_run(traffic, way, error, said):
    with pytest.raises(error, match=said):
        traffic.run(LiveCase("", programs=2, way=way), 0.02)


def test_an_effect_that_comes_again_after_its_run_is_found(traffic, tmp_path):
    traffic.run(LiveCase("", programs=1), 0.02)
    traffic.check_total()
    with (tmp_path / "effects").open("ab") as file:
        file.write((tmp_path / "effects").read_bytes()[-START.size :])
    with pytest.raises(Inexact, match="1 tasks took effect twice"):
        traffic.check_total()


@pytest.mark.nightly
def test_each_case_runs_on_real_nodes_and_each_task_took_effect_once(tmp_path):
    chosen = [word for case in reversed(CASES) for word in ("--case", case)]
    found = oncekeeper(tmp_path, "bench", *chosen, "--seconds", "0.1", "--dir", str(tmp_path))
    assert [(row["group"], row["samples"]["case"]) for row in found["rows"]] == [
        ("live", each) for each in CASES
    ]
    rest, *others = (row["samples"] for row in found["rows"])
    assert rest["processes"] >= 6  # three nodes, and a worker of each
    (kept,) = tmp_path.iterdir()
    counts = [count - 1 for _, count in sorted(tasks_by_sender(kept / "live").items())]
    del counts[: 1 + 8]  # the task before the rest, and the programs that warm up
    for samples in others:
        case = CASES[samples["case"]]
        assert samples["tasks"] == sum(counts.pop(0) for _ in range(case.programs * case.senders)) > 0
    assert counts == []


@pytest.mark.parametrize(
    ("option", "value", "said"),
    [
        ("--case", "nine", f"case=nine is none of {', '.join([*CASES, *BUSY_CASES])}"),
        ("--seconds", "601", "seconds=601 must be from 0.1 to 600"),
        ("--rounds", "0", "rounds=0 must be from 1 to 100"),
    ],
)
def test_a_bad_option_is_refused_by_name(tmp_path, option, value, said):
    assert oncekeeper(tmp_path, "bench", option, value, expect=2)["error"] == said


def test_the_help_and_the_manual_name_every_case():
    (option,) = (each for each in commands()["bench",].params if "--case" in each.opts)
    assert option.help.endswith(f"Of live traffic: {', '.join(CASES)}. Of busy: {', '.join(BUSY_CASES)}.")
    page = (COMPARE.parents[1] / "docs/reference/performance.md").read_text("utf-8")
    assert [case for case in (*CASES, *BUSY_CASES) if f"`{case}`" not in page] == []


def python(*words, **more):
    done = subprocess.run([sys.executable, *words], cwd=COMPARE, capture_output=True, text=True, **more)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_comparison_divides_our_median_by_that_of_the_best_durable_and_the_best_other_system():
    def rounds(p99_ms, *rates):
        return [{"tasks_s": rate, "submit_p50_ms": 1, "submit_p99_ms": p99_ms} for rate in rates]

    measured = {
        "eight": {
            "oncekeeper": rounds(4, 900, 600, 100),
            "dramatiq-sync": rounds(16, 200),
            "pgqueuer": rounds(8, 100, 100, 5000),
            "taskiq": rounds(2, 400),
            "celery": rounds(1, 300),
        },
        "keys": {"oncekeeper": rounds(4, 100)},
    }
    program = "import json, live; print(*live.tables(json.loads(input())), sep='\\n')"
    assert python("-c", program, input=json.dumps(measured)).strip().splitlines()[-3:] == [
        "| oncekeeper | eight programs, tasks/s | 600 | 200 (dramatiq-sync) | 3.00 | 400 (taskiq) | 1.50 |",
        "| oncekeeper | their submit, p99, ms | 4.00 | 8.00 (pgqueuer) | 0.50 | 1.00 (celery) | 4.00 |",
        "| oncekeeper | eight programs, with keys, tasks/s | 100 | 200 (dramatiq-sync) | 0.50 | 400 (taskiq) | 0.25 |",  # noqa: E501
    ]


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "is_whole", [False, pytest.param(True, marks=pytest.mark.search)], ids=["few", "all"]
)
def test_the_comparison_runs_live_traffic_on_each_system(is_whole):
    """Our own environment has the few. For all, the comparison installs the other systems."""
    systems = ["celery-sync", "oncekeeper-celery-worker", "oncekeeper-container"]
    options = ["--peers", sys.prefix, *(f"--system={each}" for each in systems)]
    if is_whole:
        systems = python("-c", "import live; print(*live.SYSTEMS)").split()
        options = []
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)  # PostgreSQL does not run as root
        options += ["--case", "eight", "--rounds", "1", "--seconds", "0.1", "--json", f"{folder}/found.json"]
        said = python("compare.py", *options, "--dir", folder, "--redis", tool("get-redis"))
        found = json.loads(Path(folder, "found.json").read_text())["live"]["eight"]
    assert list(found) == systems
    for system, (figures,) in found.items():
        assert figures["tasks"] >= 8
        assert f"\n| {system} | " in said
