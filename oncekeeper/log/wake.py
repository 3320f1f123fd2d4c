"""The datagram that tells the nodes of this machine that the embedded log has new tasks.

It names the partitions that grew, two bytes each, little endian; an empty one means all partitions. If a datagram
is lost, the node finds the tasks within a second, because it also looks by itself.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterable

PARTITIONS_MAX = 512
"""The most that one datagram names."""


def wake_socket() -> socket.socket:
    made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    made.setblocking(False)
    return made


def send_wake(sender: socket.socket, ports: Iterable[int], partitions: Collection[int]) -> None:
    data = (
        struct.pack(f"<{len(partitions)}H", *sorted(partitions)) if len(partitions) <= PARTITIONS_MAX else b""
    )
    for port in ports:
        try:
            sender.sendto(data, ("127.0.0.1", port))
        except OSError:
            continue  # that node is down, or so busy that it will read the log soon anyway
