"""Finds out whether the outbox can be used in a database of MySQL or MariaDB.

Projects on MySQL have run without an outbox, so they may lack what it needs. They must go on working. Until they
have it, their tasks are stored after the commit, and a warning says why."""

from __future__ import annotations

from typing import Any

from oncekeeper.databases import OUTBOX_TABLE

_TABLE = f"""
    SELECT engine, table_collation FROM information_schema.tables
    WHERE table_schema = DATABASE() AND table_name = '{OUTBOX_TABLE}'"""


def lack_in_settings(given: dict[str, Any]) -> str:
    """Returns why a database with these settings can have no outbox; "" if it can."""
    if not given["AUTOCOMMIT"]:
        return "it has AUTOCOMMIT = False"
    if (charset := given["OPTIONS"].get("charset", "utf8mb4")) != "utf8mb4":
        return f"its charset is {charset}, which lacks characters: set it to utf8mb4"
    return ""


def lack_in_database(connection: Any) -> str:
    """Returns why the outbox cannot be used now; "" if it can."""
    if lack := lack_in_settings(connection.settings_dict):
        return lack
    with connection.cursor() as cursor:
        cursor.execute(_TABLE)
        engine, collation = cursor.fetchone() or ("", "")
    if not connection.features.has_select_for_update_skip_locked:
        return "the outbox needs MySQL 8.0.1 or MariaDB 10.6"
    if engine != "InnoDB" or not collation.startswith("utf8mb4"):
        return f"its table is missing or not converted: run `manage.py migrate --database {connection.alias}`"
    return ""
