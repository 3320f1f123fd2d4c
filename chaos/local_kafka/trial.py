"""A task log for a trial, which is a run of the demo or the bench. The log is embedded, in PostgreSQL, or on Kafka.
For Kafka, the trial starts a new broker or uses an existing one.

A new broker has its data in the trial's directory. It can be killed and restarted, and ends with the trial. If the
URL of an existing broker has no prefix for topics, the trial generates a prefix, and deletes its topics at the end.
In PostgreSQL, a trial has a schema of its own, and deletes it at the end.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from oncekeeper.chaos.local_kafka.broker import Broker, started
from oncekeeper.errors import LogUnusable
from oncekeeper.log.plugins import LogAddress, plugin_of
from oncekeeper.log.postgresql.urls import is_postgres, split_schema
from oncekeeper.node.cluster.config import ConfigError
from oncekeeper.node.cluster.settings import check_log as check_place

EMBEDDED = "embedded"
KAFKA = "kafka"
ANSWER_S = 30.0
GONE_S = 3.0  # if the broker does not answer for this long, its topics are not deleted


@dataclass(frozen=True, slots=True)
class Trial:
    url: str = EMBEDDED
    broker: Broker | None = None
    """The broker that was started for this trial, if there is one. The trial may kill it."""

    @property
    def is_kafka(self) -> bool:
        return self.url.startswith(f"{KAFKA}:")

    @property
    def log_settings(self) -> dict[str, Any]:
        """Returns the settings of the log, for ``oncekeeper.node.cluster.directory.create``."""
        return {"log": self.url}


def check_log(log: str) -> None:
    """Raises ConfigError if a trial cannot use this log. Opens nothing."""
    if log == EMBEDDED:
        return
    if is_postgres(log):
        check_place(LogAddress(url=log, directory=Path()))
        return
    if log != KAFKA and not log.startswith(f"{KAFKA}://"):
        raise ConfigError(
            f"log={log.partition(':')[0]!r} must be {EMBEDDED}, {KAFKA}, kafka://HOST:PORT[,…][/PREFIX], or "
            "postgresql://USER@HOST/DATABASE",
            "log",
        )
    try:
        plugin_of(f"{KAFKA}:")  # raises now if the Kafka client is not installed
        if log != KAFKA:
            from oncekeeper.log.kafka.names import parse_url

            parse_url(log)
    except LogUnusable as error:
        raise ConfigError(str(error), "log") from error


@contextlib.contextmanager
def trial_log(log: str, home: Path, name: str) -> Iterator[Trial]:
    """Opens the log of a trial. ``home`` is the directory for the data of a new broker. The generated name of the
    schema, or prefix of the topics, begins with ``name``."""
    check_log(log)
    if log == EMBEDDED:
        yield Trial()
    elif is_postgres(log):
        schema = f"{name}_{secrets.token_hex(4)}"
        try:
            yield Trial(f"{log}{'&' if '?' in log else '?'}schema={schema}")
        finally:
            _drop_schema(log, schema)
    elif log == KAFKA:
        kafka = started(home)
        try:
            yield Trial(f"kafka://{kafka.bootstrap()}/{name}", kafka.brokers[1])
        finally:
            kafka.kill()
    elif "/" in log.removeprefix(f"{KAFKA}://").rstrip("/"):
        yield Trial(log)
    else:
        prefix = f"{name}-{secrets.token_hex(4)}"
        try:
            yield Trial(f"{log.rstrip('/')}/{prefix}")
        finally:
            _delete_topics(log, prefix)


def _drop_schema(log: str, schema: str) -> None:
    import psycopg

    with psycopg.connect(split_schema(log)[0], autocommit=True) as connection:
        connection.execute(f'DROP SCHEMA IF EXISTS "{schema}" CASCADE'.encode())


def _delete_topics(log: str, prefix: str) -> None:
    """Deletes the trial's topics. Ignores errors: the broker may be gone, and nobody else uses this prefix."""
    from confluent_kafka import KafkaException
    from confluent_kafka.admin import AdminClient

    from oncekeeper.log.kafka.names import parse_url
    from oncekeeper.log.kafka.settings import load

    with contextlib.suppress(KafkaException, LogUnusable):
        quiet = logging.Logger("oncekeeper.chaos.local_kafka.trial", logging.CRITICAL)
        client = AdminClient(load().admin(parse_url(log).servers), logger=quiet)
        names = [topic for topic in client.list_topics(timeout=GONE_S).topics if topic.startswith(prefix)]
        for each in (client.delete_topics(names) if names else {}).values():
            each.result(ANSWER_S)
