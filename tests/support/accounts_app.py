"""Handlers with rules for each value. Each run appends a line to a file, which tests read."""

from __future__ import annotations

import os
import time
from pathlib import Path

from oncekeeper import App

app = App("accounts", on_doubt="rerun")


def note(*words: object) -> None:
    with open(Path(os.environ["ONCE_TEST_HOME"]) / "runs", "a") as file:
        file.write(" ".join(map(str, words)) + "\n")


@app.task(per="account", ordered=True)
def book(number: int, account: int = 0) -> None:
    note("book", account, number)


@app.task(per="account", ordered=True, on_doubt="hold")
def split(number: int, account: int = 0) -> None:
    """Its tasks go to the account after its own."""
    note("book", account, number)
    book.submit(0, account + 1)
    book.submit_many((each, account + 1) for each in range(1, 4))
    book.options(key="last").submit(4, account + 1)


@app.task(per="page", unique="unfinished", ttr=600)
def refresh(page: int) -> int:
    note("refresh", page)
    while not (Path(os.environ["ONCE_TEST_HOME"]) / "go").exists():
        time.sleep(0.01)
    return page
