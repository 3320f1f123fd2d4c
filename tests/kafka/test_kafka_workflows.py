"""Drawn workflows on real nodes with Kafka, under faults."""

import pytest

from tests.support.drawn_on_nodes import faults_on_nodes, saga_faults_on_nodes


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_results_and_effects_are_those_of_plain_python(kafka, prefix, tmp_path, monkeypatch):
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    faults, effects = faults_on_nodes(tmp_path, monkeypatch, url, "nodes", runs=160, strikes=8)
    print(f"{effects[1]} effects happened once")
    assert (faults, effects.keys()) == ([], {1})


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_cancels_and_retries_leave_no_effect_doubled_or_not_undone(kafka, prefix, tmp_path, monkeypatch):
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    faults, states = saga_faults_on_nodes(tmp_path, monkeypatch, url, "nodes", range(3_300, 3_316), strikes=2)
    print(states)
    assert (faults, "cancelled" in states) == ([], True)
