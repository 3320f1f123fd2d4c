"""Snapshots: they let us shorten our own journal, and are sent to peers that need entries it no longer has.

This class is one layer of the Raft engine, which builds on the library PySyncObj and corrects it; ``_SyncObj__…``
are that library's private names. The *journal* is our Raft log on disk. "We" are this replica, and the *host* is
the object that owns the engine and its event loop (raft/replica.py).

A snapshot holds the list of the cluster's members (here: the *list*) and the state machine's state, after one
applied entry. A thread writes and syncs the file under a temporary name. Then the event loop renames it, which
makes it the current one. Only one snapshot is written at a time. The journal keeps some entries before the
snapshot. We do not use PySyncObj's own snapshots: a forked process writes those, and if it outlives the node, it
may replace a newer file after the restart.

The state may have gigabytes, and the loop must go on sending heartbeats. So the loop does no work that grows with
the size of the state:

- to write a snapshot, the state machine gives a view of its state, which a thread turns into bytes;
- to send it, the loop reads one chunk of the file at a time;
- to install a received one, a thread reads it into a new state, which then replaces the old one.

This is safe for three reasons. A snapshot contains only applied entries, and these are committed. It becomes the
current one before the journal deletes the entries that it covers. If a crash comes between the two, ``align``
brings snapshot and journal together at the next start.
"""

from __future__ import annotations

import logging
import mmap
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import google_crc32c
from pysyncobj.node import Node

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.raft.consensus.base import EngineCorrupt, Install, Ports, SnapshotSource
from oncekeeper.raft.consensus.membership import Memberships, take_list, with_list
from oncekeeper.raft.members import MembersChange
from oncekeeper.raft.messages import MEMBERS, SNAPSHOT_CHUNK_BYTES, SnapshotChunk, SnapshotReply, StaleTerm

log = logging.getLogger(__name__)

RETRY_S = 10.0
"""The pause after a snapshot could not be written or read."""
RESEND_S = 1.0
"""A chunk without an answer is sent again after so long."""
NO_OP_COMMAND = b"\x01"
"""A command without effect: its only byte is the kind NO_OP. The journal must never be empty, because elections and
appends compare the index and the term of its last entry. So an empty journal gets this placeholder, with the index
and term of the snapshot's last entry."""
_FREED_BYTES = 4 << 20  # a received snapshot's memory is given back in steps of this size
LARGE_BYTES = 256 << 20
"""Above this size, snapshots become rarer in proportion to their size, up to RARER_MAX. So writing them does not
take an ever larger share of the time."""
RARER_MAX = 8
"""They become at most so many times rarer, because the journal is in memory, and a start applies all of it."""


@dataclass
class Outgoing:
    """A snapshot that is being sent to one peer. The next chunk is sent when the peer has answered the last one."""

    snapshot: SnapshotSource | None = None  # None: it is not open yet
    offset: int = 0
    """Where the next chunk begins, as the peer has last said."""
    sent_at: float = float("-inf")
    """When the last chunk was sent."""
    read_not_before: float = float("-inf")
    """After the file could not be read: when it may be opened again."""
    reading: bool = False
    """Whether a thread is opening and checking the file."""
    compactions: int = 0
    """How often the journal was shortened during this transfer, and has kept the entries that follow this snapshot.
    It does so only a limited number of times (``Limits.transfer_compactions``)."""


