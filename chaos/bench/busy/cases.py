"""The cases of the group ``busy``, and the systems that run them."""

from __future__ import annotations

from dataclasses import dataclass

from oncekeeper.chaos.bench.busy.notes import KEYED, ORDERED, SINGLY, TOGETHER, Sleep

NODES, CONTAINERS, REMOTE, KAFKA = OURS = ("nodes", "containers", "remote", "kafka")
PROCRASTINATE, CELERY = PEERS = ("procrastinate", "celery")
SYSTEMS = (*OURS, *PEERS)


@dataclass(frozen=True, slots=True)
class Machines:
    """Cases with the same machines share one set-up of each system."""

    slots: tuple[int, ...] = (2, 2, 2)
    late: int = 0
    """So many of them start after the submits."""


@dataclass(frozen=True, slots=True)
class BusyCase:
    what: str
    way: str
    lengths_s: tuple[float, ...]
    machines: Machines = Machines()
    accounts: int = 0
    is_fleet: bool = False
    """Only containers run it, and its figure is the share of busy slots."""

    def tasks(self, name: str, scale: float) -> list[Sleep]:
        return [
            Sleep(name, number, scale * seconds, f"a{number % self.accounts}" if self.accounts else "")
            for number, seconds in enumerate(self.lengths_s)
        ]


def _fleet(count: int) -> BusyCase:
    what = f"{count} containers under a backlog of tasks of 2 s"
    return BusyCase(what, TOGETHER, (2.0,) * (12 * count), Machines((2,) * count), is_fleet=True)


_VARIED_S = tuple(0.05 * 100 ** (number * 37 % 60 / 59) for number in range(60))
"""Sixty lengths, each longer than another by the same factor, and mixed in the same way in every run."""
CASES = {
    "singly": BusyCase("60 tasks of 1 s, one by one", SINGLY, (1.0,) * 60),
    "batch": BusyCase("the same by submit_many", TOGETHER, (1.0,) * 60),
    "six": BusyCase("six tasks of 6 s, for six workers", SINGLY, (6.0,) * 6),
    "six-keys": BusyCase("the same with keys", KEYED, (6.0,) * 6),
    "varied": BusyCase("60 tasks from 0.05 to 5 s", SINGLY, _VARIED_S),
    "ordered": BusyCase(
        "30 ordered accounts, each with four tasks of 0.5 s", ORDERED, (0.5,) * 120, accounts=30
    ),
    "uneven": BusyCase(
        "110 tasks of 1 s, on machines of 1, 2 and 8 workers", SINGLY, (1.0,) * 110, Machines((1, 2, 8))
    ),
    "joining": BusyCase(
        "60 tasks of 2 s; two machines start after the submits", TOGETHER, (2.0,) * 60, Machines(late=2)
    ),
    **{f"fleet-{count}": _fleet(count) for count in (5, 11, 30)},
}
