"""The queue of a step's unsent items, and its temporary file."""

import os
from collections import deque
from types import SimpleNamespace
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from oncekeeper.runs import unsent_items
from oncekeeper.runs.unsent_items import UnsentItems


@pytest.fixture
def queue(monkeypatch):
    """Its first item is in memory, and its second in the file."""
    monkeypatch.setattr(unsent_items, "MEMORY_BYTES_MAX", 0)
    queue = UnsentItems()
    queue.append(b"first")
    queue.append(b"a secret")
    yield queue
    queue.clear()


@given(st.lists(st.binary(min_size=1, max_size=20) | st.integers(0, 5), max_size=60))
def test_it_is_a_queue_with_bounded_memory(acts):
    queue = UnsentItems()
    model = deque()
    with mock.patch.object(unsent_items, "MEMORY_BYTES_MAX", 10):
        for act in [*acts, *[1] * len(acts)]:
            if isinstance(act, bytes):
                queue.append(act)
                model.append(act)
            else:
                queue.remove_first(count := min(act, len(queue.in_memory)))
                for _ in range(count):
                    model.popleft()
            assert [*queue.in_memory] == [*model][: len(queue.in_memory)]
            assert (bool(queue), queue.size) == (bool(model), sum(map(len, model)))
            assert sum(map(len, queue.in_memory)) <= 10 + 20
    assert queue._file is None


def test_the_file_has_no_name_and_no_plain_text(queue):
    descriptor = queue._file._file.fileno()
    assert (os.fstat(descriptor).st_nlink, b"secret" in os.pread(descriptor, 1000, 0)) == (0, False)


def test_the_file_takes_half_of_the_free_space_and_keeps_what_it_has(queue, monkeypatch):
    def disk(descriptor):
        return SimpleNamespace(f_frsize=1, f_bavail=10_000 - os.fstat(descriptor).st_size)

    monkeypatch.setattr(os, "fstatvfs", disk)
    with pytest.raises(OSError, match="too little free space"):
        [queue.append(b"more") for _ in range(1_000)]
    assert 4_900 < os.fstat(queue._file._file.fileno()).st_size <= 5_000
    queue.remove_first(1)
    assert [*queue.in_memory] == [b"a secret"]


@pytest.mark.parametrize("length", [0, 10, 30])
def test_a_damaged_file_gives_no_item(queue, length):
    queue._file._file.truncate(length)
    with pytest.raises(OSError, match="damaged"):
        queue.remove_first(1)
