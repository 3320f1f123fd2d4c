"""Trees of tasks that submit each other in every way. Leaves and ends write rows, which tests count."""

from __future__ import annotations

import sqlalchemy as sa

from oncekeeper import App, checks, current_task
from tests.support.recorder import home

HOME = home()
engine = sa.create_engine(f"sqlite:///{HOME / 'shop.db'}", connect_args={"timeout": 60})
app = App("flow", outbox=engine, retry_delay="50ms", retries=20)
LATE = {"delay": "150ms"}  # so that a dependent which starts too early finds a leaf missing


def write(connection: sa.Connection, table: str, flow: str, what: object) -> None:
    connection.execute(sa.text(f"INSERT INTO {table} VALUES (:flow, :what)"), {"flow": flow, "what": what})


@app.task(on_doubt="rerun")
def at_return(flow: str) -> None:
    at_once.submit(flow)


@app.task(on_doubt="rerun")
def at_once(flow: str) -> None:
    by_outbox.options(submit_now=True, key=f"{flow}/now").submit(flow)


@app.task(on_doubt="rerun")
def by_outbox(flow: str) -> None:
    with engine.begin() as transaction:
        with_effect.options(key=f"{flow}/outbox").submit_in(transaction, flow)
    with engine.connect() as connection, connection.begin() as undone:
        leaf.submit_in(connection, flow, -1)
        undone.rollback()


@app.task(on_doubt=checks.sql(engine))
def with_effect(flow: str) -> None:
    with engine.begin() as transaction:
        write(transaction, "leaves", flow, 0)
        leaf.options(**LATE).submit_many((flow, number) for number in (1, 2, 3))


@app.task(on_doubt=checks.sql(engine))
def leaf(flow: str, number: int) -> None:
    with engine.begin() as transaction:
        write(transaction, "leaves", flow, number)


@app.task(on_doubt="rerun", retries=0)
def fragile(flow: str) -> None:
    if (HOME / f"broken {flow}").exists():
        raise FileExistsError("as told")
    at_return.submit(flow)


@app.task(on_doubt="rerun")
def with_own_end(flow: str) -> None:
    fragile.submit(flow)
    end.options(after=app.handle(current_task().id).with_children).submit(flow)


@app.task(on_doubt=checks.sql(engine))
def end(flow: str) -> None:
    with engine.begin() as transaction:
        count = sa.text("SELECT count(*) FROM leaves WHERE flow = :flow")
        write(transaction, "ends", flow, transaction.execute(count, {"flow": flow}).scalar())


@app.task(on_doubt="rerun", unique="unfinished", retries=1000, retry_delay_max="100ms")
def shared(flow: str) -> None:
    if (HOME / f"closed {flow}").exists():
        raise FileExistsError("as told")
    fragile.submit(flow)
