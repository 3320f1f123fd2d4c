"""Gives the tests a database of their own: SHOP_TEST_DATABASE, or else an SQLite file. They empty it."""

import os
import tempfile
from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config

from oncekeeper import tables

folder = tempfile.TemporaryDirectory()
# Before any test imports the shop, which makes its engine then.
os.environ["SHOP_DATABASE"] = os.environ.get("SHOP_TEST_DATABASE", f"sqlite:///{folder.name}/shop.db")


@pytest.fixture(scope="session")
def alembic():
    config = Config(Path(__file__).parents[1] / "alembic.ini")
    command.upgrade(config, "head")
    yield config
    folder.cleanup()


@pytest.fixture(autouse=True)
def empty_database(alembic):
    from shop.database import Base, engine

    with engine.begin() as connection:
        for table in reversed(Base.metadata.sorted_tables + tables.metadata.sorted_tables):
            connection.execute(table.delete())
