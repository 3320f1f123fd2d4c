"""Reads the name of a cluster: its data directory, the addresses of its nodes, the URL of its database, or a URL
with ``oncekeeper://``.

``Client(...)``, ``--cluster``, ``--dir``, ONCEKEEPER_CLUSTER and Celery's ``broker_url`` all come here, so a name
means the same cluster everywhere. An error shows only the scheme, host and port of an address, because people put
passwords and tokens into the other parts.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote, urlsplit

from oncekeeper.errors import NoCluster
from oncekeeper.log.postgresql.provider_urls import is_database, public_url
from oncekeeper.text.lists import items_in
from oncekeeper.text.variables import variable

CLUSTER_VARIABLE = "ONCEKEEPER_CLUSTER"
TOKEN_VARIABLE = "ONCEKEEPER_TOKEN"
DIRECTORY_DEFAULT = "oncekeeper-data"
SCHEME = "oncekeeper://"
_URL = re.compile(r"[A-Za-z][\w+.-]+(?::[\w+.-]+)?://")  # also jdbc:postgresql://
_HTTP = re.compile(r"https?://", re.IGNORECASE)
_HOST = r"(?:[\w.-]+|\[[\da-fA-F:]+\])"
_HOST_AND_PORT = re.compile(rf"{_HOST}:\d+(?=[/?#,;\s]|$)")
_HARMLESS = re.compile(rf"(?i:https?://)?{_HOST}?(?::\d*)?")
_AS_FOR_REDIS = re.compile(r"[\w-][\w.-]*/\d+")
_SURELY_PATH = re.compile(r"(?:~|\.{0,2})/(?!/)|[A-Za-z]:[/\\]")
_OF_CONNECTION = re.compile(r"(?i)^[^:]*:[^@]*@|:/|^postgres(?:ql)?:|(?:password|pwd|host|dbname)\s*=")
_NO_LOGIN = f"takes no user and no password: put the token into {TOKEN_VARIABLE}"


@dataclass(frozen=True)
class DatabasePlace:
    """The place of a cluster whose containers have no disks."""

    url: str  # without its password


Place = Path | DatabasePlace | tuple[str, ...]
"""An absolute data directory, a database, or the URLs of nodes: http://host:port or https://host[:port]."""


def cluster_in_environment(environ: Mapping[str, str] | None = None) -> str:
    """Returns what ONCEKEEPER_CLUSTER says, or "". Raises NoCluster."""
    return variable(CLUSTER_VARIABLE, environ, refusal=NoCluster)


def place_of(given: str | os.PathLike[str] | None, environ: Mapping[str, str] | None = None) -> Place | None:
    """Returns the place that ``given`` names, or else ONCEKEEPER_CLUSTER; None if neither names one. The place need
    not exist. Raises NoCluster."""
    if given is not None and not isinstance(given, str):
        return _directory(os.fspath(given))
    if given is not None and (place := _read(given, "cluster")) is not None:
        return place
    return _read(name, CLUSTER_VARIABLE) if (name := cluster_in_environment(environ)) else None


def as_written(given: str | os.PathLike[str] | None, environ: Mapping[str, str] | None = None) -> str:
    """Returns the text from which ``place_of`` has made a directory, without the scheme."""
    name = os.fspath(given or "").strip().removeprefix(SCHEME)
    if not name.strip("/"):
        name = cluster_in_environment(environ).removeprefix(SCHEME)
    return name if name.strip("/") else DIRECTORY_DEFAULT


