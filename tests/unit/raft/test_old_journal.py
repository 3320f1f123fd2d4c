"""A ledger that replays the journals of an earlier commit reaches the same states as the ledger of that commit."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from oncekeeper.chaos.recording.replay import entries_of, replay
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.messages import FOR_THE_MACHINE, TOKEN_END
from oncekeeper.raft.storage.journal import RaftJournal
from oncekeeper.raft.storage.snapshot_store import SnapshotStore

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
OF_RELEASES = {
    "f5bdbb83": "2570152fa3a0c6e9880b276efc59fec1",
    "f5bdbb83-in-kafka": "7d32383173a7b088fbaadbcc15008f0d",
    "f5bdbb83-in-postgresql": "926e6413bea8569fed1ba60638926e66",
    "0f46459c": "1986f322a91cfc6ffd330b5ee10e624e",
    "0f46459c-in-kafka": "93f132678375a9dd762116db224984fe",
    "0f46459c-in-postgresql": "9b31bb387bcbf6343eb1b9c476fbf717",
}
"""The digest at the end of each archive's journal, as its release computed it."""
AS_IF_LARGE = {
    "f5bdbb83": "5e3282f9378cb13e80a514ddbd7696f7",
    "f5bdbb83-in-kafka": "03ff8d6448943a2d05b53bd8fecda9d4",
    "f5bdbb83-in-postgresql": "a96c08131be89e582bd5bd936011f4c5",
    "0f46459c": "68fd9df6563ebd9c7c484ecb43696c3a",
    "0f46459c-in-kafka": "8de69ee595f6e75aacafcec4e08e799d",
    "0f46459c-in-postgresql": "e5e1b1094ad68da65cd248dbdb9e7d35",
}
"""The checksum that the release computed there, with CHECKSUM_ITEMS_MAX = 0."""
VERSIONS = {"f5bdbb83": 6, "0f46459c": 7}


@pytest.mark.parametrize("node", AT_THE_END)
def test_an_old_journal_replays_to_the_same_digests(tmp_path: Path, node: str) -> None:
    shutil.unpack_archive(OLD_DATA, tmp_path)
    directory = tmp_path / "oncekeeper-data"
    cluster = json.loads((directory / "cluster.json").read_text())
    entries = entries_of(directory / "nodes" / node / "raft", cluster["cluster_id"])
    found = replay(entries, Ledger(cluster["bloom_seed"]), upto=10**9, digests_at=DIGESTS)
    assert found.digests == DIGESTS
    assert found.ledger.digest().hex() == AT_THE_END[node]


@pytest.mark.parametrize("archive", OF_RELEASES)
def test_the_snapshot_and_the_journal_of_a_release_give_the_same_digest(
    tmp_path: Path, archive: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.unpack_archive(OLD_DATA.with_name(f"written-by-{archive}.tar.xz"), tmp_path)
    cluster = json.loads((tmp_path / "oncekeeper-data/cluster.json").read_text())
    raft = tmp_path / "oncekeeper-data/nodes/n1/raft"
    ledger = Ledger(cluster["bloom_seed"])
    if snapshot := SnapshotStore(raft / "snapshots", cluster_id=cluster["cluster_id"]).load():
        stored = bytes(snapshot.state)
        ledger.restore(snapshot.state)
        assert ledger.snapshot() == stored
    journal = RaftJournal.open(str(raft / "journal"), cluster_id=cluster["cluster_id"])
    try:
        for command, index, _ in journal[:]:
            if command[0] in FOR_THE_MACHINE and not (snapshot and index <= snapshot.index):
                ledger.apply(index, command[TOKEN_END:])
    finally:
        journal._destroy()
    assert (ledger.version, ledger.digest().hex()) == (
        VERSIONS[archive.partition("-")[0]],
        OF_RELEASES[archive],
    )
    monkeypatch.setattr("oncekeeper.raft.ledger.ledger.CHECKSUM_ITEMS_MAX", 0)
    assert ledger.checksum().hex() == AS_IF_LARGE[archive]
