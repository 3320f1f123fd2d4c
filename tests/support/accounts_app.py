"""Handlers with rules for each value. Each run appends a line to a file, which tests read."""

from __future__ import annotations

from oncekeeper import App
from tests.support.recorder import record, wait_for_file

app = App("accounts", on_doubt="rerun")


@app.task(per="account", ordered=True)
def book(number: int, account: int = 0) -> None:
    record("runs", "book", account, number)


@app.task(per="account", ordered=True, on_doubt="hold")
def split(number: int, account: int = 0) -> None:
    """Its tasks go to the account after its own."""
    record("runs", "book", account, number)
    book.submit(0, account + 1)
    book.submit_many((each, account + 1) for each in range(1, 4))
    book.options(key="last").submit(4, account + 1)


@app.task(per="page", unique="unfinished", ttr=600)
def refresh(page: int) -> int:
    record("runs", "refresh", page)
    wait_for_file("go")
    return page
