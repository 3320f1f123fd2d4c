"""A TCP proxy on loopback, like the address that a provider gives to a database.

Toxiproxy treats all connections of a proxy alike. This one can fail a single connection, while new ones work.
"""

from __future__ import annotations

import select
import socket
import threading
from contextlib import suppress

from oncekeeper.node.cluster.free_ports import free_ports


class RelayedLink:
    """One connection through the relay."""

    def __init__(self, client: socket.socket, server: socket.socket) -> None:
        self._client = client
        self._server = server
        self._is_silent = False

    def go_silent(self, *, tells_server: bool) -> None:
        """From now on no byte gets through, and the client is not told. Its TCP packets are still acknowledged,
        so keepalives do not help. Unless ``tells_server``, the server keeps its side open, too."""
        self._is_silent = True
        if tells_server:
            with suppress(OSError):
                self._server.shutdown(socket.SHUT_RDWR)

    def cut(self) -> None:
        """Closes both sides."""
        for end in (self._client, self._server):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def carry(self) -> None:
        """Returns when the client has no connection any more."""
        with suppress(OSError):
            while True:
                ends = [self._client] if self._is_silent else [self._client, self._server]
                for end in select.select(ends, [], [])[0]:
                    data = end.recv(65536)
                    if not data and (end is self._client or not self._is_silent):
                        return
                    if not self._is_silent:
                        (self._server if end is self._client else self._client).sendall(data)

    def client_has_left(self) -> None:
        """A silent link keeps the server's side open until ``close``."""
        self._client.close()
        if not self._is_silent:
            self._server.close()

    def close(self) -> None:
        self.cut()
        self._server.close()


class Relay:
    def __init__(self, target: int) -> None:
        (self.port,) = free_ports(1)
        self.target: int | None = target
        self._links: set[RelayedLink] = set()
        self._lock = threading.Lock()
        self._door = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self._accept, name="relay", daemon=True).start()

    def links(self) -> list[RelayedLink]:
        """Returns the connections that clients hold now."""
        with self._lock:
            return list(self._links)

    def point_to(self, target: int | None) -> None:
        """Cuts all connections. New ones go to this port; with None they are closed at once."""
        with self._lock:
            self.target = target
            for link in self._links:
                link.cut()

    def close(self) -> None:
        self.point_to(None)
        self._door.shutdown(socket.SHUT_RDWR)  # ends the wait in ``accept``
        self._door.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._door.accept()
                threading.Thread(target=self._serve, args=(client,), name="relay", daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with self._lock:  # so that no link to an earlier target is added after ``point_to``
            server = self._connect()
            if server is None:
                client.close()
                return
            link = RelayedLink(client, server)
            self._links.add(link)
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        link.carry()
        with self._lock:
            self._links.remove(link)
            link.client_has_left()

    def _connect(self) -> socket.socket | None:
        if self.target is not None:
            with suppress(OSError):
                return socket.create_connection(("127.0.0.1", self.target))
        return None
