"""An offset that the brokers have not told is never taken for the end of a partition."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest
from confluent_kafka import OFFSET_INVALID

from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka import admin
from oncekeeper.log.kafka.names import parse_url
from oncekeeper.log.kafka.settings import KafkaSettings

PLACES = [("t", 0), ("t", 1)]


def admin_with(monkeypatch, answers):
    """``answers``: the offsets of both partitions, for one question after the other."""

    def list_offsets(wanted, request_timeout):
        futures = {place: Future() for place in wanted}
        for future, offset in zip(futures.values(), answers.pop(0), strict=True):
            future.set_result(SimpleNamespace(offset=offset))
        return futures

    client = SimpleNamespace(list_offsets=list_offsets, list_topics=lambda timeout: None, poll=lambda _: 0)
    monkeypatch.setattr(admin, "AdminClient", lambda *_, **__: client)
    return admin.Admin(parse_url("kafka://broker:9092/t"), KafkaSettings())


def test_a_partition_without_a_leader_is_asked_again(monkeypatch):
    asking = admin_with(monkeypatch, [(3, OFFSET_INVALID), (3, 8)])
    assert asking.ends(PLACES) == {("t", 0): 3, ("t", 1): 8}


def test_it_is_an_error_if_no_leader_comes(monkeypatch):
    monkeypatch.setattr(admin, "ASK_S", 0)
    with pytest.raises(LogUnusable, match="offsets of t: a leader does not answer"):
        admin_with(monkeypatch, [(OFFSET_INVALID, 0)]).lows(PLACES)
