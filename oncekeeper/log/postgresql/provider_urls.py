"""Reads the URL of a database as providers and other libraries write it, and keeps its password apart.

The password is taken out once, where the URL comes in. So no status, error or file can show it. It stays in this
process, and is added again only to connect, or for the environment of a child.

Importing this module does not need psycopg.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from urllib.parse import quote, unquote

from oncekeeper.log.postgresql.urls import OWN_SCHEMA, is_postgres, split_schema

_HOST = r"(?:[\w.%-]*|\[[\w:.%]+\])(?::\d*)?"
_PLACE = rf"(?P<place>{_HOST}(?:,{_HOST})*(?:/[^/?#@\s]*)?)(?:\?(?P<query>(?:\w+=[^&\r\n]*+&*)*))?"
_ESCAPED = re.compile(rf"(?:(?P<login>[^/?@]*)@)?{_PLACE}")
_UNESCAPED = re.compile(rf"(?P<login>.*)@{_PLACE}")
_BARE_PERCENT = re.compile(r"%(?![0-9A-Fa-f]{2})|%00")
_OF_OTHER_LIBRARIES = frozenset(
    (
        *("connection_limit", "pool_timeout", "socket_timeout", "pgbouncer", "statement_cache_size"),
        *("max_connection_lifetime", "max_idle_connection_lifetime", "prepared_statement_cache_size"),
        *("supa", "workaround", "uselibpqcompat", "pool", "pool_mode", "conn_max_age", "conn_health_checks"),
    )
)
"""These parameters set the pools and caches of other libraries. None of them concerns security."""
_SSL_MODES = {"true": "require", "1": "require", "no-verify": "require", "false": "disable", "0": "disable"}
URL_CHARS_MAX = 8192

_secrets: dict[str, dict[str, str]] = {}


def bare(text: str) -> str:
    """Returns a value without the spaces, line ends and quotes that an env file leaves around it."""
    text = text.strip()
    return text[1:-1].strip() if text[:1] in ("'", '"') and text[-1] == text[0] else text


def is_database(text: str) -> bool:
    """Whether this name of a cluster is the URL of a database."""
    return is_postgres(bare(text))


def public_url(text: str) -> str:
    """Returns the URL without its password, in the form that ``parse_url`` takes. Such a URL is returned as it is.

    Raises ValueError, which never shows a password."""
    rest = bare(text).partition("://")[2]
    if len(rest) > URL_CHARS_MAX:
        raise ValueError(f"the database's URL must have at most {URL_CHARS_MAX:,} characters")
    found = _ESCAPED.fullmatch(rest) or _UNESCAPED.fullmatch(rest)
    if not is_database(text) or found is None or _BARE_PERCENT.search(found["place"]):
        raise ValueError(
            "the database's URL must be postgres://USER:PASSWORD@HOST:PORT/DATABASE, and may end in parameters "
            "such as ?sslmode=require&schema=NAME"
        )
    user, _, password = (found["login"] or "").partition(":")
    parameters = _parameters(found["query"] or "")
    secrets = {"password": _decoded(password)} if password else {}
    for name in [name for name in parameters if name.endswith(("password", "secret", "_key"))]:
        secrets[name] = parameters.pop(name)
    login = f"{quote(_decoded(user), safe='')}@" if user else ""
    url = _with(f"postgresql://{login}{found['place']}", parameters)
    split_schema(url)
    if secrets:
        _secrets[url] = secrets
    return url


def secrets_of(url: str) -> Mapping[str, str]:
    """Returns the parameters of libpq that ``public_url`` has taken out of this URL."""
    return _secrets.get(url, {})


def private_url(url: str) -> str:
    """Returns a public URL with its password again. Use it only for the environment of a child process."""
    return _with(url, secrets_of(url))


def _with(url: str, parameters: Mapping[str, str]) -> str:
    query = "&".join(f"{name}={quote(value)}" for name, value in parameters.items())
    return f"{url}{'&' if '?' in url else '?'}{query}" if query else url


def _decoded(text: str) -> str:
    """Returns the text as it is, if it cannot be percent-encoded."""
    try:
        return text if _BARE_PERCENT.search(text) else unquote(text, errors="strict")
    except UnicodeDecodeError:
        return text


def _parameters(query: str) -> dict[str, str]:
    pairs = (each.partition("=") for each in query.split("&") if each)
    given = {name: _decoded(value) for name, _, value in pairs if name not in _OF_OTHER_LIBRARIES}
    # Prisma's URLs end in schema=public, and its migrations drop the tables that they do not know there.
    if given.get("schema") == "public" or OWN_SCHEMA in given:
        given.pop("schema", None)
    if mode := given.get("sslmode", given.pop("ssl", "")):
        given["sslmode"] = _SSL_MODES.get(mode.lower(), mode)
    if given.pop("sslaccept", "") == "strict":
        given["sslmode"] = "verify-full"
        given.setdefault("sslrootcert", "system")
    return given
