"""The file ``kafka.json``, which describes the brokers of a directory, and the ``server.properties`` that are made
from it.

``kafka.json`` has the ids and ports of the brokers. It is written last, so a directory with this file is complete.
The properties are written again at every start, so that a directory can be moved, or get another port.

The brokers and the administrator use the listener PLAIN, which needs no credentials. All listeners are only on
loopback.
"""

from __future__ import annotations

import base64
import uuid
from collections.abc import Mapping
from pathlib import Path

import msgspec

from oncekeeper.node.cluster.files import ClusterError, write_atomically
from oncekeeper.node.cluster.free_ports import free_ports

FILE = "kafka.json"
FORMAT = 1
PLAIN = "PLAIN"
CONTROLLER = "CONTROLLER"
BROKERS = (1, 3)
# Small values, because these brokers are only for trying out. Short sessions, so that a dead broker is noticed
# soon. They also make restarts faster: the controllers refuse a killed broker until its old session has lapsed.
SETTINGS = {
    "auto.create.topics.enable": "false",
    "broker.heartbeat.interval.ms": "500",
    "broker.session.timeout.ms": "3000",
    "group.consumer.heartbeat.interval.ms": "500",
    "group.consumer.min.heartbeat.interval.ms": "500",
    "group.consumer.min.session.timeout.ms": "3000",
    "group.consumer.session.timeout.ms": "6000",
    "group.initial.rebalance.delay.ms": "0",
    "group.min.session.timeout.ms": "1000",
    "log.cleaner.dedupe.buffer.size": "16777216",  # so that compaction works with a small heap
    "offsets.topic.num.partitions": "4",
    "share.coordinator.state.topic.num.partitions": "4",
    "transaction.state.log.num.partitions": "4",
}
REPLICATED = ("offsets.topic.replication.factor", "transaction.state.log.replication.factor",
              "share.coordinator.state.topic.replication.factor", "default.replication.factor")  # fmt: skip
IN_SYNC = ("transaction.state.log.min.isr", "share.coordinator.state.topic.min.isr", "min.insync.replicas")


class KafkaError(ClusterError):
    """The brokers cannot be used as asked; the message says why and what to do."""


class BrokerPlan(msgspec.Struct, frozen=True):
    directory_id: str
    ports: dict[str, int]
    """The port of each listener."""


class KafkaPlan(msgspec.Struct, frozen=True):
    """The content of ``kafka.json``."""

    format: int
    cluster_id: str
    brokers: dict[int, BrokerPlan]
    listeners: dict[str, str] = {}
    """The protocol of each listener besides PLAIN and CONTROLLER. Tests use such listeners."""
    settings: dict[str, str] = {}
    version: str = ""
    """The version of Kafka, if a specific version is required."""


def kafka_uuid() -> str:
    """Returns a new id in Kafka's form: base64 for URLs, without padding. It never begins with "-", because a
    command would take it for an option."""
    while True:
        made = base64.urlsafe_b64encode(uuid.uuid4().bytes).decode().rstrip("=")
        if not made.startswith("-"):
            return made


def make_plan(
    brokers: int, port: int, listeners: Mapping[str, str], settings: Mapping[str, str], version: str = ""
) -> KafkaPlan:
    """Makes a plan. The first broker listens for clients at ``port``, and the others at the following ports; 0
    means any free ports. All other listeners get free ports."""
    if brokers not in BROKERS:
        raise KafkaError(f"brokers={brokers} must be {' or '.join(map(str, BROKERS))}")
    names = [PLAIN, CONTROLLER, *listeners]
    free = iter(free_ports(brokers * len(names)))
    plans = {}
    for number in range(1, brokers + 1):
        ports = {name: next(free) for name in names}
        plans[number] = BrokerPlan(kafka_uuid(), ports)
    plan = KafkaPlan(FORMAT, kafka_uuid(), plans, dict(listeners), dict(settings), version)
    return with_port(plan, port) if port else plan


def with_port(plan: KafkaPlan, port: int) -> KafkaPlan:
    """Returns the plan with another port for clients. The controllers' ports cannot change, because they are in the
    controllers' replicated data."""
    if not 1 <= port <= 65_535 - len(plan.brokers) + 1:
        raise KafkaError(f"port={port} must be from 1 to {65_535 - len(plan.brokers) + 1}")
    brokers = {
        number: msgspec.structs.replace(each, ports=each.ports | {PLAIN: port + number - 1})
        for number, each in plan.brokers.items()
    }
    return msgspec.structs.replace(plan, brokers=brokers)


def write_plan(directory: Path, plan: KafkaPlan) -> None:
    write_atomically(directory / FILE, msgspec.json.format(msgspec.json.encode(plan)).decode() + "\n", 0o600)


def read_plan(directory: Path) -> KafkaPlan:
    path = directory / FILE
    try:
        plan = msgspec.json.decode(path.read_bytes(), type=KafkaPlan)
    except FileNotFoundError, NotADirectoryError:
        raise KafkaError(
            f"{directory}: holds no Kafka brokers (no {FILE}); make them with: "
            f"oncekeeper kafka up --dir {directory}"
        ) from None
    except (OSError, msgspec.DecodeError) as error:
        raise KafkaError(f"{path}: cannot be read: {error}") from error
    if plan.format != FORMAT:
        raise KafkaError(f"{path}: format={plan.format}, and this version of Oncekeeper reads {FORMAT}")
    if len(plan.brokers) not in BROKERS or any(
        {PLAIN, CONTROLLER, *plan.listeners} != set(each.ports) for each in plan.brokers.values()
    ):
        raise KafkaError(f"{path}: does not say where {' or '.join(map(str, BROKERS))} brokers listen")
    return plan


def properties(plan: KafkaPlan, number: int, data: Path) -> str:
    """Returns the content of the broker's ``server.properties``."""
    own = plan.brokers[number]
    controllers = [f"127.0.0.1:{each.ports[CONTROLLER]}" for each in plan.brokers.values()]
    replicas = len(plan.brokers)
    protocols = {PLAIN: "PLAINTEXT", CONTROLLER: "PLAINTEXT", **plan.listeners}
    values = {
        "process.roles": "broker,controller",
        "node.id": str(number),
        "log.dirs": str(data),
        "controller.quorum.bootstrap.servers": ",".join(controllers),
        "controller.listener.names": CONTROLLER,
        "inter.broker.listener.name": PLAIN,
        "listeners": ",".join(f"{name}://127.0.0.1:{port}" for name, port in own.ports.items()),
        "listener.security.protocol.map": ",".join(
            f"{name}:{protocol}" for name, protocol in protocols.items()
        ),
        **dict.fromkeys(REPLICATED, str(replicas)),
        **dict.fromkeys(IN_SYNC, str(replicas // 2 + 1)),
        **SETTINGS,
        **plan.settings,
    }
    return "".join(f"{key}={_escaped(value)}\n" for key, value in values.items())


def _escaped(value: str) -> str:
    """Escapes a value for java.util.Properties: backslashes, and all characters that are not printable ASCII,
    become UTF-16 escapes."""
    units = value.encode("utf-16-be")
    codes = [int.from_bytes(units[at : at + 2]) for at in range(0, len(units), 2)]
    return "".join(chr(code) if 0x20 <= code < 0x7F and code != 0x5C else f"\\u{code:04x}" for code in codes)
