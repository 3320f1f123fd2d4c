"""The plugin (oncekeeper/log/plugins.py) for PostgreSQL."""

from __future__ import annotations

from collections import defaultdict
from contextlib import closing

from oncekeeper.log.plugins import LogAddress, ring_of
from oncekeeper.log.port import TaskLog
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.listener import LogListener, nodes_at
from oncekeeper.log.postgresql.lives import Seen
from oncekeeper.log.postgresql.log import PostgresLog


class PostgresPlugin:
    is_of_one_machine = False
    encrypts = True

    def __init__(self) -> None:
        self._seen: defaultdict[str, Seen] = defaultdict(Seen)

    def check(self, address: LogAddress) -> None:
        parse_url(address.url)

    def open(self, address: LogAddress, *, create: bool) -> TaskLog:
        log = self._log(address, create)
        log.open()
        return log

    def group(self, address: LogAddress) -> None:
        return None

    def news(self, address: LogAddress) -> LogListener:
        memory = None if address.index_dir is None else address.index_dir / "log.seen"
        return LogListener(self._log(address, create=True), memory)

    def nodes_at(self, address: LogAddress) -> list[str]:
        with closing(self._log(address, create=False)) as log:
            return nodes_at(log)

    def _log(self, address: LogAddress, create: bool) -> PostgresLog:
        return PostgresLog(
            parse_url(address.url),
            create=create,
            partitions=address.partitions,
            cluster_id=address.cluster_id,
            seen=self._seen[address.url],
            ring=ring_of(address),
        )


PLUGIN = PostgresPlugin()
