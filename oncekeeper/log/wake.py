"""The datagram that tells the nodes of this machine that the embedded log has new tasks.

It names the partitions that grew, two bytes each, little endian; an empty one means all partitions. If a datagram
is lost, the node finds the tasks within a second, because it also looks by itself. Datagrams are not
authenticated: they stay on loopback, and only make a node look.

A datagram for a single partition goes only to its owner. An owner shows itself by a name in Linux's abstract
namespace of sockets (unix(7)), which ends with its process. If no node has that name, all get the datagram.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection
from contextlib import suppress

from oncekeeper.host.systems import IS_LINUX

PARTITIONS_MAX = 512
"""The most that one datagram names."""


def wake_socket() -> socket.socket:
    made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    made.setblocking(False)
    return made


def _sign_name(port: int, partition: int) -> bytes:
    return b"\0oncekeeper-%d-owns-%d" % (port, partition)


def owner_sign(port: int, partition: int) -> socket.socket:
    """Shows that the node at ``port`` owns the partition, until the socket is closed. Raises OSError."""
    sign = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    with suppress(OSError):  # the name exists already, which has the same effect
        sign.bind(_sign_name(port, partition))
    return sign


class WakeSender:
    def __init__(self) -> None:
        self._socket = wake_socket()
        self._probe: socket.socket | None = None
        if IS_LINUX:
            with suppress(OSError):  # a sandbox may forbid it: then all nodes are woken
                self._probe = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)

    def send(self, ports: Collection[int], partitions: Collection[int]) -> None:
        count = len(partitions)
        data = struct.pack(f"<{count}H", *sorted(partitions)) if count <= PARTITIONS_MAX else b""
        if count == 1 and self._probe is not None:
            (partition,) = partitions
            ports = [
                port for port in ports if not self._probe.connect_ex(_sign_name(port, partition))
            ] or ports
        for port in ports:
            try:
                self._socket.sendto(data, ("127.0.0.1", port))
            except OSError:
                continue  # that node is down, or so busy that it will read the log soon anyway

    def close(self) -> None:
        self._socket.close()
        if self._probe is not None:
            self._probe.close()
