"""Takes the pictures of the README and the manual, on the lifelike shop:

    python -m tests.support.pictures docs/images

The shop runs for only some seconds. So that the charts show something, it gets a made-up day.
"""

from __future__ import annotations

import math
import random
import sqlite3
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from playwright.sync_api import Page

from oncekeeper.chaos.bench.charts import write_past
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.api import connect_directory
from oncekeeper.node.history.sums import PERIODS, Sum
from tests.support import lifelike_app
from tests.support.browser import chromium
from tests.support.lifelike import running_shop
from tests.support.screens import SETTLE, sign_in, visit

DAY = PERIODS["day"]
TRAFFIC = {("payments", "shop.charge"): (900, 310), ("mail", "shop.send_receipt"): (700, 120)}
"""Tasks in ten busy minutes, and their run time in milliseconds."""


def made_up(at_ms: int) -> dict[tuple[str, str], Sum]:
    """A shop that is quiet at night, and whose bank was slow for a while."""
    draw = random.Random(at_ms)
    hour = at_ms / 3_600_000 % 24
    busy = 0.1 + 0.9 * math.sin(math.pi * (hour - 3) / 24) ** 2
    found = {}
    for (queue, handler), (most, run_ms) in TRAFFIC.items():
        slow = 1 + 4 * math.exp(-(((hour - 20) * 2) ** 2)) * (queue == "payments")
        tasks = round(most * busy * draw.uniform(0.85, 1.15))
        failed = round(tasks * (0.004 * draw.random() + 0.006 * (slow - 1)))
        wait_ms = slow * draw.uniform(5, 9)
        ran_us = run_ms * slow * draw.uniform(900, 1100)
        runs = tasks + failed
        found[queue, handler] = Sum(
            tasks, failed, 0, tasks, tasks * wait_ms, runs, runs * ran_us, round(9 * wait_ms)
        )
    return found


def give_a_day(data: Path) -> int:
    """Also runs as many real tasks as the day has, so that the overview's count fits its chart."""
    (history,) = data.rglob("history.db")
    api = connect_directory(data)
    write_past(history, DAY, made_up)
    count = api.get("/v1/charts", period="day")["total"]["executed"]
    lifelike_app.remind.submit_many({"order_id": number} for number in range(count))
    eventually(
        "they have run", lambda: api.get("/v1/charts", handler="shop.remind")["total"]["executed"] == count
    )
    with closing(sqlite3.connect(history, timeout=60)) as db, db:
        for table in ("sums", "recent_sums"):
            db.execute(f"DELETE FROM {table} WHERE handler = 'shop.remind'")
    return count


def take(page: Page, path: Path, height: int) -> None:
    page.set_viewport_size({"width": 1280, "height": height})
    page.mouse.move(0, 0)
    page.evaluate(SETTLE)
    page.screenshot(path=path)


def main(folder: Path) -> None:
    with (
        tempfile.TemporaryDirectory() as home,
        running_shop(Path(home), earlier=give_a_day) as shop,
        chromium(scale=1.5) as browse,
        browse([]) as page,
    ):
        sign_in(page, shop)
        visit(page, "suspects")
        take(page, folder / "console-doubt.png", 720)
        visit(page, "?period=day")
        page.get_by_role("listitem").filter(has_text="RuntimeError").get_by_role(
            "button", name="Snooze"
        ).click()
        page.get_by_text("0.0 now").wait_for()
        page.locator(".toast").wait_for(state="detached")
        take(page, folder / "console.png", 760)
        page.get_by_role("listitem").filter(has_text="has expired").get_by_role(
            "button", name="Retry all"
        ).click()
        page.get_by_role("heading", name="7 tasks would run again").wait_for()
        take(page, folder / "console-retry.png", 490)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
