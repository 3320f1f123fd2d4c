"""The parts of tests/celery_differential/drawn that need no broker."""

import json
import re
from itertools import product

import pytest

from tests.celery_differential.drawn.drawing import PLACES, POOLS, VERSIONS, draw
from tests.celery_differential.drawn.judge import INTENDED, differences, spare_connections
from tests.celery_differential.drawn.series import verdicts_in
from tests.support.programs import ROOT

CASE = {"place": "postgresql", "pool": "gevent", "slots": [12, 2]}


@pytest.mark.parametrize("first", [0, 1234])
def test_75_seeds_in_a_row_have_each_version_with_each_pool_and_place(first):
    drawn = {(each["version"], each["pool"], each["place"]) for each in map(draw, range(first, first + 75))}
    assert drawn == set(product(VERSIONS, POOLS, PLACES))


def test_a_seed_always_gives_the_same_case_and_json_keeps_it():
    assert json.loads(json.dumps(draw(7))) == draw(7)


def test_each_older_version_has_a_lock():
    assert sorted(each.stem for each in ROOT.glob("tools/celery/[0-9]*.lock")) == list(VERSIONS[:-1])


def test_the_manual_has_the_row_of_each_intended_difference():
    page = (ROOT / "docs/start/from-celery.md").read_text()
    table = page.partition("## What differs")[2].partition("\n## ")[0]
    assert {"connections", *(each.row for each in INTENDED)} <= set(re.findall(r"(?m)^\| (.*?) \|", table))


@pytest.mark.parametrize(
    ("aspect", "redis", "ours", "count"),
    [
        ("1 crowd: most at once", 5, 5, 0),
        ("1 crowd: most at once", 5, 1, 1),
        ("1 crowd: connections", [7, 9], [4, 24], 0),
        ("1 crowd: connections", [7, 9], [4, 25], 1),
        ("2 restart: sent before its revoke, effects", 1, 0, 0),
        ("2 restart: sent before its revoke, effects", 1, 1, 1),
        ("2 restart: id of an old revoke, effects", 1, 0, 1),
        ("2 restart: error", "not in time", "not in time", 2),
    ],
)
def test_only_intended_differences_pass(aspect, redis, ours, count):
    assert len(differences(CASE, {aspect: redis}, {aspect: ours})) == count


def test_only_a_pool_without_processes_on_nodes_may_keep_a_connection_for_each_slot():
    changes = ({}, {"place": "nodes", "pool": "prefork"}, {"place": "nodes"})
    assert [spare_connections(CASE | each) for each in changes] == [12, 12, 26]


def test_what_only_one_side_has_seen_is_a_difference():
    assert len(differences(CASE, {"a": 1}, {"b": 1})) == 2


def test_a_series_knows_the_verdicts_of_an_earlier_run(tmp_path):
    assert verdicts_in(tmp_path) == {}
    (tmp_path / "verdicts.jsonl").write_text('{"seed": 3, "differences": []}\n')
    assert verdicts_in(tmp_path) == {3: {"seed": 3, "differences": []}}
