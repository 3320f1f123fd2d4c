"""A ledger that replays the journals of an earlier commit reaches the same states as the ledger of that commit."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from oncekeeper.chaos.recording.replay import entries_of, replay

OLD_DATA = Path(__file__).resolve().parents[2] / "data" / "written-by-107214b.tar.xz"
DIGESTS = {
    50: "14ea8d1adfb8985b622abe87e8972799",
    100: "315cfa0c6e89254211fb61a7ca20afc7",
    150: "347f8668652f41cff00fec91fcea96c8",
    200: "63a1bbedadb32c138db1a1418a7eb3dd",
}
"""The digest at some indices, as commit 107214b computed them."""
AT_THE_END = {
    "n1": "cbab18da7aa4b4893c3345f7d1603e4d",
    "n2": "e0444dec4952e6793f6e74aba89c64d1",
    "n3": "e0444dec4952e6793f6e74aba89c64d1",
}


@pytest.mark.parametrize("node", AT_THE_END)
def test_an_old_journal_replays_to_the_same_digests(tmp_path: Path, node: str) -> None:
    shutil.unpack_archive(OLD_DATA, tmp_path)
    directory = tmp_path / "oncekeeper-data"
    cluster = json.loads((directory / "cluster.json").read_text())
    entries = entries_of(directory / "nodes" / node / "raft", cluster["cluster_id"])
    found = replay(entries, bloom_seed=cluster["bloom_seed"], upto=10**9, digests_at=DIGESTS)
    assert found.digests == DIGESTS
    assert found.ledger.digest().hex() == AT_THE_END[node]
