"""Django's system checks, for set-ups in which tasks would fail or wait."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from importlib import import_module
from typing import Any

from django.apps import apps
from django.core import checks
from django.db import connections, router

from oncekeeper.django.conf import ProjectSettings, pool_size, read_settings, vendor_of
from oncekeeper.django.isolation import is_testing
from oncekeeper.django.mysql import lack_in_database, lack_in_settings
from oncekeeper.errors import ApplicationError

NODES = 3  # as `cluster up` starts them
BESIDE_THREADS = 4
"""The other connections of a node: two processes read the outbox, and each has one thread for its async tasks."""


def check_set_up(**_: Any) -> list[Any]:
    try:
        app = import_module("oncekeeper.django.project").app
    except ApplicationError as error:
        return [checks.Error(str(error), id="oncekeeper.E001")]
    found = list(_of_databases(app.settings))
    try:
        app.import_included()
        app.verify()
    except ApplicationError as error:
        found.append(checks.Error(str(error), id="oncekeeper.E002"))
    return found


def _of_databases(given: ProjectSettings) -> Iterator[Any]:
    models = list(apps.get_app_config("oncekeeper").get_models())
    if not given.databases:
        yield _no_outbox(
            f"it needs PostgreSQL, MySQL or SQLite, and the database is {vendor_of('default')}, or "
            'ONCEKEEPER["DATABASES"] is empty'
        )
    for alias in given.databases:
        may_migrate = all(router.allow_migrate_model(alias, model) for model in models)
        if vendor_of(alias) == "mysql":
            by_router = "" if may_migrate else "a router keeps `migrate` from making its table"
            if lack := by_router or lack_in_settings(connections.settings[alias]):
                yield _no_outbox(f"the database {alias!r} cannot have one, because {lack}")
            continue
        if not may_migrate:
            yield checks.Error(
                f"A router keeps `migrate` from making Oncekeeper's tables in the database {alias!r}.",
                hint='Let allow_migrate return True for the label "oncekeeper", or change ONCEKEEPER["DATABASES"].',
                id="oncekeeper.E003",
            )
        if not connections.settings[alias]["AUTOCOMMIT"]:
            yield checks.Error(
                f"The database {alias!r} has AUTOCOMMIT = False, so nodes cannot delete rows of its outbox.",
                hint='Turn it on, or leave the database out of ONCEKEEPER["DATABASES"].',
                id="oncekeeper.E004",
            )
        if connections[alias].vendor == "sqlite" and not is_testing():
            yield from _of_sqlite(connections[alias])
    for alias in connections:
        if (size := pool_size(alias)) is not None and size <= given.threads:
            yield checks.Warning(
                f"The pool of the database {alias!r} has {size} connections, for {given.threads} threads and the "
                "outbox. A task that waits too long for a connection fails.",
                hint='Raise the pool\'s max_size, or lower ONCEKEEPER["THREADS"].',
                id="oncekeeper.W003",
            )


def _no_outbox(why: str) -> Any:
    return checks.Warning(
        f"Tasks have no outbox: {why}. A submit in a transaction is stored after the commit, and is lost if the "
        "process dies in between.",
        hint="Until then, give each process that submits the variables of `oncekeeper cluster env --role submit`.",
        id="oncekeeper.W001",
    )


def _of_sqlite(connection: Any) -> Iterator[Any]:
    mode = connection.settings_dict["OPTIONS"].get("transaction_mode") or "DEFERRED"
    if connection.is_in_memory_db():
        yield checks.Warning(
            f"The database {connection.alias!r} is in memory, so no node can read its outbox.",
            hint="Use a file, except in tests.",
            id="oncekeeper.W002",
        )
    elif mode.upper() == "DEFERRED":
        # SQLite does not let a transaction that has read wait for another writer, whatever its timeout is.
        yield checks.Warning(
            f"Nodes and tasks write to the database {connection.alias!r}, too. A transaction that reads and then "
            'writes at that moment fails with "database is locked".',
            hint='Add "transaction_mode": "IMMEDIATE" to its OPTIONS. Then transactions wait for each other.',
            id="oncekeeper.W005",
        )


def check_connections(databases: Sequence[str] | None = None, **_: Any) -> list[Any]:
    """Asks the database, so only `migrate` and `check --database` run it."""
    return list(_of_connections(databases or ()))


def _of_connections(databases: Sequence[str]) -> Iterator[Any]:
    try:
        given = read_settings()
    except ApplicationError:
        return  # check_set_up reports it
    needed = NODES * (given.threads + BESIDE_THREADS)
    for alias in databases:
        is_asked = alias in given.databases and connections[alias].vendor == "mysql" and not is_testing()
        is_new = is_asked and not lack_in_settings(
            connections.settings[alias]
        )  # check_set_up reports the others
        if is_new and (lack := lack_in_database(connections[alias])):
            yield _no_outbox(f"in the database {alias!r}, {lack}")
        if connections[alias].vendor == "postgresql":
            with connections[alias].cursor() as cursor:
                cursor.execute("SHOW max_connections")
                allowed = int(cursor.fetchone()[0])
            if needed > allowed / 2:
                yield checks.Warning(
                    f"{NODES} nodes may open {needed} of the {allowed} connections that the database {alias!r} "
                    "allows. A burst of tasks could lock the web site out.",
                    hint='Lower ONCEKEEPER["THREADS"], raise max_connections, or use PgBouncer.',
                    id="oncekeeper.W004",
                )
