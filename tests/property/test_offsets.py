"""The position of a partition against the plainest model there is: a set of settled offsets."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from oncekeeper.node.coordinator.base.offsets import Offsets

RUNS = st.lists(st.tuples(st.integers(0, 60), st.integers(1, 12)), max_size=40)


def model_position(start: int, settled: set[int]) -> int:
    while start in settled:
        start += 1
    return start


@given(st.integers(0, 20), RUNS)
def test_the_position_is_the_lowest_unsettled_offset_in_any_order_of_settling(
    start: int, runs: list[tuple[int, int]]
) -> None:
    offsets = Offsets(start)
    settled = set(range(start))
    for at, count in runs:
        before = offsets.position
        moved = offsets.settle(at, count)
        settled |= set(range(at, at + count))
        assert offsets.position == model_position(start, settled)
        assert moved == (offsets.position > before)
        assert offsets.settled_above == len([offset for offset in settled if offset > offsets.position])


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 40), st.integers(1, 8)), max_size=60))
def test_offsets_that_are_opened_again_hold_the_position(steps: list[tuple[bool, int, int]]) -> None:
    offsets = Offsets(0)
    settled = set[int]()
    for reopens, at, count in steps:
        some = set(range(at, at + count))
        if reopens and some <= settled:
            offsets.reopen(at, count)
            settled -= some
        else:
            offsets.settle(at, count)
            settled |= some
        assert offsets.position == model_position(0, settled)
        assert offsets.settled_above == len(settled) - offsets.position


def test_settling_by_runs_keeps_one_interval_a_gap() -> None:
    offsets = Offsets(0)
    for at in range(1, 10_000):
        offsets.settle(at, 1)
    assert (offsets.position, len(offsets._starts), offsets.settled_above) == (0, 1, 9_999)
    assert offsets.settle(0, 1)
    assert (offsets.position, offsets._starts) == (10_000, [])
