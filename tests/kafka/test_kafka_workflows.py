"""Drawn workflows on real nodes with Kafka, under faults."""

import pytest

from tests.support.drawn_on_nodes import faults_on_nodes


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_results_and_effects_are_those_of_plain_python(kafka, prefix, tmp_path, monkeypatch):
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    faults, effects = faults_on_nodes(tmp_path, monkeypatch, url, "nodes", runs=160, strikes=8)
    print(f"{effects[1]} effects happened once")
    assert (faults, effects.keys()) == ([], {1})
