"""Handlers of each kind that charge at the bank of late_bank.py."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress

from oncekeeper import App, Found
from tests.support import late_bank

app = App("late", retry_delay=0.05)
KINDS = {"threads": {}, "async": {}, "cpu": {"kind": "cpu"}, "isolated": {"isolate": True}}
_uncommitted = threading.local()


@app.task
def thank(url: str) -> None:
    late_bank.charge(url, 60)


def charge(urls: list[str], thanks: str = "") -> str:
    if thanks:
        thank.submit(thanks)
    url = urls.pop()  # the check must not get the changed list
    gets_no_answer = url.rpartition("/")[2].startswith(("late", "slow", "lost"))
    late_bank.charge(url, late_bank.TIMEOUT_S if gets_no_answer else 60)
    return "charged"


async def charge_async(urls: list[str], thanks: str = "") -> str:
    async with asyncio.TaskGroup() as group:
        charged = group.create_task(asyncio.to_thread(charge, urls, thanks))
    return charged.result()


def hide(urls: list[str], thanks: str = "") -> None:
    """Like an SDK that tries again by itself, and raises only its last error."""
    with suppress(TimeoutError):
        charge(urls, thanks)
    raise ConnectionRefusedError


async def hide_async(urls: list[str], thanks: str = "") -> None:
    await asyncio.to_thread(hide, urls, thanks)


async def is_charged(urls: list[str], thanks: str = "") -> Found | bool:
    return await asyncio.to_thread(late_bank.is_charged, urls[0]) and Found("found")


for kind, options in KINDS.items():
    function = charge_async if kind == "async" else charge
    app.task(function, name=kind, on_doubt="check", **options).check(is_charged)
    app.task(function, name=f"{kind}_hasty", on_doubt="check", absent_after=0.3, **options).check(is_charged)
    unsure = app.task(function, name=f"{kind}_unsure", on_doubt="check", absent_after=0.3, **options)
    unsure.check(lambda urls, thanks="": None)
    app.task(function, name=f"{kind}_unchecked", doubt_on="no_answer", **options)
    app.task(function, name=f"{kind}_strict", strict=True, **options)
    hiding = hide_async if kind == "async" else hide
    app.task(hiding, name=f"{kind}_hiding", on_doubt="check", **options).check(is_charged)


@app.task(on_doubt="check", absent_after=0)
def book() -> None:
    _uncommitted.row = True
    raise KeyError("before the commit")


book.check(lambda: hasattr(_uncommitted, "row"))
