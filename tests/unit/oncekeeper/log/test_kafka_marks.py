"""A reader of a queue notices replaced records without the leaders' epochs, and gives no false alarm."""

from __future__ import annotations

from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from oncekeeper.log.kafka import marks as kafka_marks
from oncekeeper.log.kafka.marks import QueueMarks


class Record(NamedTuple):
    at: int
    written_ms: int = 0
    epoch: int = 0

    def offset(self) -> int:
        return self.at

    def timestamp(self) -> tuple[int, int]:
        return 1, self.written_ms

    def key(self) -> None:
        return None

    def value(self) -> bytes:
        return b"{}"

    def leader_epoch(self) -> int:
        return self.epoch


def reads(marks: QueueMarks, records: list[Record], end: int, step: int) -> bool:
    """Reads a partition to its end, as a member of the group does. Returns whether all seems well."""
    rest: Any = [each for each in records if each.at >= marks.start]
    agrees = all(marks.take(rest[at : at + step]) for at in range(0, len(rest), step))
    return marks.start <= end and agrees and not marks.misses_mark(end)


@given(st.lists(st.booleans(), min_size=1, max_size=12), st.integers(1, 5), st.booleans(), st.data())
def test_no_new_record_is_skipped_and_only_a_loss_is_an_alarm(
    is_task: list[bool], step: int, is_next_owner: bool, data: st.DataObject
) -> None:
    """The offsets without a task have markers of transactions."""
    old = [Record(at) for at, each in enumerate(is_task) if each] or [Record(0)]
    end = len(is_task)
    marks = QueueMarks(0, 0)
    assert reads(marks, old, end, step)
    position = data.draw(st.integers(0, end)) if is_next_owner else end
    kept = data.draw(st.integers(0, end))
    added = data.draw(st.integers(0, 14))
    now = [each for each in old if each.at < kept] + [Record(kept + n, 1) for n in range(added)]
    if is_next_owner:
        marks = QueueMarks(position, 0, marks.epoch, marks.metadata(position))
    else:
        marks.check_from(position)

    seems_well = reads(marks, now, kept + added, step)

    if kept == end:
        assert seems_well
    elif added and kept < position:
        assert not seems_well


def test_a_mark_that_was_not_seen_again_yet_is_passed_on_to_the_next_owner() -> None:
    first: Any = [Record(at) for at in range(10)]
    one = QueueMarks(0, 0)
    one.take(first)
    two = QueueMarks(3, 0, 0, one.metadata(3))
    assert two.take(first[3:6])
    three = QueueMarks(6, 0, 0, two.metadata(6))
    assert not reads(three, [Record(at, at >= 5) for at in range(12)], 12, 1)


@pytest.mark.parametrize("metadata", [None, "", "of another program", "2 10 9 1", "1 77 76 1"])
def test_without_a_mark_for_this_position_the_epochs_decide(metadata: str | None) -> None:
    assert reads(QueueMarks(10, 0, 0, metadata), [Record(at) for at in range(12)], 12, 1)
    assert not reads(QueueMarks(10, 0, 0, metadata), [Record(at, epoch=at >= 9) for at in range(12)], 12, 1)


def test_a_partition_whose_position_stands_still_keeps_few_marks() -> None:
    marks = QueueMarks(0, 0)
    assert reads(marks, [Record(at) for at in range(1000)], 1000, 1)
    kept = {marks.metadata(position).split()[2] for position in range(1001)}
    assert len(kept) == kafka_marks.MARKS_MAX
    assert "999" in kept
