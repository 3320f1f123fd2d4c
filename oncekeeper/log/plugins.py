"""Finds the plugin for a cluster's task log by the scheme of the log's URL.

``embedded``, ``kafka://…`` and ``postgresql://…`` are built in. Another package can add a log with an entry point
of the group ``oncekeeper.logs``. The entry point's name is the scheme, and it loads a ``LogPlugin``. Its logs
must implement all of ``TaskLog``.
"""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path
from typing import Any, Protocol, cast

import msgspec

from oncekeeper.encryption.key_source import Source
from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.host import fork_safety
from oncekeeper.host.libraries import require
from oncekeeper.log.defaults import LogDefaults
from oncekeeper.log.delay_port import WaitStore
from oncekeeper.log.port import TaskLog
from oncekeeper.log.postgresql.urls import is_postgres

_BUILT_IN = {
    "embedded": "oncekeeper.log.embedded.plugin",
    "kafka": "oncekeeper.log.kafka.plugin",
    "postgresql": "oncekeeper.log.postgresql.plugin",
}
_DRIVERS = {"kafka": ["confluent-kafka"], "postgresql": ["psycopg"]}


class LogAddress(msgspec.Struct, frozen=True, kw_only=True):
    """The address of a cluster's log, with all settings that a node or a client needs to open it."""

    url: str = "embedded"
    directory: Path
    """The cluster's data directory on this machine."""
    cluster_id: str = ""
    partitions: int = 12
    replication: int = 0
    """Number of copies of each partition; 0: as many as there are brokers, but at most three."""
    acks: str = "all"
    settings_file: str = ""
    """File with settings of the client library. It contains secrets, so only its owner may read it."""
    protocol: str = "auto"
    index_dir: Path | None = None
    """Directory for the indexes that a node makes of the log; None: in memory."""
    encryption_keys: str = ""
    """Where the keys come from that encrypt tasks (oncekeeper/encryption/keyring.py); empty: nothing is
    encrypted."""
    queues: frozenset[str] = frozenset()
    """The queues from which the node takes tasks; empty: all."""


class LogPlugin(Protocol):
    """How to check and open the logs of one scheme.

    A plugin whose log is on another machine has one of two more methods. If the log assigns the partitions, that is
    ``delays(address)``, which returns what keeps an index of the delayed tasks (oncekeeper/log/kafka/plugin.py).
    Otherwise it is ``news(address)``, whose result tells nodes of new tasks (oncekeeper/log/postgresql/plugin.py).

    Such a plugin may also have a method ``nodes_at(address)``. It returns the addresses of the
    nodes that take tasks from the log. It waits as long as the log needs to notice that a node was killed.

    A plugin whose logs encrypt tasks with the keys of ``ring_of(address)`` has ``encrypts = True``. In a cluster
    with encryption, other plugins are refused.
    """

    @property
    def is_of_one_machine(self) -> bool:
        """Whether the log is on one machine with all nodes. Then a client must wake them after it appends
        (node/effects/wake.py)."""
        ...

    def check(self, address: LogAddress) -> None:
        """Raises ValueError, with field and rule, if a setting is wrong. Opens nothing."""
        ...

    def open(self, address: LogAddress, *, create: bool) -> TaskLog:
        """Opens the log. Raises LogUnusable."""
        ...

    def group(self, address: LogAddress) -> Any:
        """Returns the consumer group that assigns partitions to nodes (node/ports.py: GroupPart). None: nodes
        compute the owners from the ledger."""
        ...


