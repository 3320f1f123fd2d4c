"""The plugin (oncekeeper/log/plugins.py) for the embedded log."""

from __future__ import annotations

from oncekeeper.log.embedded.log import open_log
from oncekeeper.log.plugins import LogAddress, LogPlugin, ring_of
from oncekeeper.log.port import TaskLog
from oncekeeper.log.tables.log import PARTITIONS_MAX


class EmbeddedPlugin:
    is_of_one_machine = True
    encrypts = True

    def check(self, address: LogAddress) -> None:
        if address.url != "embedded":
            raise ValueError(f"log={address.url!r} must be just embedded: it is in the cluster's directory")
        if not 1 <= address.partitions <= PARTITIONS_MAX:
            raise ValueError(f"partitions={address.partitions} must be from 1 to {PARTITIONS_MAX}")

    def open(self, address: LogAddress, *, create: bool) -> TaskLog:
        return open_log(
            address.directory,
            create=create,
            partitions=address.partitions if create else None,
            cluster_id=address.cluster_id,
            ring=ring_of(address),
        )

    def group(self, address: LogAddress) -> None:
        return None


PLUGIN: LogPlugin = EmbeddedPlugin()
