"""The application that the bench's nodes run, for all groups but live traffic."""

from __future__ import annotations

import mmap
import time
from pathlib import Path

from oncekeeper import App
from oncekeeper.chaos.bench.effect_files import EFFECTS, NUMBER, START, STARTS, append, home

app = App("bench", absent_after=0)


@app.task(kind="cpu", on_doubt="rerun")
def rerun(number: int) -> None:
    append(EFFECTS, NUMBER.pack(number))


@app.task(kind="cpu", on_doubt="check")
def checked(number: int) -> None:
    append(EFFECTS, NUMBER.pack(number))


@checked.check
def took_effect(number: int) -> bool:
    return find_effect(home() / EFFECTS, number)


@app.task(kind="io", on_doubt="rerun")
def threaded(number: int) -> None:
    append(EFFECTS, NUMBER.pack(number))


@app.task(kind="io", on_doubt="rerun")
def start_io(number: int, sent_ns: int) -> None:
    append(STARTS, START.pack(number, sent_ns, time.monotonic_ns()))


@app.task(kind="cpu", on_doubt="rerun")
def start_cpu(number: int, sent_ns: int) -> None:
    append(STARTS, START.pack(number, sent_ns, time.monotonic_ns()))


@app.task(kind="cpu", on_doubt="rerun")
def nothing() -> None:
    """Only leaves its id in the ledger."""


@app.task(kind="cpu", on_doubt="rerun", expires=0.001)
def expiring() -> None:
    """Expires before a node can start it."""


def find_effect(path: Path, number: int) -> bool:
    """Whether the file has the record of ``number``. A match counts only if it starts at a record's boundary."""
    record = NUMBER.pack(number)
    try:
        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            at = content.find(record)
            while at >= 0 and at % NUMBER.size:
                at = content.find(record, at + 1)
            return at >= 0
    except FileNotFoundError, ValueError:
        return False  # there is no file, or an empty one, so there was no effect yet
