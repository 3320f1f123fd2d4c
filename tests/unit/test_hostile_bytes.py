"""What fuzzing found, each as the rule that it broke; whole inputs are seeds in tests/support/fuzz_targets.py."""

from __future__ import annotations

import msgspec
import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import InvalidTask
from oncekeeper.message.decoding_errors import explain
from oncekeeper.message.wire import validate_message
from oncekeeper.node.pools.evidence import Manifest, weigh
from oncekeeper.raft.ledger.codec import CodecError
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.snapshot_row import SnapshotRow
from oncekeeper.raft.storage.format import SegmentHeader, decode_segment_header
from oncekeeper.worker import work_journal as layout
from oncekeeper.worker.messages import Mode
from tests.support.fuzz_targets import ledger_state, work_file
from tests.support.ledger_driver import seal_snapshot


@pytest.mark.parametrize(("text", "field", "rule"), [
    (b'{"handler":"h","body":{"a":"\xff"}}', "body", "must be UTF-8: invalid start byte at byte 6"),
    (b'{"handler":"\xff","body":{}}', "message", "must be UTF-8"),
    (b'{"handler":"h","body":{},"due":"9999-12-31T23:59:59-01:00"}', "due", "before 10000"),
])  # fmt: skip
def test_a_task_that_could_not_be_written_again_is_refused(text: bytes, field: str, rule: str):
    with pytest.raises(InvalidTask, match=rule) as refused:
        validate_message(text)
    assert refused.value.field == field


def test_a_refusal_does_not_send_back_all_that_it_refused():
    name = "x" * 1_000_000
    with pytest.raises(InvalidTask) as refused:
        validate_message(b'{"' + name.encode() + b'":1}')
    assert len(str(refused.value)) < 1000
    assert all(len(part) <= 300 for part in explain(ValueError(name), "whole"))


def test_an_entry_whose_ids_and_states_differ_in_number_is_no_evidence():
    packed = layout.pack_ids(Ids(((5, 2**63 - 1),), (b"k" * 16,)))
    numbers = (9, int(Mode.RUN), layout.DATA_AT, 1, 1, 3)
    entry = layout.ENTRY.pack(*numbers, layout.entry_crc(*numbers, packed))
    evidence = weigh(
        Manifest(1, 7, "boot", ("slot",)),
        "boot",
        lambda name: work_file([entry], packed + b"\0\1\2").replace(
            layout.pack_header(layout.DATA_AT + len(packed) + 3, 7, "b" * 32),
            layout.pack_header(layout.DATA_AT + len(packed) + 3, 7, "boot"),
        ),
    )
    assert (evidence.complete, evidence.facts) == (False, ())
    assert "it names other than its 3 tasks" in evidence.why


def test_a_segment_whose_vote_is_no_text_is_damaged():
    good = SegmentHeader(1, bytes(16), 1, 1, 0, 3, "n1").encode()
    assert decode_segment_header(good) is not None
    from google_crc32c import value as crc32c

    body = good[:-4].replace(b"n1", b"\xff\xfe")
    assert decode_segment_header(body + crc32c(body).to_bytes(4, "little")) is None


@pytest.mark.parametrize("run", [(5, -3, 0), (0, 1, 0), (2**63 - 1, 2, 0), (-1, 1, 0)])
def test_a_snapshot_with_runs_that_hold_no_ids_is_refused_whole(run: tuple[int, int, int]):
    body = msgspec.msgpack.decode(ledger_state())
    place = SnapshotRow.__struct_fields__.index("runs")
    assert body[place]
    body[place][0] = run
    other = Ledger(1)
    before = other.digest()
    with pytest.raises(CodecError, match="contradicts itself"):
        other.restore(seal_snapshot(msgspec.msgpack.encode(body), 1))
    assert other.digest() == before
