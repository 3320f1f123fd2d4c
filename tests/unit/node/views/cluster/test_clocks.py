"""Nodes whose clock is wrong are named."""

from __future__ import annotations

import pytest

from oncekeeper.node.views.cluster.clocks import clock_notes

HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("clocks", "named"),
    [
        ({"n1": 1_000, "n2": 2_400, "n3": 11_900}, {}),  # each answered within 1.5 s
        ({"n1": 1_000, "n2": 0, "n3": 1_000}, {}),  # n2 runs an older release
        ({"n1": 1_000, "n2": 1_000 + HOUR_MS, "n3": 1_500}, {"n2": "3598.5 s ahead of"}),
        ({"n1": HOUR_MS, "n2": HOUR_MS, "n3": 1_000}, {"n3": "3597.5 s behind"}),  # we are n3
        ({"n1": 1_000, "n2": 1_000 + HOUR_MS}, {"n2": "3598.5 s ahead of"}),
        ({}, {}),
    ],
)
def test_a_clock_that_is_far_from_most_others_is_wrong(clocks: dict[str, int], named: dict[str, str]) -> None:
    notes = clock_notes(clocks, 1_000, 2_500)
    assert {
        node: note.split(" those")[0].removeprefix("its clock is ") for node, note in notes.items()
    } == named
