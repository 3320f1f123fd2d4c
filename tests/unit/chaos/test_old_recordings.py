"""The fault suite's recordings of each release can be read, and judged again."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.invariants import order_search
from oncekeeper.chaos.invariants.check import violations
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording import file
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Result

FIRST = Path(__file__).parents[2] / "data" / "history-of-107214b7.jsonl"  # that release has written it


def test_a_recording_of_the_first_release_opens_whole():
    history = file.read(FIRST)
    assert {name: len(found) for name, found in vars(history).items() if isinstance(found, list | dict | set)} == {
        "submitted": 6, "refused": 1, "starts": 4, "effects": 4, "cancels": 1, "decisions": 17, "sessions": 0,
        "operations": 9, "leases": 2, "positions": 2, "digests": 3, "placed": 6, "parked": 1, "faults": 2,
        "leaders": 2, "memory": 1, "promises": 1,
    }  # fmt: skip
    assert h.Operation("n1/1", 99, "CLAIM", 6, 101, 5) in history.operations  # it got no answer
    assert (history.counted, history.kept) == (h.Counted(4, 1, 1, 0), h.Kept(100, 50, 20, 20))
    assert (history.sink_is_exact, violations(history)) == (False, {})


def test_a_doubled_effect_in_such_a_recording_is_found(tmp_path):
    lines = FIRST.read_text().splitlines(keepends=True)
    effect = next(line for line in lines if '"EFFECT"' in line)
    (tmp_path / "history.jsonl").write_text("".join([*lines, effect]))
    assert "effects_are_as_many_as_allowed" in violations(file.read(tmp_path / "history.jsonl"))


S = 1_000_000_000


@pytest.mark.parametrize(("answer", "said"), [
    # Task 1 ran from second 2 to second 4, under fence 10.
    (h.Operation("n2/2", 9, "CLAIM", 1, 102, 3 * S, 3 * S + 1, 0, None, Outcome.EXECUTED), "1: no order fits"),
    (h.Operation("n2/2", 9, "CLAIM", 1, 102, 5 * S, 5 * S + 1, 0, None, Outcome.HELD), "1: no order fits"),
    (h.Operation("n2/2", 9, "CLAIM", 1, 102, 3 * S, 3 * S + 1, 11, None, Outcome.GRANTED), "1: no order fits"),
    (h.Operation("n3/3", 1, "SETTLE", 6, 103, 7 * S, 9 * S, 99, Result.DONE, Outcome.SETTLED), "6: no order fits"),
    (h.Operation("n2/2", 9, "CLAIM", 1, 102, 3 * S, 3 * S + 1, 0, None, Outcome.HELD), ""),
    (h.Operation("n2/2", 9, "CLAIM", 1, 102, 3 * S, 5 * S, 0, None, Outcome.EXECUTED), ""),
    (h.Operation("n2/2", 9, "CANCEL", 1, 0, 3 * S, 5 * S, 0, None, Outcome.BUSY), "1: cannot be judged"),
])  # fmt: skip
def test_its_answers_are_judged_although_they_lack_their_index(answer, said):
    history = file.read(FIRST)
    history.operations.append(answer)
    found = violations(history).get("answers_without_indexes_have_an_order", [])
    assert [each[: len(said)] for each in found] == ([said] if said else [])


def test_a_recording_whose_search_takes_too_long_does_not_pass(monkeypatch):
    monkeypatch.setattr(order_search, "STEPS_MAX", 1)
    (found,) = violations(file.read(FIRST)).values()
    assert found[0].startswith("1: cannot be judged: its answers lack their index")


def test_a_recording_of_the_second_release_has_no_number(tmp_path):
    (tmp_path / "history.jsonl").write_text(
        '{"event":"History","sink_is_exact":true,"aside":["7"]}\n{"event":"CancelTold","id":"4"}\n'
    )
    history = file.read(tmp_path / "history.jsonl")
    assert (history.parked, history.cancels) == ({7}, [h.CancelTold(4)])


@pytest.mark.parametrize(("text", "cause"), [
    ('{"format": 3}\n', "format=3 is newer than format=2"), ("", "the file is empty"), ("[]\n", "is no history"),
])  # fmt: skip
def test_another_file_is_refused_with_its_cause(tmp_path, text, cause):
    (tmp_path / "history.jsonl").write_text(text)
    with pytest.raises(ValueError, match=f"history.jsonl: {cause}"):
        file.read(tmp_path / "history.jsonl")
