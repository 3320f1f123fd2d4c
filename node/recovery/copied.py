"""What a node does when its directory turns out to be an older copy of itself.

The files of a copy are sound, but they prove nothing: after the copy was made, the node may have voted,
acknowledged entries and started tasks. So the Raft store is moved away, and the replica learns everything again
from its peers. It has no vote until it has caught up (raft/storage/store.py). The work journals are deleted.
Otherwise they would prove that tasks never started which have started.
"""

from __future__ import annotations

import logging
from pathlib import Path

from oncekeeper.node.ports import EvidencePart
from oncekeeper.raft.storage.files import OS_FILES, Files
from oncekeeper.raft.storage.store import distrust_store

_log = logging.getLogger("oncekeeper.node")


class OldCopy(Exception):
    """The ledger has seen a later incarnation of this node than its directory knows of."""

    def __init__(self, directory: Path, seen: int) -> None:
        super().__init__(
            f"{directory} is an older copy: the cluster has seen incarnation {seen} of this node, of which the "
            "directory does not know. The node starts again, and learns from the others what it has forgotten"
        )


def forget_copied(directory: Path, evidence: EvidencePart, files: Files = OS_FILES) -> None:
    """Moves the Raft store of a copied directory away, and deletes its work journals.
    May be repeated after a crash."""
    moved = distrust_store(directory / "raft", files)
    for incarnation in evidence.incarnations():
        evidence.forget(incarnation)
    _log.critical(
        "%s is a copy, perhaps an older one, so it proves nothing: its Raft store was moved to %s, and its work "
        "journals were deleted. This node learns anew from its peers, without a vote until it has caught up. Tasks "
        "that it held are in doubt",
        directory,
        moved,
    )


def forget_older_journals(evidence: EvidencePart, own: int, seen: int) -> None:
    """Deletes the former work journals if they alone were put back from a snapshot. Call it before joining.

    ``own``: the incarnation of this process's journals. ``seen``: the ledger's last incarnation of this node. An
    incarnation notes its number beside its journals before it joins, so journals that end before ``seen`` are old.
    """
    former = {each: numbers for each, numbers in evidence.incarnations().items() if each != own}
    if former and all(number < seen for numbers in former.values() for number in numbers):
        _log.warning("the work journals lack incarnation %d, so they prove nothing, and are deleted", seen)
        for each in former:
            evidence.forget(each)
