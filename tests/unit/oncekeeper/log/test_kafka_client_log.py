"""What a node's log says while a Kafka broker is down."""

from __future__ import annotations

import logging

import pytest

from oncekeeper.log.kafka.client_log import ClientLog


def failure(broker: str, why: str, after_ms: int) -> tuple[str, str, str]:
    """As librdkafka's Python client logs it."""
    return (
        "%s %s",
        "FAIL",
        f"[rdkafka#consumer-1] [thrd:{broker}]: {broker}: {why} (after {after_ms}ms in state UP)",
    )


def test_an_outage_is_logged_when_it_begins_once_a_minute_and_when_it_has_ended(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "oncekeeper.kafka")
    now = [0.0]
    log = ClientLog(lambda: now[0])
    said = []
    for tick in range(2_000):  # 100 s, twenty errors a second
        now[0] = tick / 20
        broker = "k1:9092/bootstrap" if tick % 2 else "k1:9092/1"
        log.logger.error(*failure(broker, "Connection refused", tick % 7))
        log.report_recovered()
        said += [(now[0], record.getMessage()) for record in caplog.records]
        caplog.clear()
    assert [at for at, _ in said] == [0.0, 60.0]
    log.logger.error(*failure("k1:9092/1", "Authentication failed", 1))
    log.logger.error(*failure("k2:9092/2", "Connection refused", 1))
    log.logger.warning("%s %s", "SESSTMOUT", "[rdkafka#consumer-1] [thrd:main]: the session timed out")
    assert len(caplog.records) == 3
    caplog.clear()
    now[0] += 10
    log.report_recovered()
    log.report_recovered()
    assert [record.getMessage() for record in caplog.records] == [
        "k1:9092: no error for 10 s, after 2001 in 100 s",
        "k2:9092: no error for 10 s, after 1 in 0 s",
    ]
