"""What tasks print: recent lines are in memory, and those of failed attempts go into the history."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.encryption.keyring import keys_in
from oncekeeper.node.history import history_file
from oncekeeper.node.history.model import Attempt, Ending, OutputLine, TaskOutput
from oncekeeper.node.history.store import HistoryStore
from oncekeeper.node.telemetry import task_output
from oncekeeper.node.telemetry.task_output import TaskOutputs
from oncekeeper.worker.output import PrintedLine
from tests.support.key_files import ONE, TWO, key_ring


def line(text: str, task: int = 7, fence: int = 3) -> PrintedLine:
    return PrintedLine(text, str(task), "shop.charge", 1, fence=fence)


def ended(ending: Ending, *tasks: int, fence: int = 3) -> Attempt:
    return Attempt(ids_of(tasks), "default", "shop.charge", "n1", fence, 1, 1, 2, 3, ending)


def texts(outputs: list[TaskOutput]) -> list[str]:
    return [each.text for output in outputs for each in output.lines]


def test_the_lines_of_a_failed_attempt_are_kept_and_so_is_a_last_word_that_comes_late() -> None:
    kept: list[TaskOutput] = []
    outputs = TaskOutputs(kept.append)
    for number in (1, 2, 3):
        outputs.add(line(f"first of {number}", number), 5)
    outputs.ended([ended(Ending.RETRY, 1, 9), ended(Ending.DONE, 2)])
    outputs.add(line("last of 1", 1), 6)
    outputs.ended([ended(Ending.RETRY, 1)])
    first = OutputLine(5, 20, "first of 1")
    assert kept == [
        TaskOutput("1", 3, 1, 3, (first,)),
        TaskOutput("1", 3, 1, 6, (OutputLine(6, 20, "last of 1"),)),
    ]
    assert (texts(outputs.of("1")), texts(outputs.of("2")), texts(outputs.of("3"))) == (
        [],
        ["first of 2"],
        ["first of 3"],
    )


def test_of_a_long_output_the_first_and_the_last_lines_are_kept() -> None:
    outputs = TaskOutputs(lambda _: None)
    for number in range(2000):
        outputs.add(line(f"{number:04}"), number)
    found = texts(outputs.of("7"))
    at = next(at for at, text in enumerate(found) if "left out" in text)
    assert (found[0], found[at - 1], found[-1]) == ("0000", f"{at - 1:04}", "1999")
    assert found[at] == f"({2000 - len(found) + 1} lines are left out)"


def test_the_oldest_lines_make_room_for_newer_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_output, "BYTES_MAX", 3 * task_output.LINE_BYTES + 20)
    outputs = TaskOutputs(lambda _: None)
    for number in (1, 2, 3):
        outputs.add(line("word", number), 5)
    outputs.add(line("word", 1), 6)  # so 2 is the oldest
    assert [texts(outputs.of(str(number))) for number in (1, 2, 3)] == [["word", "word"], [], ["word"]]


def test_the_history_keeps_only_so_many_outputs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_file, "OUTPUTS_KEPT", 2)
    file = history_file.HistoryFile(tmp_path / "history.db")
    hello = (OutputLine(1, 20, "hello"),)  # printed before the attempt ended
    outputs = [TaskOutput(str(n), 3, 1, 3, hello) for n in (1, 2, 3)]
    file.write([(1, ended(Ending.RETRY, 1))], [], outputs)
    file.prune(before_ms=0, bytes_max=1 << 30)
    assert [len(file.outputs(str(n))) for n in (1, 2, 3)] == [0, 1, 1]
    file.close()


def test_outputs_are_in_the_history_after_a_restart_and_are_pruned_with_it(tmp_path: Path) -> None:
    now_ms = 1000
    output = TaskOutput("7", 3, 1, 5, (OutputLine(5, 20, "hello"),))
    records = HistoryStore(tmp_path / "history.db", clock_ms=lambda: now_ms)
    records.add_output(output)
    assert records.outputs("7") == [output]
    records.close()
    records = HistoryStore(tmp_path / "history.db", clock_ms=lambda: now_ms)
    assert (records.outputs("7"), records.outputs("8")) == ([output], [])
    now_ms += 30 * 24 * 3600 * 1000
    records.add_attempts([ended(Ending.DONE, 8)])
    records.close()
    records = HistoryStore(tmp_path / "history.db", clock_ms=lambda: now_ms)
    assert records.outputs("7") == []
    records.close()


def test_what_tasks_print_is_encrypted_in_the_history_and_needs_its_key(tmp_path: Path) -> None:
    output = TaskOutput("7", 3, 1, 5, (OutputLine(5, 20, "card 4242", exception="ValueError: 4242"),))
    ring = key_ring(tmp_path / "one", ONE)
    file = history_file.HistoryFile(tmp_path / "history.db", ring)
    file.write([], [], [output])
    assert file.outputs("7") == [output]
    assert keys_in(file.heads()) == set(ring.ids)
    file.close()
    assert b"4242" not in (tmp_path / "history.db").read_bytes()
    file = history_file.HistoryFile(tmp_path / "history.db", key_ring(tmp_path / "two", TWO))
    assert "add it there" in texts(file.outputs("7"))[0]
    file.close()


@pytest.mark.parametrize("field", ["attempt", "fence"])
def test_a_line_with_a_number_that_the_history_cannot_store_is_refused(field: str) -> None:
    with pytest.raises(msgspec.ValidationError, match=field):
        msgspec.msgpack.decode(msgspec.msgpack.encode({field: 2**63}), type=PrintedLine)
