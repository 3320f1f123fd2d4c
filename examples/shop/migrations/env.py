"""Tells Alembic which database to change, and which tables it should have."""

from alembic import context
from shop.database import Base, engine

from oncekeeper import tables

target_metadata = [Base.metadata, tables.metadata]

with engine.connect() as connection:
    context.configure(connection, target_metadata=target_metadata)
    with context.begin_transaction():
        context.run_migrations()
