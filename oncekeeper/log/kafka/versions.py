"""Finds out which requests the brokers support, and when a client has made a new connection.

Each broker sends this list when a client connects (ApiVersions). librdkafka has no call that returns the answer,
and it raises no error if a broker lacks the new group protocol: it waits for ever. So we read the answer from its
log.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from typing import Any, Final

Request = tuple[int, int]
"""The key of a request in Kafka's protocol, and a version of it."""

OF_2_4: Final[Request] = (47, 0)  # OffsetDelete
NEW_GROUPS: Final[Request] = (68, 1)  # ConsumerGroupHeartbeat. Kafka 3.9 has version 0, which is a preview.

_LINE = re.compile(r"APIVERSION \[.*?\] \[thrd:(?P<link>.*?)\]: (?P<text>.*)")
_KEY = re.compile(r"ApiKey .* \((?P<key>\d+)\) Versions \d+\.\.(?P<newest>\d+)")


def telling_versions(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings with which a client logs what ``BrokerVersions`` reads."""
    debug = ",".join(filter(None, ("feature", settings.get("debug", ""))))
    return {name: value for name, value in settings.items() if name != "log_level"} | {"debug": debug}


class BrokerVersions(logging.Handler):
    """A handler for a client's logger. It knows of a broker when the client has connected, and was polled."""

    def __init__(self) -> None:
        super().__init__()
        self._coming: dict[str, dict[int, int]] = {}
        self._newest: dict[str, dict[int, int]] = {}
        """For each connection the newest version of each request."""
        self._connections = self._told = 0

    def emit(self, record: logging.LogRecord) -> None:
        if (line := _LINE.match(record.getMessage())) is None:
            return
        if (found := _KEY.search(line["text"])) is not None:
            self._connections += line["link"] not in self._coming
            self._coming.setdefault(line["link"], {})[int(found["key"])] = int(found["newest"])
        elif whole := self._coming.pop(line["link"], None):  # any other line ends the list
            self._newest = self._newest | {line["link"]: whole}

    def lack(self, request: Request) -> bool:
        """Whether a broker has said that it does not support the request."""
        key, version = request
        return any(newest.get(key, -1) < version for newest in self._newest.values())

    def has_connected(self) -> bool:
        """Whether the client has made a connection since the last call. The client logs a connection before it
        returns any record that came over that connection."""
        told = self._told
        self._told = self._connections
        return told != self._told

    def forget(self) -> None:
        self._coming = {}
        self._newest = {}
