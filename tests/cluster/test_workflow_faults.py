"""Drawn workflows on real nodes under faults. tests/kafka/test_kafka_workflows.py has the same on Kafka."""

from contextlib import nullcontext

import pytest

from tests.support.drawn_on_nodes import faults_on_nodes, saga_faults_on_nodes
from tests.support.postgres import running_postgres


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("log", "kind"),
    [
        ("embedded", "nodes"),
        pytest.param("postgresql", "nodes", marks=pytest.mark.search),
        pytest.param("postgresql", "remote", marks=pytest.mark.search),
        ("postgresql", "diskless"),
    ],
)
def test_results_and_effects_are_those_of_plain_python(tmp_path, monkeypatch, log, kind):
    with nullcontext() if log == "embedded" else running_postgres() as port:
        url = f"postgresql://postgres@127.0.0.1:{port}/postgres" if port else log
        faults, effects = faults_on_nodes(tmp_path, monkeypatch, url, kind, runs=96, strikes=6)
    print(f"{effects[1]} effects happened once")
    assert (faults, effects.keys()) == ([], {1})


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("kind", "first"),
    [
        pytest.param("nodes", 3_000, marks=pytest.mark.search),
        ("remote", 3_100),
        pytest.param("diskless", 3_200, marks=pytest.mark.search),
    ],
)
def test_cancels_and_retries_leave_no_effect_doubled_or_not_undone(tmp_path, monkeypatch, kind, first):
    with nullcontext() if kind == "nodes" else running_postgres() as port:
        url = f"postgresql://postgres@127.0.0.1:{port}/postgres" if port else "embedded"
        faults, states = saga_faults_on_nodes(
            tmp_path, monkeypatch, url, kind, range(first, first + 34), strikes=2
        )
    print(states)
    assert (faults, "cancelled" in states) == ([], True)
