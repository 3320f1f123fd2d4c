"""Settings of librdkafka. Users may set all of them, except those with which tasks could be lost or run twice.

They come from three sources; a later one overrides those before it. First the cluster's configuration, which
anybody may read, so it has only ``acks``. Then a properties file that only its owner may read. Then the
environment, where ``ONCEKEEPER_KAFKA_SASL_PASSWORD`` is ``sasl.password``, for example.

No text that Oncekeeper writes has a secret in it: ``KafkaSettings.clean`` removes secrets from the messages of
libraries, and ``repr`` hides the values.
"""

from __future__ import annotations

import functools
import logging
import os
import re
import shlex
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from oncekeeper.encryption.private_files import exposure
from oncekeeper.errors import LogUnusable
from oncekeeper.text.text_files import BadText, text_of
from oncekeeper.text.variables import variable, variable_names

_log = logging.getLogger("oncekeeper.kafka")

FILE_VARIABLE = "ONCEKEEPER_KAFKA_PROPERTIES"
VARIABLE_PREFIX = "ONCEKEEPER_KAFKA_"
HIDDEN = "********"
# Kubernetes sets such variables in every pod for a service whose name begins with oncekeeper-kafka.
_OF_A_SERVICE = re.compile(r"_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_\d+_(TCP|UDP|SCTP)(_[A-Z]+)?)$")

_ENDS = "positions are committed when their tasks are settled, never by the client: a task could be lost"
_ONE_TRUTH = "the log itself decides this"
REFUSED: Mapping[str, str] = {
    "enable.auto.commit": _ENDS,
    "auto.commit.enable": _ENDS,
    "auto.commit.interval.ms": _ENDS,
    "enable.auto.offset.store": _ENDS,
    "offset.store.method": _ENDS,
    "auto.offset.reset": "a position out of range is an alarm; a reset would pass over tasks in silence",
    "group.id": "the consumer group is the prefix in the log's address",
    "group.instance.id": "a static member that starts again would be shut out by its former self",
    "group.protocol": "the protocol is found out from the broker",
    "transactional.id": "nodes of one name would shut each other out; the ledger makes tasks take effect once",
    "enable.idempotence": "it follows acks: on with all, off with 1",
    "enable.gapless.guarantee": _ONE_TRUTH,
    "message.timeout.ms": "send_timeout_ms says how long a send may take",
    "delivery.timeout.ms": "send_timeout_ms says how long a send may take",
    "delivery.report.only.error": "a send that is not confirmed would pass for stored",
    "enable.partition.eof": _ONE_TRUTH,
    "bootstrap.servers": "the brokers stand in the log's address",
    "metadata.broker.list": "the brokers stand in the log's address",
    "allow.auto.create.topics": "a topic that a broker makes by itself has the broker's retention",
    "plugin.library.paths": "no code is loaded by configuration",
    "interceptor.classes": "no code is loaded by configuration",
    "test.mock.num.brokers": "a simulated broker keeps nothing",
    "on_delivery": _ONE_TRUTH,
    "error_cb": _ONE_TRUTH,
}
_JAVA: Mapping[str, str] = {
    "sasl.jaas.config": "give sasl.username and sasl.password",
    "ssl.truststore.location": "give ssl.ca.location (a PEM file)",
    "ssl.truststore.password": "give ssl.ca.location (a PEM file)",
    "ssl.keystore.type": "give ssl.certificate.location and ssl.key.location (PEM files)",
}
# These characters are syntax in other file formats, but here a part of the value. They cause only a warning,
# because passwords may have them.
_NO_SYNTAX = (
    (re.compile(r"""^(["']).*\1$"""), "the quotes are"),
    (re.compile(r"\s#"), "# begins no comment here, but is"),
    (re.compile(r"\\([=:#!]|$)"), "the backslash escapes nothing here, but is"),
)
_SECRETS = {"sasl.oauthbearer.config"}  # the names of all other secrets have one of the following words
_SECRET_WORDS = ("password", "passphrase", "secret", "key.pem", "token")
_NO_SECRETS = {"sasl.oauthbearer.token.endpoint.url"}  # it sounds like a secret, but is an address
_PRODUCER = (
    "acks",
    "request.required.acks",
    "request.timeout.ms",
    "linger.ms",
    "queue.buffering.",
    "batch.",
    "compression.",
    "retries",
    "message.send.max.retries",
    "retry.backoff.",
    "partitioner",
    "sticky.partitioning.",
)
_CONSUMER = (
    "fetch.",
    "queued.",
    "check.crcs",
    "isolation.level",
    "max.poll.interval.ms",
    "max.partition.fetch.bytes",
    "session.timeout.ms",
    "heartbeat.interval.ms",
    "partition.assignment.strategy",
    "group.",
)


def is_secret(name: str) -> bool:
    """Whether a setting is a secret. For unknown settings the words in the name decide; it is better to hide too
    many."""
    return name in _SECRETS or (name not in _NO_SECRETS and any(word in name for word in _SECRET_WORDS))


