# Public: programs import this module by its name.
"""The tables that Oncekeeper keeps in your database, for SQLAlchemy and Alembic.

Alembic's autogenerate drops every table that it does not know. So name ours in its environment script:

    target_metadata = [Base.metadata, tables.metadata]
"""

from __future__ import annotations

import sqlalchemy as sa

from oncekeeper.host.libraries import require

__all__ = ["marks", "metadata", "outbox"]

require("sqlalchemy", by="oncekeeper.tables")


def outbox(metadata: sa.MetaData) -> sa.Table:
    """Adds the table of ``App(outbox=...)`` to ``metadata``, and returns it."""
    return sa.Table(
        "oncekeeper_outbox",
        metadata,
        sa.Column("number", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True),
        sa.Column("app", sa.String(200), nullable=False),
        sa.Column("handler", sa.String(200), nullable=False),
        sa.Column("queue", sa.String(200), nullable=False),
        sa.Column("task_key", sa.Text, nullable=False),
        sa.Column("body", sa.Text, nullable=False),
        sa.Column("ttr_ms", sa.BigInteger, nullable=False),
        sa.Column("due_ms", sa.BigInteger, nullable=False),
        sa.Column("then", sa.String(20), nullable=False),
        sa.Column("traceparent", sa.String(100), nullable=False),
        # Why the cluster did not take the task. Such rows stay until a person deletes them.
        sa.Column("refused", sa.Text),
    )


def marks(metadata: sa.MetaData, name: str = "oncekeeper_effects", schema: str | None = None) -> sa.Table:
    """Adds a table for the marks of ``checks.sql`` to ``metadata``, and returns it."""
    return sa.Table(
        name,
        metadata,
        # The cluster is a part of the key, because range ids of different clusters are the same numbers, and a
        # database may be used by one cluster after another.
        sa.Column("cluster", sa.String(64), primary_key=True),
        sa.Column("task_id", sa.String(64), primary_key=True),
        sa.Column("fence", sa.BigInteger, nullable=False),
        sa.Column("at", sa.DateTime(timezone=True), nullable=False),
        # True if the handler tried to commit a second transaction, so that only a part of its effect was committed.
        sa.Column("partial", sa.Boolean, nullable=False),
        schema=schema,
    )


metadata = sa.MetaData()
"""Has both tables, under their default names."""
outbox(metadata)
marks(metadata)
