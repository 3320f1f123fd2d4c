"""Refuses a library or an SQLite that is too old, by name, before it fails in a way that nobody understands.

An installer does not protect us. It applies the bounds of an extra only if the user names the extra, and it lets a
later installation replace a library with an older one.
"""

from __future__ import annotations

import os
import re
from importlib.util import find_spec
from typing import Final

from oncekeeper.errors import OncekeeperError

__all__ = ["TooOld", "require"]

CORE: Final = {
    "pysyncobj": "0.3.17",
    "mmh3": "5.3",
    "bitarray": "3.12",
    "msgspec": "0.22",
    "google-crc32c": "1.9.1",
    "attrs": "23.1",
    "aiohttp": "3.14.4",
    "websockets": "15",
    "typer": "0.16",
    "rich": "13",
    "uvloop": "0.23",
    "cryptography": "45.0.1",
    "packaging": "24",
    "joserfc": "1.8",
    "cronsim": "2.6",
    "tzdata": "2025.2",
}
"""The lowest version of each library that every installation has. A test compares them with pyproject.toml."""

LOWEST: Final = CORE | {
    "sqlalchemy": "2.0.41",
    "celery": "5.3",
    "django": "5.2",
    "django-celery-beat": "2.8",
    "django-celery-results": "2.6",
    "django-tasks": "0.12",
    "jpype1": "1.8.1",
    "confluent-kafka": "2.16.2",
    "psycopg": "3.3.6",
}
"""With those that only some features need."""

SQLITE_LOWEST: Final = "3.34"
"""The SQLite of RHEL 9."""

_MODULES: Final = {"jpype1": "jpype"}


class TooOld(OncekeeperError, ImportError):
    """A library is older than the oldest that Oncekeeper works with."""


def require(*libraries: str, by: str = "Oncekeeper") -> None:
    """Raises TooOld, and names each of these libraries that is too old. ``by`` is the feature that needs them.

    Call it before you import them. A missing library passes, because its import names it.
    """
    found = {name: _installed(name) for name in libraries}
    old = {name: has for name, has in found.items() if has and _numbers(has) < _numbers(LOWEST[name])}
    if old:
        needs = " and ".join(f"{name} {LOWEST[name]} or newer (this Python has {old[name]})" for name in old)
        wanted = " ".join(f'"{name}>={LOWEST[name]}"' for name in old)
        raise TooOld(f"{by} needs {needs}: pip install {wanted}")


def require_for_nodes() -> None:
    """Raises TooOld unless this Python can run a node or a remote worker."""
    require(*CORE)
    require_sqlite()


def require_sqlite() -> None:
    """Raises TooOld if the SQLite that this Python has loaded is too old."""
    import sqlite3

    if _numbers(sqlite3.sqlite_version) < _numbers(SQLITE_LOWEST):
        raise TooOld(
            f"Oncekeeper needs SQLite {SQLITE_LOWEST} or newer (this Python has {sqlite3.sqlite_version}): "
            "upgrade the system's SQLite, or use a Python that brings its own, such as that of uv or conda"
        )


def _installed(library: str) -> str:
    """Returns the version that an import would load, or "" if that is unknown.

    It is in the name of the folder that the installer has put beside the library. importlib.metadata would find it,
    too, but its import would delay the start of every command.
    """
    name = library.replace("-", "_")
    try:
        spec = find_spec(_MODULES.get(name, name))
        if spec is None or spec.origin is None:
            return ""
        beside = os.listdir(os.path.dirname(next(iter(spec.submodule_search_locations or ()), spec.origin)))
    except OSError, ValueError:  # it is in a zip file, or a test has put a mock into sys.modules
        return ""
    named = re.compile(rf"{name}-(\d[^-]*)(-py.*)?\.(dist|egg)-info", re.IGNORECASE)
    return max((found[1] for found in map(named.fullmatch, beside) if found), key=_numbers, default="")


def _numbers(version: str) -> list[int]:
    """Returns [2, 0, 0, 0] for "2.0" and also for "2.0.0rc1": a preview counts as its release."""
    numbers = re.split(r"[^0-9.]", version)[0].strip(".").split(".")
    return [*map(int, numbers), 0, 0, 0][:4]