def check(values: Mapping[str, str], source: str) -> None:
    """Raises LogUnusable, with the reason, for a setting with which tasks could be lost or run twice."""
    for name, value in values.items():
        if name in REFUSED:
            raise LogUnusable(f"{source}: kafka setting {name!r} cannot be set: {REFUSED[name]}")
        if name in _JAVA:
            raise LogUnusable(f"{source}: kafka setting {name!r} is one of Java's client: {_JAVA[name]}")
        shown = HIDDEN if is_secret(name) else value
        if name in ("acks", "request.required.acks") and value not in ("all", "-1", "1"):
            raise LogUnusable(
                f"{source}: kafka setting {name}={shown!r} must be 'all' or '1': "
                "with less a task counts as stored before any broker has it"
            )
        if name == "isolation.level" and value != "read_committed":
            raise LogUnusable(
                f"{source}: kafka setting {name}={shown!r} must be 'read_committed': "
                "tasks of a transaction that was rolled back would run"
            )


class KafkaSettings:
    """The settings for librdkafka's clients. ``str`` and ``repr`` hide secrets."""

    def __init__(self, values: Mapping[str, str] | None = None) -> None:
        self._values = {name: str(value) for name, value in (values or {}).items()}
        check(self._values, "settings")

    def __repr__(self) -> str:
        shown = {name: HIDDEN if is_secret(name) else value for name, value in sorted(self._values.items())}
        return f"KafkaSettings({shown})"

    def clean(self, text: str) -> str:
        """Returns ``text`` without the secrets of these settings."""
        for name, value in self._values.items():
            if is_secret(name) and value:
                text = text.replace(value, HIDDEN)
        return text

    @property
    def acks_all(self) -> bool:
        given = self._values.get("acks", self._values.get("request.required.acks", "all"))
        return given in ("all", "-1")

    def with_all_acks(self) -> KafkaSettings:
        kept = {name: value for name, value in self._values.items() if name != "request.required.acks"}
        return KafkaSettings(kept | {"acks": "all"})

    def get(self, name: str) -> str | None:
        return self._values.get(name)

    def admin(self, servers: str) -> dict[str, Any]:
        return self._base(servers, (*_PRODUCER, *_CONSUMER))

    def producer(self, servers: str) -> dict[str, Any]:
        return self._base(servers, _CONSUMER)

    def consumer(self, servers: str) -> dict[str, Any]:
        """Returns the settings for a consumer. The caller adds group.id, and settings that users may not set."""
        return {"check.crcs": "true", **self._base(servers, _PRODUCER)}

    def _base(self, servers: str, without: tuple[str, ...]) -> dict[str, Any]:
        # Leave out settings for producers, because the consumer would log a warning for each.
        given = {name: value for name, value in self._values.items() if not name.startswith(without)}
        return {
            "client.id": "oncekeeper",
            # Shorter timeouts for a broker that does not answer (the defaults are 60 s, 10 s, 30 s).
            "socket.timeout.ms": "10000",
            "reconnect.backoff.max.ms": "1000",
            "socket.connection.setup.timeout.ms": "5000",
            "allow.auto.create.topics": "false",
            **given,
            "bootstrap.servers": servers,
        }


def load(
    acks: str = "all",
    file: str | os.PathLike[str] | None = None,
    environ: Mapping[str, str] | None = None,
    without: Collection[str] = (),
) -> KafkaSettings:
    """Returns the settings of all three sources. ``file`` is read unless the environment names another one.
    ``without``: variables that are not meant for librdkafka."""
    values = {"acks": acks}
    names = [
        name for name in variable_names(environ) if name.startswith(VARIABLE_PREFIX) and name not in without
    ]
    if named := (FILE_VARIABLE in names and variable(FILE_VARIABLE, environ, refusal=LogUnusable)) or file:
        values |= read_file(Path(named))
    for name in names:
        if name != FILE_VARIABLE and not _OF_A_SERVICE.search(name):
            setting = name.removeprefix(VARIABLE_PREFIX).lower().replace("_", ".")
            values[setting] = variable(name, environ, refusal=LogUnusable, is_password=is_secret(setting))
            check({setting: values[setting]}, name)
            _warn_of_syntax(name, setting, values[setting])
    return KafkaSettings(values)


def read_file(file: Path) -> dict[str, str]:
    """Reads a properties file: each line is ``name=value``, or a comment that begins with ``#`` or ``!``.

    Raises LogUnusable with the file, the number of the line and the rule, but not the line itself, which may have a
    password.
    """
    try:
        with file.open("rb") as opened:
            if exposed := exposure(os.fstat(opened.fileno())):
                raise LogUnusable(f"{file}: {exposed}: it must be 0600 (chmod 600 {shlex.quote(str(file))})")
            lines = text_of(opened.read()).split("\n")
    except OSError as error:
        raise LogUnusable(f"{file}: {error.strerror}") from error
    except BadText as error:
        raise LogUnusable(f"{file}: {error}") from error
    values: dict[str, str] = {}
    for number, line in enumerate(lines, 1):
        if not (text := line.strip()) or text[0] in "#!":
            continue
        name, found, value = text.partition("=")
        name = name.strip()
        if name in _JAVA:
            check({name: ""}, str(file))  # now, because Java's settings often go on in the next line
        if not found or not name or len(name.split()) > 1:
            raise LogUnusable(f"{file}:{number}: a line must be NAME=VALUE, or a comment that begins with #")
        if name in values:
            raise LogUnusable(f"{file}:{number}: {name} stands here twice")
        values[name] = value.strip()
        _warn_of_syntax(f"{file}:{number}", name, values[name])
    check(values, str(file))
    return values


def _warn_of_syntax(source: str, name: str, value: str) -> None:
    for pattern, mark in _NO_SYNTAX:
        if pattern.search(value):
            _warn_once(f"{source}: {mark} a part of the value of {name}")


@functools.cache
def _warn_once(text: str) -> None:
    _log.warning("%s", text)
