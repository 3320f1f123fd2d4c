"""Finds ports for new nodes, and tells whether an address is taken."""

from __future__ import annotations

import errno
import random
import socket
from pathlib import Path
from typing import Final

from oncekeeper.node.cluster.addresses import Address
from oncekeeper.node.cluster.config import (
    ConfigError,
)
from oncekeeper.node.cluster.files import ClusterError
from oncekeeper.text.variables import variable

PORTS_VARIABLE = "ONCEKEEPER_PORTS"  # the ports that new clusters on this machine choose from

_given: Final[set[int]] = set()


def free_ports(count: int) -> list[int]:
    """Returns ports that are free now for TCP and UDP on loopback.

    They are below the kernel's ephemeral range. The kernel gives ports of that range to outgoing connections, so
    a node that was stopped might find its port taken when it starts again.

    This process gets each port only once, because an earlier caller may not listen there yet. Two processes
    that look at the same moment may find the same port. ``ONCEKEEPER_PORTS`` gives each of them a range of its own.
    """
    low, high = port_range()
    found: list[int] = []
    for port in random.SystemRandom().sample(range(low, high), min(high - low, 50 * count)):
        if port not in _given and port_is_free(port):
            _given.add(port)
            found.append(port)
            if len(found) == count:
                return found
    raise ClusterError(f"there are no {count} free ports from {low} to {high - 1} on 127.0.0.1")


def port_range() -> tuple[int, int]:
    """Returns the first port that new clusters may take, and the one after the last. Raises ConfigError."""
    if asked := variable(PORTS_VARIABLE, refusal=ConfigError):
        first, _, last = asked.partition("-")
        if first.isdecimal() and last.isdecimal() and 1 <= int(first) <= int(last) <= 65_535:
            return int(first), int(last) + 1
        raise ConfigError(
            f"{PORTS_VARIABLE}={asked!r} must be a range of ports, such as 12000-12999", PORTS_VARIABLE
        )
    high = _ephemeral_low()
    return (10_000, high) if high >= 11_000 else (10_000, 65_536)


def _ephemeral_low() -> int:
    try:
        return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text("ascii").split()[0])
    except OSError, ValueError, IndexError:
        return 32_768  # Linux's default


def port_is_free(port: int, *, host: str = "127.0.0.1", tcp: bool = True, udp: bool = True) -> bool:
    """Whether this process could listen there. A port of a host that is not this machine counts as free."""
    if not is_this_machine(host):
        return True
    for kind, wanted in ((socket.SOCK_STREAM, tcp), (socket.SOCK_DGRAM, udp)):
        if not wanted:
            continue
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind) as probe:
            if kind == socket.SOCK_STREAM:
                # The node uses this option, too. So old connections
                # in TIME_WAIT do not make the port count as taken.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError as error:
                if error.errno in (errno.EADDRINUSE, errno.EACCES):
                    return False
                raise
    return True


def is_this_machine(host: str) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        try:
            probe.bind((host, 0))
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL or isinstance(error, socket.gaierror):
                return False
            raise
    return True


def is_answered(address: Address) -> bool:
    """Whether a process accepts connections there, perhaps on another machine."""
    try:
        socket.create_connection((address.host, address.port), timeout=1).close()
    except OSError:
        return False
    return True
