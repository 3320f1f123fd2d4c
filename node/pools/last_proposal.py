"""Notes a node's last proposal to the ledger beside its work journals, to show if they are put back later.

A snapshot of a file system looks like the disk of a node that was killed at that moment. But the ledger remembers
the highest sequence of each proposer (raft/ledger/tokens.py), and a node notes each sequence before it proposes. So
if the ledger has a higher one than the note, the node has lived on after the state that its files show. Heartbeats
are proposals, too, so only a snapshot from after the node's last heartbeat goes unnoticed.

The file has two words of 64 bits in the machine's byte order: proposer and sequence. Like the journals it is mapped
into memory and never synced, and counts only until the machine restarts.
"""

from __future__ import annotations

import mmap
import os
import struct
from pathlib import Path
from typing import NamedTuple

from oncekeeper.host.systems import reserve

NAME = "last-proposal"
_WORDS = struct.Struct("=QQ")


class LastProposal(NamedTuple):
    proposer: int = 0
    """The random name under which the node's process has proposed."""
    sequence: int = 0
    """The highest sequence that it may have sent. 0: it had not yet asked to join the cluster."""


class ProposalNote:
    """The writer's side of the file in an incarnation's directory."""

    def __init__(self, directory: Path) -> None:
        fd = os.open(directory / NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            reserve(fd, _WORDS.size)  # on a full disk, a later store would end the process with SIGBUS
            self._words = memoryview(mmap.mmap(fd, _WORDS.size)).cast("Q")
        finally:
            os.close(fd)

    def put(self, proposer: int, sequence: int) -> None:
        self._words[0] = proposer
        self._words[1] = sequence


def read_last_proposal(directory: Path) -> LastProposal | None:
    """Returns None if there is no file, as with journals of a release before 0.4.0. A damaged file counts as a note
    of no proposal."""
    try:
        return LastProposal(*_WORDS.unpack((directory / NAME).read_bytes()))
    except FileNotFoundError:
        return None
    except OSError, struct.error:
        return LastProposal()
