"""Reads the setting ONCEKEEPER, an optional dict."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, NamedTuple

from django.conf import ENVIRONMENT_VARIABLE, settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from oncekeeper.databases import DIALECTS
from oncekeeper.errors import ApplicationError

THREADS = 8
"""Each may hold a connection. PostgreSQL allows 100 by default, so three nodes leave most of them to the site."""
POOL_SIZE = 4  # psycopg's default
OUTBOX_VENDORS = (*DIALECTS, "mysql")
KEYS = ("NAME", "STRICT", "DATABASES", "THREADS", "INCLUDE", "TASK_DEFAULTS")
NOT_IN_PRODUCTION = (
    "DEBUG is False, so this may be a database in production, and `dev` would take its tasks away from "
    "the real nodes. Use the settings for development, or `manage.py oncekeeper cluster up`"
)


class WrongSetting(ImproperlyConfigured, ApplicationError):
    """Both Django's commands and ours report it without a traceback."""


class ProjectSettings(NamedTuple):
    name: str
    databases: tuple[str, ...]
    """The aliases of the databases whose outbox is used."""
    threads: int
    include: tuple[str, ...]
    task_defaults: Mapping[str, Any]


def read_settings() -> ProjectSettings:
    """Raises WrongSetting. Connects to no database."""
    if not settings.configured and not os.environ.get(ENVIRONMENT_VARIABLE):
        raise WrongSetting(
            f"oncekeeper.django needs Django's settings: set {ENVIRONMENT_VARIABLE}, or use `manage.py oncekeeper`"
        )
    given = getattr(settings, "ONCEKEEPER", {})
    if not isinstance(given, Mapping):
        raise WrongSetting(f"ONCEKEEPER must be a dict, not {type(given).__name__}")
    for key in given:
        if key not in KEYS:
            raise WrongSetting(f"ONCEKEEPER has no key {key!r}; its keys are {', '.join(KEYS)}")
    name = given.get("NAME", "django")
    threads = given.get("THREADS", _default_threads())
    defaults = given.get("TASK_DEFAULTS", {})
    if not isinstance(name, str):
        raise _wrong("NAME", name, "must be a text")
    if type(threads) is not int or threads < 1:
        raise _wrong("THREADS", threads, "must be a whole number from 1 on")
    if not isinstance(defaults, Mapping):
        raise _wrong("TASK_DEFAULTS", defaults, 'must be a dict of options of tasks, such as {"retries": 3}')
    if "STRICT" in given:
        if not isinstance(given["STRICT"], bool):
            raise _wrong("STRICT", given["STRICT"], "must be True or False")
        defaults = {"strict": given["STRICT"], **defaults}
    return ProjectSettings(name, _databases(given), threads, _texts(given, "INCLUDE"), defaults)


def pool_size(alias: str) -> int | None:
    """Returns how many connections the psycopg pool of each process may have; None without a pool."""
    if not (pool := connections.settings[alias]["OPTIONS"].get("pool")):
        return None
    return POOL_SIZE if pool is True else int(pool.get("max_size") or pool.get("min_size", POOL_SIZE))


def vendor_of(alias: str) -> str:
    # Not by connections[alias]: Django's test runners replace these objects later.
    return str(connections.create_connection(alias).vendor)


def _default_threads() -> int:
    """A task that waits too long for a pool fails. The outbox needs one of the pool's connections, too."""
    return max(1, min([THREADS, *(size - 1 for size in map(pool_size, connections) if size)]))


def _databases(given: Mapping[str, Any]) -> tuple[str, ...]:
    if "DATABASES" not in given:
        return (DEFAULT_DB_ALIAS,) if vendor_of(DEFAULT_DB_ALIAS) in OUTBOX_VENDORS else ()
    aliases = _texts(given, "DATABASES")
    for alias in aliases:
        if alias not in connections.settings:
            raise _wrong("DATABASES", list(aliases), f"names {alias!r}, which is not in DATABASES")
        if (vendor := vendor_of(alias)) not in OUTBOX_VENDORS:
            rule = f"names a database of {vendor}, and the outbox needs {' or '.join(OUTBOX_VENDORS)}"
            raise _wrong("DATABASES", list(aliases), rule)
    return tuple(dict.fromkeys(aliases))


def _texts(given: Mapping[str, Any], key: str) -> tuple[str, ...]:
    value = given.get(key, ())
    if not isinstance(value, (list, tuple)) or not all(isinstance(each, str) for each in value):
        raise _wrong(key, value, "must be a list of texts")
    return tuple(value)


def _wrong(key: str, value: object, rule: str) -> WrongSetting:
    return WrongSetting(f'ONCEKEEPER["{key}"] = {value!r} {rule}')
