"""The faults of a managed database, each by itself, and the judge of their tasks."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice

import pytest

from oncekeeper.chaos.harness.set_ups import SetUp
from oncekeeper.chaos.managed.judge import (
    LostTime,
    S,
    WatchedTask,
    can_have_run_unseen,
    faults_of_effects,
    may_stay_undone,
)
from oncekeeper.chaos.managed.rounds import FAULTS, drawn
from oncekeeper.chaos.scenarios.database_faults import with_faults
from oncekeeper.chaos.scenarios.run import ScenarioPlan, play
from tests.support.programs import tool
from tests.support.searches import each_once

RESTORE = LostTime(kept_ns=100 * S, back_ns=200 * S, loses_submits=True, reached_ns=200 * S)
SWITCHOVER = LostTime(kept_ns=100 * S, back_ns=200 * S, loses_submits=False, reached_ns=200 * S)
BEHIND_POOLER = replace(RESTORE, reached_ns=215 * S)


def task(handler, at, delay=0, starts=(), effects=()):
    times = ([each * S for each in starts], [each * S for each in effects])
    return WatchedTask(2, handler, at * S, at * S + 1, (at + delay) * S, *times)


@pytest.mark.parametrize(
    ("one", "lost", "may_be_in_doubt", "may_be_undone"),
    [
        pytest.param(task("push", 150), None, False, False, id="a fault that loses nothing"),
        pytest.param(task("order", 50), RESTORE, True, False, id="waits in the backup"),
        pytest.param(task("push", 50), RESTORE, True, True, id="waits in the backup, and may be skipped"),
        pytest.param(task("order", 50, starts=[50], effects=[51]), RESTORE, False, False, id="ended before"),
        pytest.param(task("push", 50, delay=500), RESTORE, False, False, id="was not due"),
        pytest.param(task("order", 150), RESTORE, True, True, id="submitted in the lost time"),
        pytest.param(task("order", 150), SWITCHOVER, True, False, id="submitted before a switchover"),
        pytest.param(task("push", 201), RESTORE, False, False, id="submitted to the new database"),
        pytest.param(task("order", 195, delay=15), RESTORE, False, True, id="due after the restore"),
        pytest.param(task("order", 195, delay=15), BEHIND_POOLER, True, True, id="due before any login"),
        pytest.param(task("push", 201), BEHIND_POOLER, False, False, id="submitted before any login"),
        pytest.param(task("receipt", 300), RESTORE, False, False, id="receipt of a later order"),
    ],
)
def test_a_fault_excuses_only_what_no_system_could_prevent(one, lost, may_be_in_doubt, may_be_undone):
    assert (can_have_run_unseen(one, lost), may_stay_undone(one, lost)) == (may_be_in_doubt, may_be_undone)


def test_a_second_effect_and_an_early_start_are_faults():
    assert faults_of_effects(task("pay", 10, delay=5, starts=[12, 16], effects=[13, 17])) == [
        "pay(2) took effect 2 times",
        "pay(2) started before it was due",
    ]


def test_each_fault_is_drawn_before_one_comes_again():
    assert sorted(islice(drawn(seed=1, duration_s=3600), len(FAULTS))) == sorted(FAULTS)


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("faults", "set_up"),
    each_once(
        ["blocked_commits base_backup_without_containers", "all_links_silent"],
        [SetUp.POSTGRESQL, SetUp.PGBOUNCER],
    ),
)
def test_containers_outlast_faults_of_their_database(faults, set_up, tmp_path, monkeypatch):
    monkeypatch.setenv("ONCEKEEPER_POSTGRES", tool("get-postgres"))
    monkeypatch.setenv("ONCEKEEPER_PGBOUNCER", tool("get-pgbouncer"))
    run = play(with_faults(*faults.split()), ScenarioPlan(set_up=set_up), logs=tmp_path)
    assert run.wrong == []
    assert run.history.effects
