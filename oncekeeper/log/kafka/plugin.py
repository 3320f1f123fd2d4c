"""The plugin (oncekeeper/log/plugins.py) for Kafka."""

from __future__ import annotations

import time

from msgspec.structs import replace

from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import Admin, Forbidden
from oncekeeper.log.kafka.consumer import NEW, NO_NEW_GROUPS
from oncekeeper.log.kafka.delay_follower import DelayFollower
from oncekeeper.log.kafka.group import Group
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


class KafkaPlugin:
    is_of_one_machine = False
    encrypts = True

    def check(self, place: LogAddress) -> None:
        parse_url(place.url)
        if place.acks not in ACKS:
            raise ValueError(f"kafka_acks={place.acks!r} must be one of {', '.join(ACKS)}")
        if place.protocol not in PROTOCOLS:
            raise ValueError(f"kafka_protocol={place.protocol!r} must be one of {', '.join(PROTOCOLS)}")

    def open(self, place: LogAddress, *, create: bool) -> TaskLog:
        if place.index_dir is not None:
            for former in place.index_dir.glob("lo*/aside.db*"):
                former.unlink(missing_ok=True)  # release 107214b7 copied the parked tasks into this file
        # Without an index, the caller is a command that starts nodes, or a node that is about to join its group.
        is_first = create and place.index_dir is None
        if is_first and place.protocol == NEW:
            _check_protocol(place)
        log = open_kafka(
            place.url,
            cluster_id=place.cluster_id,
            create=create,
            partitions=place.partitions,
            replication=place.replication or None,
            settings=_settings(place),
            ring=ring_of(place),
        )
        if is_first:
            _check_group(log)
        return log

    def delays(self, place: LogAddress) -> DelayFollower:
        """Returns the follower that keeps the index of delayed tasks. It is not started yet."""
        assert place.index_dir is not None, "each node has a directory for indexes"
        place.index_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        address = parse_url(place.url)
        file = place.index_dir / "delays.db"
        names = Names(address.prefix)
        return DelayFollower(address, _settings(place), names, place.cluster_id, file, ring_of(place))

    def group(self, place: LogAddress) -> Group:
        address = parse_url(place.url)
        # Opening the log claims it for this cluster, or raises if it belongs to another one.
        unindexed = replace(place, index_dir=None)
        return Group(
            _settings(place).consumer(address.servers),
            Names(address.prefix),
            protocol=place.protocol,
            queues=place.queues,
            claim=lambda: self.open(unindexed, create=True).close(),
            ring=ring_of(place),
        )

    def nodes_at(self, place: LogAddress) -> list[str]:
        address = parse_url(place.url)
        admin = Admin(address, _settings(place))
        admin.connect()
        until = time.monotonic() + GONE_S
        while (found := admin.members(Names(address.prefix).group)) and time.monotonic() < until:
            time.sleep(1)
        return found


def _check_protocol(place: LogAddress) -> None:
    address = parse_url(place.url)
    admin = Admin(address, _settings(place), check_version=True)
    admin.connect()
    if admin.versions.lack(NEW_GROUPS):
        raise LogUnusable(f"{address}: {NO_NEW_GROUPS}")


def _check_group(log: KafkaLog) -> None:
    """Closes the log and raises Forbidden if the account has no right to the consumer group."""
    try:
        log.committed()
    except Forbidden:
        log.close()
        raise
    except LogUnusable:
        return  # New brokers may need a while to set up groups. A node reports it later if it cannot join.


def _settings(place: LogAddress) -> KafkaSettings:
    return load(place.acks, place.settings_file or None, without=_NODES_OWN)


PLUGIN: LogPlugin = KafkaPlugin()
