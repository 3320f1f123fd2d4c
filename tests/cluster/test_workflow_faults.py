"""Drawn workflows on real nodes under faults. tests/kafka/test_kafka_workflows.py has the same on Kafka."""

import time
from contextlib import nullcontext, suppress
from functools import partial

import pytest

from oncekeeper import OncekeeperError
from oncekeeper.chaos.harness.waiting import eventually
from tests.support import drawn_workflows as drawn
from tests.support.drawn_on_nodes import DAY_S, faults_on_nodes, running, saga_faults_on_nodes
from tests.support.postgres import running_postgres, running_server

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
search = partial(pytest.param, marks=pytest.mark.search)


@pytest.mark.parametrize(
    ("log", "kind", "runs"),
    [
        ("embedded", "nodes", 24),
        search("embedded", "nodes", 160),
        search("postgresql", "nodes", 160),
        search("postgresql", "remote", 160),
        search("postgresql", "diskless", 160),
    ],
)
def test_results_and_effects_are_those_of_plain_python(tmp_path, monkeypatch, log, kind, runs):
    with nullcontext() if log == "embedded" else running_postgres() as port:
        url = f"postgresql://postgres@127.0.0.1:{port}/postgres" if port else log
        faults, effects = faults_on_nodes(tmp_path, monkeypatch, url, kind, runs, strikes=6)
    print(f"{effects[1]} effects happened once")
    assert (faults, effects.keys()) == ([], {1})


@pytest.mark.parametrize(
    ("kind", "seeds"),
    [
        ("remote", range(3_100, 3_110)),
        ("diskless", range(3_200, 3_210)),
        search("nodes", range(3_000, 3_034)),
        search("remote", range(3_110, 3_144)),
        search("diskless", range(3_210, 3_244)),
    ],
    ids=str,
)
def test_cancels_and_retries_leave_no_effect_doubled_or_not_undone(tmp_path, monkeypatch, kind, seeds):
    with nullcontext() if kind == "nodes" else running_postgres() as port:
        url = f"postgresql://postgres@127.0.0.1:{port}/postgres" if port else "embedded"
        faults, states = saga_faults_on_nodes(tmp_path, monkeypatch, url, kind, seeds, strikes=2)
    print(states)
    assert (faults, "cancelled" in states) == ([], True)


def test_a_stream_is_whole_after_the_log_was_away_for_over_a_minute(tmp_path, monkeypatch):
    with running_server() as server:
        url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        with running(drawn, tmp_path, monkeypatch, url, "nodes"):
            (gate := tmp_path / "effects" / "gate").touch()
            trial = drawn.Trial(2, DAY_S, [[["emit"], ["step", "works"]]])

            def has_ended():
                with suppress(OncekeeperError):  # it is done again
                    trial.tend()
                return trial.is_over

            trial.tend()
            eventually("the step runs", gate.with_name("at-gate").exists, seconds=60)
            server.kill()
            gate.unlink()
            time.sleep(75)
            server.start()
            eventually("the run has ended", has_ended, seconds=120)
            assert trial.faults() == []
