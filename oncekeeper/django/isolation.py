"""Keeps tests away from the real database and the real cluster.

Django replaces a database by one for tests only if a test asks for it, and only after it has imported the tests.
So it is not enough to use Django's connection: we also check that it no longer leads where the settings say."""

from __future__ import annotations

import os
import sys
from typing import Any

from django.apps import apps
from django.db import connections

from oncekeeper.errors import NoCluster, SubmitFailed

_real_names: dict[str, str] = {}


def note_real_databases() -> None:
    """Call it when Django starts, before a test runner changes the settings."""
    for alias, given in connections.settings.items():
        _real_names.setdefault(alias, str(given["NAME"]))


def is_testing() -> bool:
    """Whether this process runs tests. Nodes that a test has started do not."""
    main = getattr(getattr(sys.modules.get("__main__"), "__spec__", None), "name", "")
    # Set by Django's setup_test_environment. It also sets mail.outbox, but so does the locmem backend.
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return (
        hasattr(state, "saved_data")
        or ("PYTEST_VERSION" in os.environ and "_pytest.config" in sys.modules)
        # Django loads its command only after it has started. Other programs may have such an argument, too.
        or (
            sys.argv[1:2] == ["test"]
            and (not apps.ready or "django.core.management.commands.test" in sys.modules)
        )
        or main == "unittest.__main__"
    )


def guard_cluster() -> None:
    if is_testing():
        raise NoCluster(
            "a test must not use the real cluster: run its tasks with oncekeeper.django.testing.run_tasks(), "
            "or in an InMemoryCluster"
        )


def is_real(connection: Any) -> bool:
    """Whether a connection leads to the database that the settings name, and not to one for tests."""
    name = str(connection.settings_dict["NAME"])
    of_tests = connection.settings_dict["TEST"]["NAME"]
    if connection.vendor == "sqlite" and connection.is_in_memory_db():
        return False
    return name == _real_names.get(connection.alias, name) and name != str(of_tests)


def guard_database(connection: Any) -> None:
    if is_testing() and is_real(connection):
        raise SubmitFailed(
            f"a test must not use the real database {connection.alias!r}: use django.test.TestCase (and name it in "
            "`databases`), or pytest's mark django_db. If it is a database for tests, repeat its NAME in its "
            'setting "TEST"'
        )


def is_for_this_test(alias: str) -> bool:
    connection = connections[alias]
    # A TestCase replaces the methods of the connections that it does not name in ``databases``.
    return not is_real(connection) and not hasattr(connection.cursor, "wrapped")
