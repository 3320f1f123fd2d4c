"""Accepts connections, and limits the resources that unauthenticated clients ("strangers") can use.

Anybody on the network can connect to a port. So a new connection goes through three stages:

  silent   It has sent nothing yet. It costs a file descriptor and no work. If too many are silent or waiting, the
           oldest one is closed, because our own clients send something at once.
  waiting  It has sent something, which we have not read yet. The source addresses take turns, and the newest
           connection of an address is served first. Most strangers connect again only after an answer, so a queue
           full of their old connections does not delay a new client.
  heard    Its protocol runs: TLS, a handshake, a first request. ``heard_per_s`` connections a second may enter this
           stage, and ``burst`` of them at once (a token bucket). One that authenticates returns its token, so
           it does not count against that rate.

The first two stages (*unheard*) share one deadline, and the third has its own. The owner, which is the Raft
transport or an HTTP server, calls ``proven`` when a connection has authenticated.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

# The reasons for closing a stranger's connection.
TOO_MANY: Final = "too_many"
TOO_SLOW: Final = "too_slow"

BACKLOG: Final = 1024
ACCEPTS_AT_ONCE: Final = 32
DEADLINE_CHECK_S: Final = 0.02
CLOSED_PER_CHECK: Final = 16
"""The most connections that one check of the deadlines closes among the unheard, and again among the heard.

