"""Runs the shop of ``lifelike_app.py`` with a console, and fills it with tasks in every state."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import eventually
from tests.support import lifelike_app as shop
from tests.support.cli_shop import oncekeeper

ODD = "<img src=x onerror=alert(1)> שלום 🧾 " + "Donaudampfschifffahrt" * 12
EXECUTED = 66
DEAD = 11
IN_DOUBT = 3


@dataclass(frozen=True)
class Shop:
    folder: Path
    tasks: dict[str, str]
    """The id of one task in each situation, by the situation's name."""

    def cli(self, *arguments: str) -> Any:
        return oncekeeper(self.folder, *arguments)

    def link(self) -> str:
        """Returns a new link that signs in to the console."""
        return str(self.cli("console", "--for", "ann")["link"])


@contextmanager
def running_shop(
    folder: Path, nodes: int = 1, earlier: Callable[[Path], int] = lambda _: 0
) -> Iterator[Shop]:
    """Yields the shop when each task has reached the state in which it stays.

    ``earlier`` gets the data directory, may run tasks before all others, and returns how many."""
    shutil.copy(shop.__file__, folder / "shop.py")
    oncekeeper(folder, "cluster", "up", "--app", "shop:app", "--nodes", str(nodes), "--detach", "--console")
    try:
        oncekeeper(folder, "queue", "pause", shop.SHIPPING)
        with Client(str(folder / "oncekeeper-data")) as client:
            before = shop.app.use(client)
            try:
                tasks = _fill(folder, earlier(folder / "oncekeeper-data") + EXECUTED)
            finally:
                shop.app.use(before)
        yield Shop(folder, tasks)
    finally:
        (folder / shop.CLOSING.name).touch()
        oncekeeper(folder, "cluster", "down", "--timeout", "5")


def _fill(folder: Path, executed: int) -> dict[str, str]:
    def shown(task: Any) -> Any:
        return oncekeeper(folder, "task", "show", task.id)

    running = shop.export.submit("November")
    shop.notify.submit_many({"url": f"https://partner.example/{number}"} for number in range(2))
    shop.charge.submit_many({"order_id": 4000 + number, "amount": 19.0 + number} for number in range(61))
    paid = shop.charge.options(key="order-4711").submit(4711, 152.0)
    receipt = shop.send_receipt.options(after=paid).submit({"name": "Zoë", "email": "zoe@example.com"})
    shop.remind.options(after=receipt).submit(4711)
    expired = [shop.charge.submit(4800 + number, 5.5, "old") for number in range(7)]
    no_address = [shop.send_receipt.submit({"name": name}) for name in ("Dora", "Emil", ODD)]
    unanswered = [shop.charge.submit(order_id, 99.9, "slow") for order_id in (4901, 4902)]
    delayed = [shop.remind.options(delay=delay).submit(4711) for delay in ("10m", "2h", "3d", "4d")]
    tasks = {
        "executed": paid,
        "chained": receipt,
        "dead": expired[0],
        "key_error": no_address[0],
        "odd": shop.remind.options(key=ODD[:60]).submit(1, ODD),
        "blocked": shop.remind.options(after=expired[0]).submit(4800),
        "doubt": unanswered[0],
        "crashed": shop.refund.submit(4903),
        "retrying": shop.send_newsletter.submit("all@example.com"),
        "delayed": delayed[0],
        "cancelled": delayed[-1],
        "paused": shop.ship.submit(4711),
        "running": running,
    }
    shop.ship.submit_many({"order_id": 4000 + number} for number in range(29))
    oncekeeper(folder, "task", "cancel", tasks["cancelled"].id)

    def has_settled() -> bool:
        status = oncekeeper(folder, "status")
        return (status["tasks"]["executed"], status["tasks"]["dead"], status["held"]) == (
            executed,
            DEAD,
            IN_DOUBT,
        )

    eventually("the tasks have ended", has_settled)
    eventually("the export tells its progress", lambda: shown(running)["progress"])
    eventually("the newsletter has failed once", lambda: shown(tasks["retrying"])["attempts"])
    tasks["behind_concurrency"] = shop.export.submit("December")
    tasks["behind_rate"] = shop.notify.submit("https://partner.example/late")
    return {name: task.id for name, task in tasks.items()}
