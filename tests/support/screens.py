"""Visits all screens of the console on the lifelike shop. As a program, it takes their pictures:

    python -m tests.support.screens FOLDER [--only WORD …] [--looks wide-light narrow-dark …] [--nodes 3]

It writes SCREEN.LOOK.png and the screen's text, SCREEN.txt.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from typing import Literal

from playwright.sync_api import Page, expect

from tests.support.browser import GO, PATIENCE_MS, chromium
from tests.support.lifelike import Shop, running_shop

LOOKS: dict[str, tuple[int, Literal["light", "dark"]]] = {
    "wide-light": (1360, "light"),
    "wide-dark": (1360, "dark"),
    "narrow-light": (390, "light"),
    "narrow-dark": (390, "dark"),
}
PAGES = "tasks", "submit", "errors", "suspects", "queues", "schedules", "nodes", "activity", "people"
STATES = "waiting", "delayed", "running", "suspect", "executed", "dead", "cancelled"
# Counts the requests that have no answer yet. So a visit knows when a screen is complete.
COUNT_REQUESTS = """(() => {
  const plain = fetch;
  window.unanswered = 0;
  window.fetch = async (...given) => {
    window.unanswered++;
    try {
      const answer = await plain(...given);
      await answer.clone().text();
      return answer;
    } finally {
      window.unanswered--;
    }
  };
})()"""
SETTLE = """async () => {
  for (let quiet = 0; quiet < 4; quiet = window.unanswered || document.querySelector('.loading') ? 0 : quiet + 1) {
    await new Promise(requestAnimationFrame);
  }
}"""


def screens(shop: Shop) -> dict[str, str]:
    """Returns the address of each screen, by the name of its picture. Add new screens here."""
    return {
        **{name: name for name in PAGES},
        **{f"list-{state}": f"tasks?q=state%3A{state}" for state in STATES},
        **{f"task-{name}": f"task/{task}" for name, task in shop.tasks.items()},
        "workers": "workers",
        "workflows": "workflows",
        "charts": "charts",
        "charts-week": "charts?period=week&queue=payments",
        "search-found": "tasks?q=4711",
        "search-none": "tasks?q=order_id%3A47110",
        "schedule-new": "schedule",
        "schedule-in-code": "schedule/shop.close_the_books",
        "overview": "",
    }


def sign_in(page: Page, shop: Shop) -> None:
    page.add_init_script(COUNT_REQUESTS)
    page.goto(shop.link())
    expect(page.get_by_text("live", exact=True)).to_be_visible(timeout=PATIENCE_MS)


def visit(page: Page, address: str) -> str:
    """Opens a screen, waits until it has all its answers, and returns its text."""
    if page.url.partition("#/")[2] != address:
        page.evaluate(GO, address)
    page.evaluate(SETTLE)
    return page.locator("main").inner_text()


def main() -> None:
    parser = argparse.ArgumentParser(description="Takes pictures of the console's screens.")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--only", nargs="+", default=[""], help="only screens whose name starts like this")
    parser.add_argument("--looks", nargs="*", default=list(LOOKS), choices=LOOKS)
    parser.add_argument("--nodes", type=int, default=1)
    asked = parser.parse_args()
    asked.folder.mkdir(parents=True, exist_ok=True)
    complaints: list[str] = []
    with (
        tempfile.TemporaryDirectory() as home,
        running_shop(Path(home), asked.nodes) as shop,
        chromium() as browse,
        browse(complaints) as page,
    ):
        sign_in(page, shop)
        for name, address in screens(shop).items():
            if name.startswith(tuple(asked.only)):
                (asked.folder / f"{name}.txt").write_text(visit(page, address))
                for look in asked.looks:
                    width, colours = LOOKS[look]
                    page.set_viewport_size({"width": width, "height": 760})
                    page.emulate_media(color_scheme=colours)
                    page.screenshot(path=asked.folder / f"{name}.{look}.png", full_page=True)
    for complaint in complaints:
        print(complaint)


if __name__ == "__main__":
    main()
