"""A program tells from its offsets whether others append at the same time, however slow its machine is."""

import pytest

from oncekeeper.log.other_writers import OtherWriters
from oncekeeper.log.port import Appended


def overlaps(offsets: list[int], append_s: float, every_s: float) -> list[bool]:
    others = OtherWriters()
    return [
        others.overlap([Appended(0, offset, 1)], 12, at * every_s, at * every_s + append_s)
        for at, offset in enumerate(offsets)
    ]


@pytest.mark.parametrize("append_s", [0.0001, 0.1])
def test_only_records_of_others_that_come_as_often_as_an_append_takes_count(append_s: float) -> None:
    assert overlaps([5, 6, 7], append_s, append_s) == [False] * 3
    assert overlaps([5, 13, 21], append_s, 1000 * append_s) == [False] * 3
    assert overlaps([5, 13], append_s, 12 * append_s) == [False, True]


def test_a_program_that_returns_from_the_shared_writer_is_not_its_own_company() -> None:
    assert overlaps([5, 13, 500, 501], 1, 1) == [False, True, False, False]


@pytest.mark.parametrize("commit_s", [0.0001, 0.02])
@pytest.mark.parametrize(("others", "pause", "has_company"), [(0, 0, False), (7, 0, True), (7, 20, False)])
def test_only_appends_at_the_same_time_are_company(commit_s, others, pause, has_company):
    company = OtherWriters(32)
    ends = [0] * 12
    found = []
    for turn in range(200):
        began_s = turn * (1 + pause) * commit_s
        own = turn % 12
        found.append(company.overlap([Appended(own, ends[own], 1)], 12, began_s, began_s + commit_s))
        for writer in range(1 + others):
            ends[(turn + writer) % 12] += 1
    assert any(found) == any(found[:16]) == has_company
