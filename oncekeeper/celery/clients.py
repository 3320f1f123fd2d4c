"""Finds the client for a broker URL."""

from __future__ import annotations

import re
from urllib.parse import unquote

from oncekeeper import App, Client

SCHEME = "oncekeeper://"

served: dict[str, App] = {}
"""In a worker: the application that it runs, by its broker URL. Its tasks always send to the worker's own cluster,
because only there can what they send be stored together with their end."""
_clients: dict[str, Client] = {}
_ADDRESSES = re.compile(r"[^/,]+:[0-9]+(,[^/,]+:[0-9]+)*/?")


def cluster_of(url: str) -> str | None:
    """Returns what ``Client`` takes: a directory, addresses, or None for the variable ONCEKEEPER_CLUSTER."""
    rest = url.removeprefix(SCHEME)
    if _ADDRESSES.fullmatch(rest):
        return ",".join(f"https://{address}" for address in rest.rstrip("/").split(","))
    return unquote(rest) if rest.strip("/") else None


def client_of(url: str) -> Client:
    """Returns the one client of this process for the URL. Raises NoCluster."""
    if url in served:
        return served[url].client
    return _clients.get(url) or _clients.setdefault(url, Client(cluster_of(url)))
