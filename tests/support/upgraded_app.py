"""An application that every release can run, and a program that gives it work: ``python upgraded_app.py NAME``.

Each effect is a line in effects.txt. The program notes in NAME.txt which lines there must be, and ends when the
file NAME.stop exists. It uses the features that the release has which made the cluster."""

from __future__ import annotations

import inspect
import itertools
import os
import sys
import time
from pathlib import Path

from sqlalchemy import create_engine

import oncekeeper
from oncekeeper import App, current_task

HERE = Path(__file__).parent
ROUND_S = 3
"""The pace of the load. A restart of a node takes longer, so tasks of each kind come during each."""
HAS_ALL = not (HERE / "first-release").exists()
URGENT = {"priority": 5} if hasattr(oncekeeper, "TaskInfo") else {}  # nodes of every release must run these
ENDLESS = {"ttr": "none"} if hasattr(App, "thread_stop") else {}  # new workers tell it to old nodes, too
# A task that has raised counts as running for so long, and each restart of a node waits for it.
SOON_ABSENT = {"absent_after": 2} if "absent_after" in inspect.signature(App).parameters else {}
ORDERED = {"per": "account", "ordered": True} if (HERE / "with-order").exists() else {}
HAS_RUNS = (HERE / "with-runs").exists()
engine = create_engine(f"sqlite:///{HERE / 'shop.db'}", connect_args={"timeout": 60})
app = App("shop", **({"outbox": engine} if HAS_ALL else {}), **ENDLESS, **SOON_ABSENT)


def note(file: str, *lines: str) -> None:
    descriptor = os.open(HERE / file, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, "".join(f"{line}\n" for line in lines).encode())
    os.close(descriptor)


def has_effect(name: str) -> bool:
    return (HERE / "effects.txt").exists() and name in (HERE / "effects.txt").read_text().split()


def checked(**options):
    def declare(function):
        task = app.task(on_doubt="check", retry_delay=0.2, **options)(function)
        task.check(has_effect)
        return task

    return declare


@checked()
def plain(name: str) -> None:
    note("effects.txt", name)


@checked(kind="cpu")
def compute(name: str) -> None:
    note("effects.txt", name)


@checked()
def second_try(name: str) -> None:
    if current_task().attempt == 1:
        raise RuntimeError("not yet")
    note("effects.txt", name)


@checked()
def parent(name: str) -> None:
    plain.options(key=f"{name}-child").submit(f"{name}-child")
    note("effects.txt", name)


@checked(**({"concurrency": 2, "rate": "20/s"} if HAS_ALL else {}))
def limited(name: str) -> None:
    note("effects.txt", name)


@checked()
def follow(name: str) -> None:
    note("effects.txt", name if has_effect(f"{name}-before") else f"{name}-too-early")


@app.task(on_doubt="check", **ORDERED)
def book(name: str, account: str) -> None:
    note("effects.txt", name)


@book.check
def was_booked(name: str, account: str) -> bool:
    return has_effect(name)


if HAS_RUNS:
    from oncekeeper import workflows

    @app.workflow
    def trip(name: str) -> None:
        plain(f"{name}-step")
        workflows.sleep("10s")  # so that another release goes on with it
        plain(f"{name}-next-step")


def submit_round(name: str) -> list[str]:
    """Returns the effects that the tasks must have."""
    plain.submit_many([(f"{name}-{number}",) for number in range(5)])
    for _ in range(2):
        plain.options(key=name).submit(f"{name}-keyed")
    # Every release is given these keys. So a node must know what a node of another one has executed.
    again = f"again-{name.rpartition('-')[2]}"
    plain.options(key=again).submit(again)
    plain.options(delay=3).submit(f"{name}-soon")
    plain.options(delay=12, **URGENT).submit(f"{name}-later")
    for task in (compute, second_try, parent, limited):
        task.options(**URGENT).submit(f"{name}-{task.name}")
    ends = [*map(str, range(5)), "keyed", "soon", "later", "shop.parent-child"]
    ends += [task.name for task in (compute, second_try, parent, limited)]
    for number in range(3):
        book.submit(f"{name}-book-{number}", name.partition("-")[0])
        ends.append(f"book-{number}")
    if HAS_ALL:
        before = second_try.submit(f"{name}-chain-before")
        follow.options(after=before).submit(f"{name}-chain")
        with engine.begin() as connection:
            plain.options(**URGENT).submit_in(connection, f"{name}-outbox")
        ends += ["chain-before", "chain", "outbox"]
    if HAS_RUNS:
        trip.submit(name)
        ends += ["step", "next-step"]
    return [again, *(f"{name}-{end}" for end in ends)]


if __name__ == "__main__":
    program = sys.argv[1]
    for round_ in itertools.count():
        note(f"{program}.txt", *submit_round(f"{program}-{round_}"))
        time.sleep(ROUND_S)
        if (HERE / f"{program}.stop").exists():
            break
