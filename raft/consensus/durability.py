"""Syncs the journal (the Raft log on disk, with term and vote), and knows how much of it is durable.

A quick disk is synced on the event loop, because a thread would cost more than the wait. After one slow sync, a
thread does the syncs until three in a row were quick. The replica then goes on sending and answering heartbeats,
and all entries that arrive during one sync share the next one.

So the journal in memory may be ahead of the disk. Two rules keep that from mattering:

- Only the entries up to ``synced_index`` are acknowledged, count for a leader's commit, or are applied.
- While the term or the vote is not durable, no message leaves. The messages wait in their order, as if the network
  were slow. The journal becomes durable in order, so a vote also waits for all entries that it was based on.

This class is one layer of the Raft engine. Times are monotonic seconds.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from pysyncobj import SyncObj
from pysyncobj.node import Node

from oncekeeper.raft.consensus.base import EngineBase, Ports
from oncekeeper.raft.messages import Message

SLOW_SYNC_S: Final = 0.025
"""A sync that takes this long is slow."""
SYNC_S_MAX: Final = 2.0
"""Election timeouts grow with the time of a sync, but count it as this much at most. A replica without a leader
syncs nothing, so it would not notice that a very slow disk has recovered, and would keep its long timeouts."""


class Durability(EngineBase):
    def __init__(self, ports: Ports) -> None:
        self.synced_index = 0
        """The disk has the same entries as the memory, up to this index."""
        self._syncing_index: int | None = None
        """What ``synced_index`` will be after the thread's sync. None: no thread syncs."""
        self._sync_began = 0.0
        """When the present or the last sync began."""
        self._took_s = deque((0.0, 0.0, 0.0), maxlen=3)
        """How long the last three syncs took."""
        self._unsynced_votes = 0
        """How many changes of the term or the vote are not durable yet."""
        self._held: list[tuple[str, Message]] = []
        """The messages that wait until ``_unsynced_votes`` is 0, each with the name of its receiver."""
        super().__init__(ports)

    def _syncs_at_once(self) -> bool:
        return self._syncing_index is None and max(self._took_s) < SLOW_SYNC_S

    def _sync(self) -> None:
        """Makes the journal durable, at once if the disk is quick. Otherwise a thread does it, and the engine is
        woken afterwards. If a thread syncs already, a later step must call this again."""
        if self._syncing_index is not None:
            # A thread syncs already. ``unsealed_bytes`` are the changes that have come since it began.
            if self.log.unsealed_bytes > self.limits.uncommitted_bytes:
                self.log.sync()  # the disk hangs: wait for it, because further entries would fill the memory
            return
        last = self.last_index
        votes = self._unsynced_votes
        if last == self.synced_index and not votes:
            return
        began = self._sync_began = self.clock()
        if self._syncs_at_once():
            self.log.sync()
            took_s = self.clock() - began
            self.election_deadline += took_s  # we could not hear the leader meanwhile
            self._synced(last, votes, took_s)
            return

        def write() -> float:
            self.log.write_sealed()
            return self.clock() - began

        def done(took_s: float, error: BaseException | None) -> None:
            if self.stopped:
                return
            if error is not None:
                raise error
            index = self._syncing_index
            self._syncing_index = None
            assert index is not None
            self._synced(index, votes, took_s)
            self.host.wake()

        self.log.seal()  # the thread writes the changes up to here
        self._syncing_index = last
        self.host.background(write, done)

    def _synced(self, index: int, votes: int, took_s: float) -> None:
        self.synced_index = index
        self._took_s.append(took_s)
        usual_s = sorted(self._took_s)[1]  # the median: a single stall says nothing about the next sync
        self.sync_s = min(usual_s, SYNC_S_MAX) if usual_s >= SLOW_SYNC_S else 0.0
        self._unsynced_votes -= votes
        if votes and not self._unsynced_votes:
            held = self._held
            self._held = []
            for peer, message in held:
                self.links.send(peer, message)
            if held:
                self.restart_election_timer()  # the peers can answer only from now on

    def _entries_deleted(self, index: int) -> None:
        """Must be called when the log was deleted from ``index`` on."""
        self.synced_index = min(self.synced_index, index - 1)
        if self._syncing_index is not None:
            self._syncing_index = min(self._syncing_index, index - 1)

    def _SyncObj__setCurrentTerm(self, term: int, vote: str | None) -> None:
        SyncObj._SyncObj__setCurrentTerm(self, term, vote)
        self._unsynced_votes += 1

    def send(self, node: Node, message: Message) -> bool:
        """A message that must wait for the term or the vote counts as sent, although it may never arrive."""
        if self._unsynced_votes:
            self._held.append((node.id, message))
            return True
        return self.links.send(node.id, message)

    def _drop_held(self, peer: str) -> None:
        """Must be called for each new link, which must not carry messages that were sent on an earlier one."""
        self._held = [each for each in self._held if each[0] != peer]
