"""Finds nodes whose clock is wrong. Claims do not depend on wall clocks, but delays and schedules follow them."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median_low
from typing import Final

APART_MS: Final = 10_000


def clock_notes(clocks: Mapping[str, int], began_ms: int, ended_ms: int) -> dict[str, str]:
    """Returns a note for each node whose clock is far from that of most others.

    ``clocks``: what the clock of each node showed at a moment between ``began_ms`` and ``ended_ms`` of our clock.
    0 is unknown."""
    ahead_ms = {node: at - min(max(at, began_ms), ended_ms) for node, at in clocks.items() if at}
    if not ahead_ms:
        return {}
    usual_ms = median_low(ahead_ms.values())
    wrong_ms = {node: ms - usual_ms for node, ms in ahead_ms.items() if abs(ms - usual_ms) > APART_MS}
    return {
        node: f"its clock is {abs(ms) / 1000:.1f} s {'ahead of' if ms > 0 else 'behind'} those of other nodes, so "
        "delayed tasks and schedules may start at wrong times: set it (by NTP)"
        for node, ms in wrong_ms.items()
    }