Strangers that are closed together connect again together, which would stall the loop."""
FAILED_PAUSE_S: Final = 0.05
"""After ``accept`` has failed, the port accepts nothing for so long."""


@dataclass(frozen=True)
class StrangerLimits:
    unheard_max: int = 1024
    """How many connections may be silent or waiting."""
    unheard_ms: int = 2000
    """For how long a connection may be silent or waiting."""
    heard_ms: int = 2000
    """How long a connection that is heard has to authenticate."""
    heard_per_s: float = 200.0
    """How many connections may begin their protocol in a second."""
    burst: int = 8
    """How many connections may begin their protocol at once. A TLS handshake blocks the event loop for about a
    millisecond, so a request may have to wait for this many handshakes."""


class Listener:
    """Listens on a port. ``connect`` makes the protocol object for a connection.

    ``refused`` is called with the reason when this class closes a stranger's connection."""

    def __init__(
        self,
        connect: Callable[[], asyncio.BaseProtocol],
        refused: Callable[[str], None],
        limits: StrangerLimits,
        context: ssl.SSLContext | None = None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._connect = connect
        self._refused = refused
        self._limits = limits
        self._tls: dict[str, Any] = {}
        """The arguments with which asyncio sets up TLS. Empty without TLS, or if the protocol does its own, as
        Raft's does."""
        if context is not None:
            seconds = limits.heard_ms / 1000
            self._tls = {"ssl": context, "ssl_handshake_timeout": seconds, "ssl_shutdown_timeout": seconds}
        self._ports: list[socket.socket] = []
        """The listening sockets, one for each address of the host."""
        # In the next two, the key is the file descriptor, and the oldest connection comes first.
        self._unheard: dict[int, tuple[socket.socket, float, str]] = {}
        """The silent and the waiting connections: the socket, when it was accepted, and its source address."""
        self._heard: dict[int, tuple[socket.socket, float]] = {}
        """The heard connections that have not authenticated: the socket, and when it entered that stage. One that
        was closed meanwhile stays here until its deadline."""
        self._waiting: dict[str, dict[int, None]] = {}
        """The waiting descriptors of each source address, the newest last. The first address is served next."""
        self._tokens = float(limits.burst)
        """The token bucket: how many more connections may be heard now."""
        self._counted_at = self._loop.time()
        """When ``_tokens`` was last refilled."""
        self._timer: asyncio.TimerHandle | None = None
        """Fires when there is a token for the next waiting connection."""
        self._deadline_timer: asyncio.TimerHandle | None = None
        """Fires when it is time to look for overdue connections."""
        self._tasks: set[asyncio.Task[None]] = set()
        """The tasks that hand a socket to its protocol."""

    async def start(self, host: str, port: int) -> int:
        """Listens on all addresses of ``host``, and returns the port. Raises OSError if one is in use."""
        found = await self._loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        try:
            for family, _, _, _, address in dict.fromkeys(found):
                self._ports.append(socket.create_server(address[:2], family=family, backlog=BACKLOG))
        except OSError:
            self.close()
            raise
        for each in self._ports:
            each.setblocking(False)
            self._loop.add_reader(each, self._accept, each)
        return int(self._ports[0].getsockname()[1])

    def close(self) -> None:
        """Stops listening, and closes the connections that were not heard yet. The owner must close the others."""
        for timer in (self._timer, self._deadline_timer):
            if timer is not None:
                timer.cancel()
        for each in self._ports:
            self._loop.remove_reader(each)
            each.close()
        self._ports.clear()
        for fd in list(self._unheard):
            self._drop(fd)
        for task in self._tasks:
            task.cancel()

    def is_stranger(self, transport: asyncio.BaseTransport | None) -> bool:
        return bool(self._heard) and _number(transport) in self._heard

    def proven(self, transport: asyncio.BaseTransport | None) -> None:
        """Ends the limits for a connection that has authenticated. May be called twice."""
        if self._heard and self._heard.pop(_number(transport), None) is not None:
            self._tokens = min(self._limits.burst, self._tokens + 1)
            self._hear()

    # --- the stages ---------------------------------------------------------------------------------------------

    def _accept(self, port: socket.socket) -> None:
        for _ in range(ACCEPTS_AT_ONCE):
            try:
                end, source = port.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError:  # usually because there are no more file descriptors
                self._drop_oldest()
                self._loop.remove_reader(port)
                self._loop.call_later(FAILED_PAUSE_S, self._resume, port)
                return
            end.setblocking(False)
            if len(self._unheard) >= self._limits.unheard_max:
                self._drop_oldest()
            fd = end.fileno()
            self._unheard[fd] = (end, self._loop.time(), source[0])
            self._loop.add_reader(fd, self._spoke, fd, source[0])
            if self._deadline_timer is None:
                self._deadline_timer = self._loop.call_later(DEADLINE_CHECK_S, self._close_overdue)

    def _resume(self, port: socket.socket) -> None:
        if port in self._ports:
            self._loop.add_reader(port, self._accept, port)

    def _spoke(self, fd: int, source: str) -> None:
        self._loop.remove_reader(fd)
        self._waiting.setdefault(source, {})[fd] = None
        self._hear()

    def _hear(self) -> None:
        now = self._loop.time()
        limits = self._limits
        self._tokens = min(limits.burst, self._tokens + (now - self._counted_at) * limits.heard_per_s)
        self._counted_at = now
        while self._waiting and self._tokens >= 1:
            source = next(iter(self._waiting))
            numbers = self._waiting.pop(source)
            fd, _ = numbers.popitem()
            if numbers:
                self._waiting[source] = numbers  # its next turn comes after the other addresses
            end, *_ = self._unheard.pop(fd)
            self._tokens -= 1
            self._heard.pop(fd, None)  # an earlier connection with this descriptor, closed since
            self._heard[fd] = (end, now)
            task = self._loop.create_task(self._run(end))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        if self._waiting and self._timer is None:
            self._timer = self._loop.call_later((1 - self._tokens) / limits.heard_per_s, self._hear_next)

    def _hear_next(self) -> None:
        self._timer = None
        self._hear()

    async def _run(self, end: socket.socket) -> None:
        # Ignore the error. If asyncio does the TLS, the owner's TLS context counts the failed handshakes, and a
        # broken connection needs no action.
        with suppress(OSError):
            await self._loop.connect_accepted_socket(self._connect, end, **self._tls)

    # --- deadlines ----------------------------------------------------------------------------------------------

    def _close_overdue(self) -> None:
        self._deadline_timer = None
        if self._unheard or self._heard:
            self._deadline_timer = self._loop.call_later(DEADLINE_CHECK_S, self._close_overdue)
        now = self._loop.time()
        limits = self._limits
        for fd, (_, since, _) in list(islice(self._unheard.items(), CLOSED_PER_CHECK)):
            if now - since < limits.unheard_ms / 1000:
                break
            self._drop(fd)
            self._refused(TOO_SLOW)
        for fd, (end, since) in list(islice(self._heard.items(), CLOSED_PER_CHECK)):
            if now - since < limits.heard_ms / 1000:
                break
            del self._heard[fd]
            if end.fileno() >= 0:
                self._refused(TOO_SLOW)
                with suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)  # makes the transport, which owns the descriptor, close it

    def _drop_oldest(self) -> None:
        if self._unheard:
            self._drop(next(iter(self._unheard)))
            self._refused(TOO_MANY)

    def _drop(self, fd: int) -> None:
        end, _, source = self._unheard.pop(fd)
        if numbers := self._waiting.get(source):
            numbers.pop(fd, None)
            if not numbers:
                del self._waiting[source]
        self._loop.remove_reader(fd)
        end.close()


def _number(transport: asyncio.BaseTransport | None) -> int:
    end = None if transport is None else transport.get_extra_info("socket")
    return -1 if end is None else int(end.fileno())
