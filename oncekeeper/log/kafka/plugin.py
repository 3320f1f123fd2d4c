"""The plugin (oncekeeper/log/plugins.py) for Kafka."""

from __future__ import annotations

import time

from msgspec.structs import replace

from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import Admin, Forbidden
from oncekeeper.log.kafka.consumer import NEW, NO_NEW_GROUPS
from oncekeeper.log.kafka.delay_follower import DelayFollower
from oncekeeper.log.kafka.group import Group
from oncekeeper.log.kafka.index_keeper import IndexKeeper
from oncekeeper.log.kafka.log import KafkaLog, open_kafka
from oncekeeper.log.kafka.names import Names, parse_url
from oncekeeper.log.kafka.settings import KafkaSettings, load
from oncekeeper.log.kafka.versions import NEW_GROUPS
from oncekeeper.log.plugins import LogAddress, LogPlugin, ring_of
from oncekeeper.log.port import TaskLog

ACKS = ("all", "1")
PROTOCOLS = ("auto", "consumer", "classic")
GONE_S = 50.0
"""How long the broker may count a killed node as a member of the group."""
# These variables are settings of the node (node/cluster/settings.py), not of the client library.
_NODES_OWN = {"ONCEKEEPER_KAFKA_REPLICATION", "ONCEKEEPER_KAFKA_PROTOCOL"}


class _NodeFollower(DelayFollower):
    """Also keeps the indexes of results and histories, beside that of the delayed tasks."""

    _keeper: IndexKeeper | None = None

    def start(self) -> None:
        super().start()
        self._keeper = IndexKeeper(self._address, self._settings, self.file.parent)
        self._keeper.start()

    def close(self, timeout_s: float = 10.0) -> None:
        if self._keeper is not None:
            self._keeper.close()
        super().close(timeout_s)


class KafkaPlugin:
    is_of_one_machine = False
    encrypts = True

    def check(self, address: LogAddress) -> None:
        parse_url(address.url)
        if address.acks not in ACKS:
            raise ValueError(f"kafka_acks={address.acks!r} must be one of {', '.join(ACKS)}")
        if address.protocol not in PROTOCOLS:
            raise ValueError(f"kafka_protocol={address.protocol!r} must be one of {', '.join(PROTOCOLS)}")

    def open(self, address: LogAddress, *, create: bool) -> TaskLog:
        if address.index_dir is not None:
            for former in address.index_dir.glob("lo*/aside.db*"):
                former.unlink(missing_ok=True)  # release 107214b7 copied the parked tasks into this file
        # Without an index, the caller is a command that starts nodes, or a node that is about to join its group.
        is_first = create and address.index_dir is None
        if is_first and address.protocol == NEW:
            _check_protocol(address)
        log = open_kafka(
            address.url,
            cluster_id=address.cluster_id,
            create=create,
            partitions=address.partitions,
            replication=address.replication or None,
            settings=_settings(address),
            ring=ring_of(address),
            index_dir=address.index_dir,
        )
        if is_first:
            _check_group(log)
        return log

    def delays(self, address: LogAddress) -> DelayFollower:
        """Returns the follower that keeps the node's indexes. It is not started yet."""
        assert address.index_dir is not None, "each node has a directory for indexes"
        address.index_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        brokers = parse_url(address.url)
        file = address.index_dir / "delays.db"
        names = Names(brokers.prefix)
        return _NodeFollower(brokers, _settings(address), names, address.cluster_id, file, ring_of(address))

    def group(self, address: LogAddress) -> Group:
        brokers = parse_url(address.url)
        # Opening the log claims it for this cluster, or raises if it belongs to another one.
        unindexed = replace(address, index_dir=None)
        return Group(
            _settings(address).consumer(brokers.servers),
            Names(brokers.prefix),
            protocol=address.protocol,
            queues=address.queues,
            claim=lambda: self.open(unindexed, create=True).close(),
            ring=ring_of(address),
        )

    def nodes_at(self, address: LogAddress) -> list[str]:
        brokers = parse_url(address.url)
        admin = Admin(brokers, _settings(address))
        admin.connect()
        until = time.monotonic() + GONE_S
        while (found := admin.members(Names(brokers.prefix).group)) and time.monotonic() < until:
            time.sleep(1)
        return found


def _check_protocol(address: LogAddress) -> None:
    brokers = parse_url(address.url)
    admin = Admin(brokers, _settings(address), check_version=True)
    admin.connect()
    if admin.versions.lack(NEW_GROUPS):
        raise LogUnusable(f"{brokers}: {NO_NEW_GROUPS}")


def _check_group(log: KafkaLog) -> None:
    """Closes the log and raises Forbidden if the account has no right to the consumer group."""
    try:
        log.committed()
    except Forbidden:
        log.close()
        raise
    except LogUnusable:
        return  # New brokers may need a while to set up groups. A node reports it later if it cannot join.


def _settings(address: LogAddress) -> KafkaSettings:
    return load(address.acks, address.settings_file or None, without=_NODES_OWN)


PLUGIN: LogPlugin = KafkaPlugin()
