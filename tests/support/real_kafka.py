"""Real clusters whose task log is on a real broker."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.chaos.scenarios.gather import read_said
from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.kafka.log import KafkaLog, open_kafka
from oncekeeper.log.kafka.records import id_from_place
from oncekeeper.raft.ledger.commands import Claim
from tests.support.kafka_broker import delete_topics, produce, unique_prefix
from tests.support.served_cluster import ServedCluster

PARTITIONS = 6
# A broker lets a member go that it has not heard of for so long.
GROUP_SESSION = {"group.consumer.session.timeout.ms": "3000"}


class KafkaCluster(ServedCluster):
    def __init__(
        self, folder: Path, servers: str, *, direct: str = "", prefix: str = "", **options: Any
    ) -> None:
        """``servers``: as the cluster and its clients dial them; ``direct``: as we do, who look at the log."""
        self.prefix = prefix or unique_prefix()
        self.direct = direct or servers
        wanted = {"log": f"kafka://{servers}/{self.prefix}", "partitions": PARTITIONS, "kafka_replication": 1}
        wanted |= options.pop("log_settings", {})
        super().__init__(folder, log_settings=wanted, **options)
        self._highest: dict[int, int] = {}
        made = {"partitions": wanted["partitions"], "replication": wanted["kafka_replication"]}
        self.open_log(create=True, **made).close()

    @property
    def topic(self) -> str:
        return f"{self.prefix}.q.default"

    def open_log(self, **options: Any) -> KafkaLog:
        return open_kafka(
            f"kafka://{self.direct}/{self.prefix}", cluster_id=self.cluster.cluster_id, **options
        )

    @property
    def witness(self) -> Path:
        """What every node asked of the ledger and heard, if the setting ``record_history`` is this."""
        return self.home / "witness.jsonl"

    def asked(self) -> Counter[TaskId]:
        """How often each id stood in a claim, whatever the answer was. For nodes with a witness."""
        calls = [each for each in read_said(self.witness) if each.kind == "call"]
        claims = [command for each in calls for command in each.commands if isinstance(command, Claim)]
        found = Counter(task_id for claim in claims for task_id in claim.ids)
        assert found, "the nodes have written down none of their claims"
        return found

    # --- positions ------------------------------------------------------------------------------------------

    def _seen(self, positions: Mapping[int, int]) -> Mapping[int, int]:
        # The highest that was ever seen must pass nothing open, which is more than is asked of the last one.
        # That no lower one follows it, Kafka cannot promise: the commit of a member that is in the group still
        # may arrive when the partition is another's already, who began below it.
        for number, at in positions.items():
            self._highest[number] = max(at, self._highest.get(number, 0))
        return self._highest

    def rewound(self) -> None:
        """A person did it: what was seen of the positions before says nothing of those to come."""
        with self._looking:
            self._highest.clear()
            self.history.positions.clear()

    # --- work -----------------------------------------------------------------------------------------------

    def produce(
        self, partition: int, count: int = 1, *, handler: str = "once", wait: str = ""
    ) -> list[TaskId]:
        """Tasks without an id, as a client of any language sends them, to one partition of the default queue."""
        bodies = self.bodies(count, wait)
        values = [json.dumps({"handler": f"real.{handler}", "body": body}).encode() for body in bodies]
        stored = produce(self.direct, self.topic, values, partition)
        ids: list[TaskId] = [
            id_from_place(self.topic, each.partition() or 0, each.offset() or 0, each.timestamp()[1])
            for each in stored
        ]
        self.acknowledged(ids, handler)
        self.keys.update(zip(ids, (body["name"] for body in bodies), strict=True))
        return ids


@contextmanager
def working(folder: Path, servers: str, *, witnessed: bool = False, **options: Any) -> Iterator[KafkaCluster]:
    """Nodes that take work. ``witnessed``: what they ask of the ledger is written down (``asked``)."""
    if witnessed:
        options["settings"] = {"record_history": str(folder / "home" / "witness.jsonl")}
    with KafkaCluster(folder, servers, **options) as cluster:
        cluster.up()
        yield cluster


@contextmanager
def working_on(kafka: Kafka, folder: Path) -> Iterator[KafkaCluster]:
    """The same on a broker that others use, too: its topics are deleted at the end."""
    with working(folder, kafka.bootstrap(), witnessed=True) as cluster:
        yield cluster
    delete_topics(kafka.bootstrap(), cluster.prefix)
