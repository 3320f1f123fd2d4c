"""The plan of a bench, the rows of its table, and the arithmetic for them."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True)
class BenchRow:
    """A row of the table, with the single measurements behind it."""

    what: str
    measured: str
    samples: dict[str, Any] = field(default_factory=dict)
    group: str = ""  # the name for --only

    def document(self) -> dict[str, Any]:
        """Returns the row for ``--json``. ``reach`` and ``met`` are always empty. They exist because programs
        written for release 0.1.0 read them."""
        return {**asdict(self), "reach": "", "met": None}


@dataclass(frozen=True, slots=True)
class BenchPlan:
    """How much to measure, in which directory, and on which log."""

    home: Path
    log: str = "embedded"
    encrypts: bool = False
    nodes: int = 3
    voters: int = 9
    cases: tuple[str, ...] = ()  # of live traffic, or of the group ``busy``; empty: all
    systems: tuple[str, ...] = ()  # those that the group ``busy`` measures
    peers: str = ""  # the Python that has the other systems
    side_by_side: bool = False
    sleep_scale: float = 1.0  # its tasks sleep for this multiple of their usual time
    live_s: float = 3.0
    live_rounds: int = 1
    tasks: int = 200_000
    rounds: int = 3
    latency_s: float = 5.0
    latency_per_s: int = 200
    kills: int = 20
    rest_s: float = 10.0
    workers: int = 10
    stand_ins: int = 0
    range_ids: int = 1_000_000_000
    keyed_ids: int = 10_000_000

    @property
    def waiting(self) -> int:
        """How many tasks a large backlog has."""
        return 5 * self.tasks

    @property
    def is_kafka(self) -> bool:
        return self.log.startswith("kafka")


def quick(plan: BenchPlan) -> dict[str, Any]:
    """Returns the smaller numbers of a quick run."""
    return {
        "live_s": 0.5,
        "sleep_scale": 0.25,
        "tasks": min(plan.tasks, 50_000),
        "rounds": 1,
        "latency_s": 2.0,
        "kills": 3,
        "rest_s": 5.0,
        "workers": 2,
        "range_ids": 100_000_000,
        "keyed_ids": 500_000,
    }


def percentile(samples: Sequence[float], part: float) -> float:
    """Returns the percentile of the samples (nearest rank); NaN if there are none."""
    ordered = sorted(samples)
    if not ordered:
        return float("nan")
    return ordered[min(len(ordered) - 1, int(len(ordered) * part))]


def median(samples: Sequence[float]) -> float:
    return statistics.median(samples) if samples else float("nan")


def spread(samples: Sequence[float]) -> dict[str, float]:
    return {
        "p50": round(percentile(samples, 0.5), 3),
        "p99": round(percentile(samples, 0.99), 3),
        "max": round(max(samples, default=float("nan")), 3),
    }


def rounded(samples: Sequence[float]) -> list[float]:
    return [round(sample, 3) for sample in samples]
