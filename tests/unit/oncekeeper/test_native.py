"""What a thread keeps between two calls of a shared library never reaches the wrong task."""

from __future__ import annotations

import ctypes
from typing import Any

import pytest

from oncekeeper.context import CurrentTask
from oncekeeper.errors import TimeIsUp
from oncekeeper.native import DONE, NativeLibrary

TEXT = ctypes.create_string_buffer(b'"of the first task"')


def test_the_answer_of_an_interrupted_task_is_not_that_of_the_next() -> None:
    library = NativeLibrary("none.so")

    def answers_late(_: Any, answer: Any) -> int:
        answer.contents.value = ctypes.addressof(TEXT)
        raise TimeIsUp

    library._functions = answers_late, lambda _: DONE, lambda _: None
    with pytest.raises(TimeIsUp):
        library.run(CurrentTask(1, "letters.send", 5, 1), b"{}")
    library._functions = lambda *_: DONE, lambda _: DONE, lambda _: None
    assert library.run(CurrentTask(2, "letters.send", 5, 1), b"{}") is None


def test_a_task_that_is_interrupted_early_leaves_no_other_handlers_name() -> None:
    library = NativeLibrary("none.so")
    seen = []

    def handle(task: Any, _: Any) -> int:
        seen.append((task.contents.handler, task.contents.fence))
        return DONE

    library._functions = handle, lambda _: DONE, lambda _: None
    send = CurrentTask(1, "letters.send", 5, 1)
    library.run(send, b"{}")
    with pytest.raises(TypeError):  # stands for a TimeIsUp between two lines
        library.run(CurrentTask(2, "letters.burn", None, 1), b"{}")  # type: ignore[arg-type]
    library.run(send, b"{}")
    assert seen == [(b"letters.send", 5)] * 2


def test_tasks_that_were_claimed_together_keep_their_own_attempt_and_time() -> None:
    library = NativeLibrary("none.so")
    seen = []

    def handle(task: Any, _: Any) -> int:
        seen.append((task.contents.attempt, task.contents.ttr_ms))
        return DONE

    library._functions = handle, lambda _: DONE, lambda _: None
    for attempt, ttr_ms in ((1, 1000), (2, 1000), (1, 5000)):  # the fence is that of the whole proposal
        library.run(CurrentTask(attempt, "letters.send", 5, attempt, ttr_ms=ttr_ms), b"{}")
    assert seen == [(1, 1000), (2, 1000), (1, 5000)]