class Incoming:
    """A snapshot that a leader is sending to us. It is collected in memory.

    ``index`` and ``term`` are those of the last entry that it covers. ``size`` and ``checksum`` are of all its
    bytes."""

    def __init__(self, index: int, term: int, size: int, checksum: int) -> None:
        self.index = index
        self.term = term
        self.size = size
        self.checksum = checksum
        self.offset = 0
        """How many bytes have arrived."""
        self.checksum_so_far = 0
        """The CRC32C of these bytes."""
        self._freed = 0
        """How many bytes at the start were given back to the system."""
        # The kernel clears these pages one by one, when they are first written. Clearing a gigabyte of heap memory
        # at once would stop all threads.
        self._pages = mmap.mmap(-1, max(1, size), flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self.state = memoryview(self._pages)[:size]
        """The snapshot's bytes, valid up to ``offset``."""

    def take(self, data: bytes) -> None:
        end = self.offset + len(data)
        self.state[self.offset : end] = data
        self.offset = end
        self.checksum_so_far = google_crc32c.extend(self.checksum_so_far, data)

    def reader(self) -> ByteReader:
        """Returns a reader that frees what it has passed. So the snapshot shrinks while the new state grows."""
        return ByteReader(lambda at, size: self._pages[at : at + size], self.size, self._free_below)

    def _free_below(self, offset: int) -> None:
        while self._freed + _FREED_BYTES <= offset:
            self._pages.madvise(mmap.MADV_DONTNEED, self._freed, _FREED_BYTES)
            self._freed += _FREED_BYTES

    def free(self) -> None:
        """Frees the memory, step by step. A thread must call this, because it takes a while.

        Freeing all of it in one step would stop all threads."""
        self.state.release()
        self._free_below(self.size)
        self._pages.close()


class SnapshotTransfer(Memberships):
    def __init__(self, ports: Ports) -> None:
        self.snapshot_index = 1
        """The last entry that our current snapshot covers. Without a snapshot it is 1: every journal begins with a
        placeholder at that index."""
        self._outgoing: dict[Node, Outgoing] = {}
        """As a leader: the transfer to each peer that needs a snapshot."""
        self._is_learning: dict[Node, bool] = {}
        """As a leader: whether each peer's last answer said that it has lost its journal, and has not proved yet
        that the new one is complete (election.py). Such a peer is not made a voter or the next leader."""
        self._learners: dict[Node, int] = {}
        """As a leader: the peers whose acknowledgements do not count towards a commit, because they have lost their
        journal. For each, up to which index its log equals ours. With only two voters this stays empty: nothing
        could be committed without the other one, so its acknowledgements count."""
        self._incoming: Incoming | None = None
        """The snapshot that a leader is sending to us, if any."""
        self._arrived: Incoming | None = None  # received completely, but not stored yet
        self._storing = False
        """Whether a thread is writing a snapshot, our own or a received one."""
        self._compact_not_before = float("-inf")
        """After a snapshot could not be written: when we may begin one of our own again."""
        self._applied_bytes = 0
        """The size of the commands that were applied since the last snapshot. The engine adds to it as it applies
        them."""
        self._spacing = 1.0
        """The factor by which snapshots are further apart than the limits say, because the last one was large."""
        super().__init__(ports)

    # --- start ------------------------------------------------------------------------------------------------

    def align(self) -> None:
        """Brings state machine, snapshot and journal to the same state when the replica starts."""
        stored = self.snapshots.load()
        index, term = (stored.index, stored.term) if stored else (1, 0)
        members = None
        if stored:
            self._spacing = _spacing(len(stored.state))
            members = take_list(stored.state)
            # ``load`` reads the state, and returns a function that puts it into use.
            self.machine.load(stored.state)()
        journal = self.log
        if len(journal) == 0:
            journal.add(NO_OP_COMMAND, index, term)
        if self.first_index > index:
            raise EngineCorrupt(
                f"the journal begins at index {self.first_index}, but the snapshot ends at {index}: entries "
                "between them are lost; this replica must be rebuilt from its peers"
            )
        # Keep all entries behind the snapshot. Only if the journal does not contain the snapshot's last entry,
        # delete all of it: then a leader's snapshot was installed just before a crash, and the journal has nothing
        # newer. (PySyncObj would delete the whole journal whenever its first entry is not the snapshot's last one,
        # and so lose entries.)
        if self.last_index < index or self.entry_term(index) != term:
            journal.clear()
            journal.add(NO_OP_COMMAND, index, term)
        journal.sync()
        self.snapshot_index = self.applied_index = index
        self._applied_term = term
        kept = journal.getRaftCommitIndex()
        self._SyncObj__raftCommitIndex = min(max(kept, index), self.last_index)
        self._SyncObj__raftCurrentTerm = max(journal.getCurrentTerm(), self.last_term)
        voted = journal.getVotedForNodeId() if journal.getCurrentTerm() == self.term else None
        self._SyncObj__votedForNodeId = voted
        self._restore_list(members, index)
        for command, at, _ in journal[index + 1 - self.first_index :]:
            if command[0] == MEMBERS:
                self._use_list(command, at)

    # --- our own snapshots --------------------------------------------------------------------------------------

    def _SyncObj__tryLogCompaction(self) -> None:
        # Each step of the engine calls this, through ``tick``.
        entries = self.applied_index - self.snapshot_index
        limits = self.limits
        if (
            entries < self._spacing * limits.compact_entries
            and self._applied_bytes < self._spacing * limits.compact_bytes
        ):
            return
        if entries > 0 and not self._storing and self.clock() >= self._compact_not_before:
            self.compact()

    def compact(self) -> None:
        """Writes a snapshot of the present state. When it is durable, the journal is shortened."""
        index = self.applied_index
        term = self._applied_term
        pieces = with_list(self.members_at(index), self.machine.freeze())
        self._applied_bytes = 0
        self._store(
            index, lambda: self.snapshots.write(index, term, self._until_stopped(pieces)), self._compacted
        )

    def _until_stopped(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Yields the pieces to the writing thread and notes their size, but raises when the replica stops.

        Otherwise a stopping node would have to wait until a gigabyte is written."""
        size = 0
        for piece in pieces:
            if self.stopped:
                raise InterruptedError("the replica stops")
            size += len(piece)
            yield piece
        self._spacing = _spacing(size)

    def _store(self, index: int, write: Callable[[], Install], then: Callable[[int], None]) -> None:
        """Calls ``write`` in a thread. That returns a function which makes the written file the current snapshot.
        Calls this function on the event loop, and then ``then(index)``, unless the current snapshot is as new."""
        self._storing = True

        def done(install: Install | None, error: BaseException | None) -> None:
            self._storing = False
            if self.stopped:
                return
            if isinstance(error, OSError | MemoryError):
                # Perhaps the disk is full. Nothing is lost, because the journal still has all entries: try again
                # later.
                log.error("snapshot at index %d not stored: %s", index, error)
                self._compact_not_before = self.clock() + RETRY_S
                self._arrived = None
            elif error is not None or install is None:
                raise EngineCorrupt(f"the snapshot at index {index} cannot be used: {error}") from error
            elif index > self.snapshot_index:
                self._tidy(install())
                self.snapshot_index = index
                then(index)
            if self._arrived is not None:
                self._install_arrived()
            self.host.wake()

        self.host.background(write, done)

    def _tidy(self, work: Callable[[], None] | None) -> None:
        """Does clean-up work in a thread, because freeing a large file takes a while. Nothing waits for it."""
        if work is not None:
            self.host.background(work, lambda result, error: None)

    def _compacted(self, index: int) -> None:
        keep_from = index - self.limits.kept_entries
        for transfer in self._outgoing.values():
            if transfer.snapshot is not None and transfer.compactions < self.limits.transfer_compactions:
                transfer.compactions += 1
                keep_from = min(keep_from, transfer.snapshot.index)
        if keep_from > self.first_index:
            self.log.deleteEntriesTo(keep_from - self.first_index)

    # --- receiving ----------------------------------------------------------------------------------------------

    def _on_snapshot_chunk(self, node: Node, m: SnapshotChunk) -> None:
        if m.term < self.term:
            self.send(node, StaleTerm(self.term))
            return
        self._follow(node, m.term)
        # PySyncObj would take over ``m.commit_index`` here. We must not, because our log may differ from the
        # leader's up to there. Our commit index moves only when the snapshot is installed, and then to the
        # snapshot's own index.
        if m.index <= self.applied_index:
            # We have applied all that this snapshot contains. Installing it, as PySyncObj would, could set the
            # state machine back. Only acknowledge it: our applied entries equal the leader's.
            self._receive(None)
            self.send(node, self.reply(m.index))
            return
        if self._arrived is not None:
            self.send(node, SnapshotReply(self.term, m.index, m.size))
            return
        part = self._incoming
        if part is None or (part.index, part.term, part.size, part.checksum) != (
            m.index,
            m.index_term,
            m.size,
            m.checksum,
        ):
            part = Incoming(m.index, m.index_term, m.size, m.checksum)
            self._receive(part)
        if m.offset == part.offset:
            part.take(m.data)
        if part.offset == part.size:
            self._incoming = None
            if part.checksum_so_far != part.checksum:
                self.send(node, SnapshotReply(self.term, m.index, 0))  # damaged on the way: ask for it again
                return
            self._arrived = part
            if not self._storing:
                self._install_arrived()
        self.send(node, SnapshotReply(self.term, m.index, part.offset))

    def _receive(self, part: Incoming | None) -> None:
        if self._incoming is not None:
            self._tidy(self._incoming.free)
        self._incoming = part

    def _install_arrived(self) -> None:
        arrived = self._arrived
        if arrived is None or arrived.index <= self.applied_index:
            self._arrived = None
            return
        # The thread leaves two results here: the function that puts the new state into use, and the snapshot's list
        # of members (None if it has none).
        taking_on: list[Callable[[], None]] = []
        kept: list[MembersChange | None] = []

        def write() -> Install:
            install = self.snapshots.write(arrived.index, arrived.term, _pieces(arrived.state))
            # Read the state before the file is installed. If this program cannot read it, our old snapshot must
            # stay.
            state = arrived.reader()
            kept.append(take_list(state))
            taking_on.append(self.machine.load(state))
            self._spacing = _spacing(arrived.size)
            arrived.free()
            return install

        self._store(
            arrived.index, write, lambda index: self._installed(index, arrived.term, taking_on[0], kept[0])
        )

    def _installed(
        self, index: int, term: int, take_on: Callable[[], None], kept: MembersChange | None
    ) -> None:
        self._arrived = None
        if index <= self.applied_index:
            return  # while the snapshot was written, we have applied all the entries that it covers
        take_on()
        journal = self.log
        if self.first_index <= index <= self.last_index and self.entry_term(index) == term:
            journal.deleteEntriesTo(index - self.first_index)
        else:
            journal.clear()
            journal.add(NO_OP_COMMAND, index, term)
            self._entries_deleted(index)
        journal.sync()
        self._restore_list(kept, index)
        self.applied_index = index
        self._applied_term = term
        self.commit_index = max(self.commit_index, index)
        self._applied_bytes = 0
        self.host.restored(index, term)
        self.host.members_changed()
        if self.leader is not None and not self.is_leader:
            self.send(self.leader, self.reply(index))

    # --- sending ------------------------------------------------------------------------------------------------

    def _feed_snapshot(self, node: Node) -> None:
        transfer = self._outgoing.get(node)
        if transfer is None:
            transfer = self._outgoing[node] = Outgoing()
        if transfer.snapshot is None and not transfer.reading and self.clock() >= transfer.read_not_before:
            self._read_for(node, transfer)
        if transfer.snapshot is None or not self.links.has_room(node.id):
            return
        if self.clock() - transfer.sent_at >= RESEND_S:
            self._send_chunk(node, transfer)

    def _read_for(self, node: Node, transfer: Outgoing) -> None:
        for other in self._outgoing.values():
            # Use the snapshot that another peer is being sent, if our journal has the entries that follow it.
            if other.snapshot is not None and other.snapshot.index >= self.first_index:
                transfer.snapshot = other.snapshot
                return
            if other.reading:
                return  # share that one when it is open, because each opening checks the whole file

        transfer.reading = True

        def done(snapshot: SnapshotSource | None, error: BaseException | None) -> None:
            if self.stopped or self._outgoing.get(node) is not transfer:
                if snapshot is not None:
                    self._tidy(snapshot.close)
                return
            transfer.reading = False
            if error is None and snapshot is None:
                raise EngineCorrupt(f"the journal begins at {self.first_index}, but there is no snapshot")
            if error is not None:
                # A damaged snapshot must not be sent. Try again later: there may be a newer one then, or another
                # leader.
                self._not_read(node, error)
            elif snapshot is not None and snapshot.index >= self.first_index:
                transfer.snapshot = snapshot
            elif snapshot is not None:
                # Our journal no longer has the entries that follow this snapshot, so open the newer one next time.
                self._tidy(snapshot.close)
            self.host.wake()

        self.host.background(self.snapshots.reader, done)

    def _not_read(self, node: Node, error: BaseException) -> None:
        log.error("snapshot for %s not read: %s", node.id, error)
        self._end_transfer(node)
        self._outgoing[node] = Outgoing(read_not_before=self.clock() + RETRY_S)

    def _send_chunk(self, node: Node, transfer: Outgoing) -> None:
        snapshot = transfer.snapshot
        if snapshot is None:
            return
        try:
            data = snapshot.read(transfer.offset, SNAPSHOT_CHUNK_BYTES)
        except OSError as error:
            self._not_read(node, error)
            return
        chunk = SnapshotChunk(
            self.term,
            self.commit_index,
            snapshot.index,
            snapshot.term,
            snapshot.size,
            snapshot.checksum,
            transfer.offset,
            data,
        )
        if self.send(node, chunk):
            transfer.sent_at = self.clock()

    def _on_snapshot_reply(self, node: Node, m: SnapshotReply) -> None:
        transfer = self._outgoing.get(node)
        if m.term != self.term or not self.is_leader or transfer is None or transfer.snapshot is None:
            return
        if node not in self._learners:
            self._SyncObj__lastResponseTime[node] = self.clock()
        if m.index != transfer.snapshot.index or m.offset == transfer.offset:
            return
        if m.offset <= transfer.snapshot.size:
            transfer.offset = m.offset
            if m.offset < transfer.snapshot.size:
                self._send_chunk(node, transfer)

    def _end_transfer(self, node: Node) -> None:
        transfer = self._outgoing.pop(node, None)
        snapshot = None if transfer is None else transfer.snapshot
        if snapshot is not None and all(other.snapshot is not snapshot for other in self._outgoing.values()):
            self._tidy(snapshot.close)

    def _forget_leadership(self) -> None:
        for node in list(self._outgoing):
            self._end_transfer(node)
        self._learners.clear()


def _spacing(snapshot_bytes: int) -> float:
    return min(max(1, snapshot_bytes / LARGE_BYTES), RARER_MAX)


def _pieces(state: memoryview) -> Iterator[memoryview]:
    for at in range(0, len(state), SNAPSHOT_CHUNK_BYTES):
        yield state[at : at + SNAPSHOT_CHUNK_BYTES]
