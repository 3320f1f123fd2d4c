"""Writes a new list of the cluster's members into a stopped replica's *store* (its Raft log and snapshot). This is
for a cluster whose other nodes are lost, and that is recovered on one machine, or from one node's store.

The members that left cannot be asked, and most of the old voters may be among them. So this breaks the rule that
only one vote changes at a time (raft/consensus/membership.py). It is safe only if the removed nodes never run
again, or only with an empty store.
"""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from oncekeeper.raft.consensus.membership import take_list
from oncekeeper.raft.members import GET_VOTE, STAY, Members, MembersChange, decode_change, encode_change
from oncekeeper.raft.messages import MEMBERS, TOKEN_END, command
from oncekeeper.raft.storage.store import open_store


def last_entry(store: Path, cluster_id: str) -> tuple[int, int]:
    """Returns term and index of the last entry; (0, 0) if the store is empty, or was emptied and has not caught up
    since. Raises like ``open_store``."""
    journal, _ = open_store(store, cluster_id, has_peers=False)
    try:
        if journal.rejoining or not journal.getCurrentTerm():
            return 0, 0
        return (journal[-1][2] if len(journal) else journal.getCurrentTerm()), journal.last_index
    finally:
        journal.close()


def keep_only(store: Path, cluster_id: str, kept: Members, configured: Members, voter: str = "") -> int:
    """Writes a list that has only these members, at these addresses. Returns the index of its entry.

    ``configured``: the list that counts if the store has none. ``voter``: only this member votes, and the others
    get their votes when they have caught up; "": all vote. Raises like ``open_store``."""
    journal, snapshots = open_store(store, cluster_id, has_peers=False)
    try:
        entries = journal[:]
        newest = next((entry for entry, _, _ in reversed(entries) if entry[0] == MEMBERS), None)
        if newest is not None:
            known = decode_change(newest[TOKEN_END:]).members
        else:
            snapshot = snapshots.load()
            stored = None if snapshot is None else take_list(snapshot.state)
            known = configured if stored is None else stored.members
        staying = tuple(
            replace(member, votes=True, wish=STAY, replaces="")
            if voter in ("", member.name)
            else replace(member, votes=False, wish=GET_VOTE, replaces="")
            for member in kept.all
        )
        gone = tuple(
            name for name in dict.fromkeys((*known.names, *configured.names)) if name not in kept.names
        )
        gone = tuple(name for name in gone if name not in known.removed)
        change = encode_change(MembersChange(0, Members(staying, (*known.removed, *gone))))
        index = journal.last_index + 1
        journal.add(command(MEMBERS, 0, 0, change), index, journal.getCurrentTerm())
        journal.sync()
    finally:
        journal.close()
    return index