def _read(name: str, source: str) -> Place | None:
    if os.path.lexists(name):
        return _directory(name)
    name = name.strip()
    if is_database(name):
        try:
            return DatabasePlace(public_url(name))
        except ValueError as error:
            raise NoCluster(f"{source}: {error}") from None
    if name.startswith(('"', "'")):
        raise NoCluster(
            f"{source} begins with a quotation mark. Write it without quotes: `docker --env-file` and "
            "`env $(cat FILE)` take them as part of the value"
        )
    if re.search(r"\s(#|[A-Z_]+=)", name) and not os.path.lexists(os.path.expanduser(name)):
        raise NoCluster(f"{source} has a comment or another variable after it: give each a line of its own")
    if _HTTP.match(name):
        return _urls(items_in(name), source)
    if name.startswith(SCHEME):
        return _of_broker_url(name.removeprefix(SCHEME))
    if url := _URL.match(name):
        raise NoCluster(
            f"{source} is a URL that begins with {url[0]}, but must be the cluster's data directory, the "
            "addresses of its nodes (`oncekeeper cluster env --role submit` prints them), or postgres://…. A "
            "program that has only your own database needs none of these: it submits with submit_in"
        )
    if _HOST_AND_PORT.match(name):
        raise NoCluster(f"{source}: each address must begin with https://, or http:// without TLS")
    if not name.isprintable() and not os.path.lexists(name):
        raise NoCluster(f"{source} has a line break or an invisible character in it: type it anew")
    return _directory(name)


def _directory(name: str) -> Path:
    """Many errors show a directory's name. So this refuses a name that may contain a password."""
    if _OF_CONNECTION.search(name) and not (_SURELY_PATH.match(name) or os.path.lexists(name)):
        raise NoCluster(
            "the cluster's name is not shown, because it looks like a mistyped URL or a connection string. Write "
            "postgres://USER:PASSWORD@HOST:PORT/DATABASE, with nothing before it. Begin a directory with ./"
        )
    return Path(name).expanduser().absolute()


def _of_broker_url(rest: str) -> Place | None:
    """Reads what follows ``oncekeeper://``. URLs of Redis end with /0, and those of RabbitMQ with //."""
    hosts, _, path = rest.partition("/")
    if "@" in hosts:
        raise NoCluster(f"{SCHEME} {_NO_LOGIN}")
    if not rest.strip("/"):
        return None
    if not _HOST_AND_PORT.match(hosts):
        if _AS_FOR_REDIS.fullmatch(rest) and not os.path.lexists(rest):
            raise NoCluster(f"{SCHEME}{rest} needs the port of the nodes, as in {SCHEME}{hosts}:8001")
        return _directory(unquote(rest))
    if path not in ("", "/", "0"):
        # Dropping it would join applications that /1 and /2 have kept apart.
        raise NoCluster(
            f"{SCHEME}HOST:PORT takes nothing after the port: a cluster has no numbered databases or virtual "
            "hosts. Keep applications apart by their queues, or give each its own cluster"
        )
    if not all(map(_HOST_AND_PORT.fullmatch, addresses := items_in(hosts))):
        raise NoCluster(f"each address after {SCHEME} must be HOST:PORT, with nothing after it")
    return _urls([f"https://{address}" for address in addresses], SCHEME)


def _urls(addresses: list[str], source: str) -> tuple[str, ...]:
    if any("@" in address for address in addresses):
        raise NoCluster(f"{source} {_NO_LOGIN}")
    urls = tuple(_url(address, f"{source}: address {at}") for at, address in enumerate(addresses, 1))
    if len({url.partition("://")[0] for url in urls}) > 1:
        raise NoCluster(f"{source}: addresses must be all http:// or all https://")
    return urls


def _url(address: str, what: str) -> str:
    scheme, between, rest = address.partition("://")
    url = scheme.lower() + between + rest.rstrip("/").removesuffix("/v1")  # the routes begin with /v1 already
    try:
        parts = urlsplit(url)
        # A load balancer's address has no port. With http:// that would send the token in clear by mistake.
        has_port = parts.port is not None or (parts.scheme == "https" and not url.endswith(":"))
        if _HTTP.match(url) and parts.hostname and has_port and url == f"{parts.scheme}://{parts.netloc}":
            return url
    except ValueError:
        pass  # the port is no number, or the brackets are wrong
    if (_HTTP.match(address) or _HOST_AND_PORT.match(address)) and (begin := _HARMLESS.match(address)):
        what += f" ({begin[0]}{'' if begin[0] == address else '…'})"
    raise NoCluster(f"{what} must be http://HOST:PORT or https://HOST[:PORT]")