class _CheckedPlugin:
    """Another package's plugin. It is refused at the start if it lacks a part, so that no node fails at the first
    task that needs this part."""

    def __init__(self, scheme: str, plugin: Any) -> None:
        self._scheme = scheme
        self._plugin = plugin
        self._require(plugin, LogPlugin)
        if not (plugin.is_of_one_machine or hasattr(plugin, "news") or hasattr(plugin, "delays")):
            raise LogUnusable(f"log={scheme!r} cannot be used: its LogPlugin lacks news or delays")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plugin, name)

    def open(self, address: LogAddress, *, create: bool) -> TaskLog:
        log: TaskLog = self._plugin.open(address, create=create)
        try:
            _add_defaults(log)
            self._require(log, TaskLog)
            if not hasattr(self._plugin, "delays"):  # a store with an index exists only in a running node
                self._require(log.delays, WaitStore)
        except LogUnusable:
            if hasattr(log, "close"):
                log.close()
            raise
        return log

    def _require(self, part: object, protocol: type) -> None:
        if lacks := _lacking(part, protocol):
            raise LogUnusable(
                f"log={self._scheme!r} cannot be used: its {protocol.__name__} lacks {', '.join(lacks)}"
            )


def _lacking(part: object, protocol: type) -> list[str]:
    names = [name for name in dir(protocol) if not name.startswith("_")]
    # Ask the class first, because a property may ask a server.
    return [name for name in names if not (hasattr(type(part), name) or hasattr(part, name))]


def _add_defaults(log: object) -> None:
    """Gives a log the methods that ``TaskLog`` has got since the log was written."""
    for name in _lacking(log, LogDefaults):
        default = vars(LogDefaults)[name]
        if hasattr(log, "__dict__"):
            vars(log)[name] = default.__get__(log) if hasattr(default, "__get__") else default
        else:
            setattr(type(log), name, default)


def plugin_of(url: str) -> LogPlugin:
    """Returns the plugin for this URL. Raises LogUnusable if none is installed, or if it cannot be loaded."""
    scheme = "postgresql" if is_postgres(url) else url.partition(":")[0]
    try:
        if scheme in _BUILT_IN:
            if _BUILT_IN[scheme] not in sys.modules:
                require("msgspec", *_DRIVERS.get(scheme, ()), by="it")
            return cast(LogPlugin, import_module(_BUILT_IN[scheme]).PLUGIN)
        from importlib.metadata import entry_points  # slow to import, and rarely needed

        for entry in entry_points(group="oncekeeper.logs", name=scheme):
            return cast(LogPlugin, _CheckedPlugin(scheme, entry.load()))
    except ImportError as error:
        extra = {"kafka": "kafka", "postgresql": "postgres"}.get(scheme)
        hint = f": install Oncekeeper with its extra {extra!r}" if extra else ""
        raise LogUnusable(f"log={scheme!r} cannot be loaded ({error}){hint}") from error
    names = sorted({*_BUILT_IN, *entry_points(group="oncekeeper.logs").names})
    # Not the whole URL, which may have a password.
    raise LogUnusable(f"log={scheme!r} names no task log that is installed (there are: {', '.join(names)})")


def source_of(address: LogAddress) -> Source | None:
    """Returns where the cluster's keys come from. Raises LogUnusable."""
    return Source.parse(address.encryption_keys, address.directory) if address.encryption_keys else None


def ring_of(address: LogAddress) -> KeyRing:
    """Returns the key ring of a cluster. A process has one ring for each source of keys. Raises LogUnusable."""
    if (source := source_of(address)) is None:
        return NO_KEYS
    with fork_safety.importing():
        from oncekeeper.encryption.aes_gcm import shared_ring  # slow to import

    return shared_ring(source)


def refuse_plain(plugin: LogPlugin, address: LogAddress) -> None:
    """Raises ValueError if the cluster encrypts its tasks, and this log would store them as they are."""
    if address.encryption_keys and not getattr(plugin, "encrypts", False):
        scheme = address.url.partition(":")[0]
        raise ValueError(f"encryption_keys: log={scheme!r} cannot encrypt tasks: use another log, or no keys")


def nodes_at(address: LogAddress) -> list[str]:
    """Returns the addresses of the nodes that take tasks from this log; none if its plugin cannot tell."""
    plugin = plugin_of(address.url)
    return list(plugin.nodes_at(address)) if hasattr(plugin, "nodes_at") else []


def open_place(address: LogAddress, *, create: bool = False) -> TaskLog:
    """Opens the log of a cluster. Raises LogUnusable."""
    return plugin_of(address.url).open(address, create=create)
