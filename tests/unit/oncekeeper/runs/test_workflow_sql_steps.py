"""A step under ``checks.sql`` that dies after its commit has left its result with its mark, if that was certain."""

from dataclasses import dataclass

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from oncekeeper import App, checks
from oncekeeper.chaos.testing.crashes import WorkerDied

INSERT = sa.text("insert into invoices default values")
engine = None


class Base(DeclarativeBase): ...


class Row(Base):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)


@dataclass
class Invoice:
    number: int
    text: str


def behind_the_block() -> int:
    with engine.begin() as transaction:
        number = transaction.execute(INSERT).lastrowid
    return number  # noqa: RET504 - this is the shape that is tested


def inside_the_block() -> Invoice:
    text = "ü" * 100
    with Session(engine) as session, session.begin():
        session.add(row := Row())
        session.flush()
        return Invoice(row.id, text=text)


def after_a_commit() -> dict:
    with Session(engine) as session:
        session.add(row := Row())
        session.commit()
        return {"number": row.id}


def changed_after_the_commit() -> int:
    with engine.begin() as transaction:
        number = transaction.execute(INSERT).lastrowid
    number += 100
    return number


def one_of_two_returns() -> int:
    with engine.begin() as transaction:
        number = transaction.execute(INSERT).lastrowid
        if number == 1:
            return 100
    return number


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (behind_the_block, "1"),
        (inside_the_block, repr(Invoice(1, "ü" * 100))),
        (after_a_commit, "{'number': 1}"),
        (changed_after_the_commit, None),
        (one_of_two_returns, None),
    ],
    ids=range(5),
)
def test_the_run_gets_the_true_result_or_stops(oncekeeper_cluster, tmp_path, monkeypatch, function, expected):
    monkeypatch.setitem(globals(), "engine", sa.create_engine(f"sqlite:///{tmp_path}/shop.db"))
    Base.metadata.create_all(engine)
    app = App("shop")
    step = app.task(on_doubt=checks.sql(engine))(function)

    @app.workflow
    def bill() -> str:
        return repr(step())

    keep = step.handler.keep

    def die_once(task, value):
        step.handler.keep = keep
        raise WorkerDied

    step.handler.keep = die_once
    run = bill.submit()
    oncekeeper_cluster.advance("10s")
    assert (run.status(), run.info()["result"]) == ("succeeded" if expected else "stopped", expected)
    with engine.connect() as connection:
        assert connection.execute(sa.text("select id from invoices")).all() == [(1,)]
    engine.dispose()


def test_an_async_step_leaves_its_result_too(oncekeeper_cluster, tmp_path):
    Base.metadata.create_all(sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool))
    database = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    app = App("shop")

    @app.task(on_doubt=checks.sql(database))
    async def open_invoice() -> int:
        async with database.begin() as transaction:
            row = (await transaction.execute(sa.text(f"{INSERT} returning id"))).one()
        return row.id

    @app.workflow
    async def bill() -> int:
        return await open_invoice()

    oncekeeper_cluster.crash(open_invoice, at="return row.id")
    assert bill.submit().result(timeout="10m") == 1
