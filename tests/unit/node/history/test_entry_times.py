"""The time under which a node records what an entry of the ledger has decided."""

from __future__ import annotations

import msgspec
import pytest

from oncekeeper.node.history.entry_times import EntryTimes
from oncekeeper.raft.ledger.codec import decode_proposal, encode_proposal
from oncekeeper.raft.ledger.commands import Advance, Command, Proposal

NOW_MS = 9_000


@pytest.mark.parametrize(
    ("proposed", "recorded"),
    [
        pytest.param([1_000, 2_000], [1_000, 2_000], id="applied late"),
        pytest.param([5_000, 1_000, 6_000], [5_000, 5_000, 6_000], id="one has waited for a leader"),
        pytest.param([1_000, 70_000], [1_000, NOW_MS], id="a clock is ahead"),
        pytest.param([1_000, 0, 2_000], [1_000, NOW_MS, 2_000], id="from an older program"),
    ],
)
def test_an_entry_has_the_time_of_its_proposal(proposed: list[int], recorded: list[int]) -> None:
    times = EntryTimes(lambda: NOW_MS)

    assert [times.of(Proposal(1, 1, (), wall_ms)) for wall_ms in proposed] == recorded


def test_programs_with_and_without_the_time_read_each_others_proposals() -> None:
    class Released(msgspec.Struct, frozen=True, array_like=True):
        proposer: int
        sequence: int
        commands: tuple[Command, ...]

    commands = (Advance("n1", 250),)
    new = encode_proposal(Proposal(7, 1, commands, NOW_MS))
    old = new[:1] + msgspec.msgpack.encode(Released(7, 1, commands))

    assert msgspec.msgpack.decode(new[1:], type=Released) == Released(7, 1, commands)
    assert decode_proposal(old) == Proposal(7, 1, commands, 0)
