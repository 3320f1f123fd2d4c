"""The bench on real nodes, as small as it goes: whole, and of the shape that programs read. Never how fast."""

import pytest

from oncekeeper.chaos.bench.app import find_effect
from oncekeeper.chaos.bench.effect_files import NUMBER
from oncekeeper.chaos.bench.memory import measure
from oncekeeper.chaos.bench.run import GROUPS
from oncekeeper.chaos.bench.workers.load import finished_between
from tests.support.cli_shop import oncekeeper


@pytest.mark.nightly
def test_every_figure_has_its_samples_and_every_task_took_effect_once(tmp_path):
    groups = ("tasks", "latency", "rest", "size", "failover")
    only = [word for group in groups for word in ("--only", group)]
    found = oncekeeper(tmp_path, "bench", "--quick", "--tasks", "2000", *only, "--dir", str(tmp_path))
    assert set(found) == {"format", "machine", "load", "plan", "rows", "wall_s"}
    assert all(set(row) == {"group", "what", "reach", "measured", "met", "samples"} for row in found["rows"])
    assert {(row["reach"], row["met"]) for row in found["rows"]} == {("", None)}
    rows = {group: [row["samples"] for row in found["rows"] if row["group"] == group] for group in groups}
    assert [len(samples) for samples in rows.values()] == [4, 2, 2, 3, 3]
    plan = found["plan"]
    for samples, tasks in zip(rows["tasks"], (2000, 2000, 1000, 1000), strict=True):
        (only_round,) = samples["rounds"]
        assert only_round["tasks"] == tasks
        assert set(only_round["cpu_us_a_task"]) == {"client", "nodes", "workers"}
    assert all(len(row["ms"]) == plan["latency_s"] * plan["latency_per_s"] for row in rows["latency"])
    assert sorted(rows["rest"][0]) == ["n1", "n2", "n3"]
    assert all(row["disk_bytes"] > 0 and row["network_bytes"] > 0 for row in rows["size"])
    for row in rows["failover"]:
        assert len(row["s"]) == plan["kills"]
        assert min(row["s"]) > 0
    (kept,) = tmp_path.iterdir()
    # 200 to warm up twice, and the rounds: outside of the system stands each number once.
    numbers = (kept / "effects").read_bytes()
    assert sorted(number for (number,) in NUMBER.iter_unpack(numbers)) == list(range(200 + 6000 + 200 + 2000))


@pytest.mark.nightly
def test_remote_workers_and_stand_ins_are_measured_and_run_each_task_once(tmp_path):
    small = ("--quick", "--tasks", "2000", "--stand-ins", "3", "--nodes", "1", "--dir", str(tmp_path))
    found = oncekeeper(tmp_path, "bench", "--only", "workers", *small)
    latency, start, memory, *rows = (row["samples"] for row in found["rows"])
    assert len(start["s"]) == 1
    assert 0 < memory["pss_mb"] < memory["rss_mb"]
    assert 0 < memory["alone_mb"] < memory["rss_mb"]
    assert [len(latency[side]["ms"]) for side in ("own", "remote")] == [400, 400]
    real = [(2, None), (2, 40), (None, 1000), (1, 20)]
    stand_ins = [(3, None), (3, None), (3, 60)]
    assert [(row.get("workers"), row.get("tasks")) for row in rows] == real + stand_ins
    (kept,) = tmp_path.iterdir()
    numbers = (kept / "effects").read_bytes()
    assert sorted(number for (number,) in NUMBER.iter_unpack(numbers)) == list(range(100 + 1000))


@pytest.mark.nightly
def test_rules_for_values_are_measured_beside_tasks_without_them(tmp_path):
    small = ("--quick", "--tasks", "1000", "--nodes", "1", "--dir", str(tmp_path))
    rows = [row["samples"] for row in oncekeeper(tmp_path, "bench", "--only", "values", *small)["rows"]]
    rates = rows[:6]
    (following, *waits) = rows[6:12]
    backlogs = rows[12:]
    assert [row["rounds"][0]["tasks"] for row in rates[3:]] == [500] * 3
    assert [row["of_keys"] for row in rates[::3]] == [1, 1]
    assert (len(following["next_ms"]), len(following["plain_ms"])) == (1, 1)
    assert [len(row["rounds"]) for row in waits] == [1] * 5
    assert [0 < row["paused_mb"] <= row["running_mb"] for row in backlogs] == [True, True]


def test_a_task_counts_with_the_part_of_its_run_that_is_measured():
    ran = [(0, 0, 100), (1, 50, 150), (2, 150, 250), (3, 275, 375), (4, 300, 400)]
    assert finished_between(ran, 100, 300) == 0.5 + 1 + 0.25


@pytest.mark.parametrize("kind", ["ranges", "keyed"])
@pytest.mark.nightly
def test_the_executed_set_is_filled_and_looked_up(kind):
    found = measure(kind, 60_000)
    # Of the range ids one in 50,000 stays open.
    assert found["ids"] == {"ranges": 59_999, "keyed": 60_000}[kind]
    assert all(len(ms) == 300 for ms in found["lookup_ms"].values())


def test_a_group_that_does_not_exist_is_refused_by_name(tmp_path):
    refused = oncekeeper(tmp_path, "bench", "--only", "speed", expect=2)
    assert refused["error"] == f"only=speed is none of {', '.join(GROUPS)}"


def test_the_check_finds_records_only_where_a_record_can_begin(tmp_path):
    path = tmp_path / "effects"
    assert not find_effect(path, 1)
    path.write_bytes(NUMBER.pack(1 << 8) + NUMBER.pack(2))
    assert [find_effect(path, number) for number in (1 << 8, 2, 1, 3)] == [True, True, False, False]


@pytest.mark.nightly
def test_searches_find_what_the_bench_has_stored(tmp_path):
    found = oncekeeper(tmp_path, "bench", "--quick", "--tasks", "2000", "--only", "search", "--nodes", "1")
    assert [len(row["samples"]["page_ms"]) for row in found["rows"]] == [1] * 6


@pytest.mark.nightly
def test_an_aged_node_is_measured_and_its_start_needs_hardly_more_memory_than_its_run(tmp_path):
    start, turns = (
        row["samples"] for row in oncekeeper(tmp_path, "bench", "--quick", "--only", "aged")["rows"]
    )
    assert 0 < start["start_mb"] <= 1.2 * start["running_mb"]
    assert turns["snapshot_mb"] > 10
    assert turns["loop_ms"]["max"] > 0


@pytest.mark.nightly
def test_starved_nodes_are_measured_and_run_no_task_twice(tmp_path):
    small = ("--tasks", "2000", "--seconds", "0.5", "--nodes", "1", "--dir", str(tmp_path))
    *rates, losses = (
        row["samples"] for row in oncekeeper(tmp_path, "bench", "--only", "starved", *small)["rows"]
    )
    assert [set(each) for each in rates] == [{"tasks_s", "cores"}] * 5
    assert set(losses) == {"leases_lost", "term"}
    (kept,) = tmp_path.iterdir()
    numbers = list(NUMBER.iter_unpack((kept / "effects").read_bytes()))
    assert len(numbers) == len(set(numbers)) > 0
