"""Drawn workflows on real nodes with Kafka, while nodes and brokers are killed."""

import pytest

from tests.support.broker_kills import mortal_brokers
from tests.support.drawn_on_nodes import faults_on_nodes, saga_faults_on_nodes
from tests.support.kafka_broker import delete_topics, unique_prefix
from tests.support.searches import first

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    with mortal_brokers(tmp_path_factory.mktemp("brokers")) as made:
        yield made


@pytest.fixture
def url(brokers):
    """Of a new log. The test must kill some of its brokers."""
    prefix = unique_prefix()
    before = brokers.count
    yield f"kafka://{brokers.kafka.bootstrap()}/{prefix}"
    print(f"{brokers.count - before} brokers were killed")
    assert brokers.count > before
    delete_topics(brokers.kafka.bootstrap(), prefix)


@pytest.mark.search  # the next test has workflows under these faults, and tests/cluster has this comparison
@pytest.mark.parametrize("kind", ["nodes", "https"])
def test_results_and_effects_are_those_of_plain_python(url, brokers, kind, tmp_path, monkeypatch):
    faults, effects = faults_on_nodes(
        tmp_path, monkeypatch, url, kind, runs=8, strikes=4, other_faults=brokers.meanwhile
    )
    print(f"{effects[1]} effects happened once")
    assert (faults, effects.keys()) == ([], {1})


@pytest.mark.parametrize("kind", first(1, ["https", "nodes"]))
def test_cancels_and_retries_leave_no_effect_doubled_or_not_undone(url, brokers, kind, tmp_path, monkeypatch):
    faults, states = saga_faults_on_nodes(
        tmp_path, monkeypatch, url, kind, range(3_300, 3_308), strikes=2, other_faults=brokers.meanwhile
    )
    print(states)
    assert (faults, "cancelled" in states) == ([], True)
