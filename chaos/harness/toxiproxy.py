"""Runs Toxiproxy, a TCP proxy that can cut and slow a link while both ends keep their connection.

See https://github.com/Shopify/toxiproxy, version 2.12. Its server is a separate program. ``find_server`` looks for
it, but never downloads it (tools/get-toxiproxy does). The calls go through toxiproxy-python's
``APIConsumer``. That library's other classes know only one server in a process, and have no timeouts.

A toxic ``timeout`` of 0 drops all bytes of one direction and leaves the connection open, like a cut cable. Removing
the toxic closes these connections. A proxy that is ``disabled`` closes all connections at once, and refuses new
ones.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.cluster.spawning import die_with

VERSION = "v2.13.0"
VARIABLE = "ONCEKEEPER_TOXIPROXY"
PACKAGE = "github.com/Shopify/toxiproxy/v2/cmd/server"
CALL_S = 30.0
START_S = 60.0

# Upstream is from the node that connects to the node that accepts; downstream is the other direction.
UP = "upstream"
DOWN = "downstream"


class NoToxiproxy(Exception):
    """The program is not installed. The message says how to get it."""


class ToxiproxyFailed(Exception):
    """The server did not start, or refused a call."""


def cache_path() -> Path:
    base = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(base) / "oncekeeper" / f"toxiproxy-{VERSION}" / "server"


def find_server() -> Path:
    """Looks for the server in the environment variable, then in PATH, and then in the cache of
    tools/get-toxiproxy."""
    if find_spec("toxiproxy") is None:
        raise NoToxiproxy(
            "the package toxiproxy-python is missing: install Oncekeeper with its extra `chaos`"
        )
    named = os.environ.get(VARIABLE)
    if named:
        if os.access(named, os.X_OK) and Path(named).is_file():
            return Path(named)
        raise NoToxiproxy(f"{VARIABLE}={named} is no program that can be run")
    found = shutil.which("toxiproxy-server")
    if found:
        return Path(found)
    cached = cache_path()
    if os.access(cached, os.X_OK):
        return cached
    raise NoToxiproxy(
        "there is no Toxiproxy: no toxiproxy-server on PATH and nothing in "
        f"{cached}. Get it with tools/get-toxiproxy of the source tree, or (with Go) by:\n"
        f"  GOBIN={cached.parent} go install {PACKAGE}@{VERSION}\n"
        f"or name another one in {VARIABLE}"
    )


class Toxiproxy:
    """A running server. It ends with ``close``, or when this process ends."""

    def __init__(self, program: Path, log: Path) -> None:
        from toxiproxy.api import APIConsumer

        (port,) = free_ports(1)
        self._api = type("Api", (APIConsumer,), {"port": port})  # the library keeps the address in the class
        with log.open("ab") as out:
            self._process = subprocess.Popen(
                [str(program), "-host", "127.0.0.1", "-port", str(port)],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env={**os.environ, "LOG_LEVEL": "warn"},
                start_new_session=True,  # so that Ctrl-C at the terminal does not reach it
                preexec_fn=partial(die_with, os.getpid(), signal.SIGKILL),
            )
        try:
            self._wait_ready(log)
        except BaseException:
            self.close()
            raise

    def _wait_ready(self, log: Path) -> None:
        deadline = time.monotonic() + START_S
        while True:
            try:
                self.call("GET", "/proxies")
            except ToxiproxyFailed as error:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    said = log.read_text("utf-8", "replace")[-500:]
                    raise ToxiproxyFailed(f"Toxiproxy does not answer: {error}\n{said}") from error
                time.sleep(0.02)
            else:
                return

    def close(self) -> None:
        self._process.kill()
        self._process.wait(10)

    def call(self, method: str, path: str, body: object = None) -> Any:
        from toxiproxy.exceptions import InvalidToxic, NotFound, ProxyExists

        try:
            # If the environment names an HTTP proxy, do not send these local requests through it.
            answer = getattr(self._api, method.lower())(
                path, json=body, timeout=CALL_S, proxies={"no_proxy": "127.0.0.1"}
            )
            answer.raise_for_status()
        except (OSError, InvalidToxic, NotFound, ProxyExists) as error:  # `requests` raises OSErrors
            raise ToxiproxyFailed(f"{method} {path}: {error!r}") from error
        return answer.json() if answer.content else None

    def proxy(self, name: str, upstream: str) -> Proxy:
        """Makes a proxy for ``upstream`` ("HOST:PORT"), which listens on a port of its own."""
        # Do not let the kernel choose the port. It could give such a port to an outgoing connection while ``heal``
        # recreates the proxy.
        (port,) = free_ports(1)
        made = self.call(
            "POST", "/proxies", {"name": name, "listen": f"127.0.0.1:{port}", "upstream": upstream}
        )
        return Proxy(self, name, str(made["listen"]), upstream)


@dataclass(frozen=True)
class Proxy:
    server: Toxiproxy
    name: str
    listen: str
    upstream: str

    def add(self, toxic: str, kind: str, stream: str, attributes: Mapping[str, int]) -> None:
        body = {"name": toxic, "type": kind, "stream": stream, "attributes": dict(attributes)}
        self.server.call("POST", f"/proxies/{self.name}/toxics", body)

    def enable(self, enabled: bool) -> None:
        self.server.call("POST", f"/proxies/{self.name}", {"enabled": enabled})

    def heal(self) -> None:
        """Removes all faults from the proxy. The nodes must connect again."""
        # Delete the proxy and make a new one, instead of removing its toxics. To remove a toxic, the server waits
        # until the bytes that the toxic holds are delivered. If the other end of the connection is gone, it waits
        # for ever (seen with 2.12.0).
        self.server.call("DELETE", f"/proxies/{self.name}")
        body = {"name": self.name, "listen": self.listen, "upstream": self.upstream}
        self.server.call("POST", "/proxies", body)
