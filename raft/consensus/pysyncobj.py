"""Our access to PySyncObj (here also "the library"): its version, its private names, and its *tick*, the function
that does its periodic work.

We use the core of PySyncObj 0.3.17 (elections, the commit rule of figure 8, a leader's no-op), and correct the rest
by overriding private methods. That is only safe with exactly this version. So ``check_library`` refuses any other,
and any build in which a name that we use is missing.

``LibraryCore`` gives plain names to the library's private fields. It also turns off all of the library's timers, so
the library decides nothing by a clock, and waits for no disk. See ``LibraryCore.tick``.

The *engine* is our Raft implementation, whose classes inherit from ``LibraryCore``. The *journal* is its log on
disk.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any, Final, Protocol

import pysyncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from oncekeeper.raft.messages import Message, Vote, VoteRequest

LIBRARY_VERSION: Final = "0.3.17"
library: Final = pysyncobj.syncobj
"""The module whose clock the simulator replaces."""

OVERRIDDEN: Final = (
    "_applyCommand",
    "_checkCommandsToApply",
    "_doDestroy",
    "addNodeToCluster",
    "removeNodeFromCluster",
    "setCodeVersion",
    "transferLeadership",
    "_addNodeToCluster",
    "_removeNodeFromCluster",
    "_setCodeVersion",
    "_transferLeadership",
    "_SyncObj__applyLogEntries",
    "_SyncObj__changeCluster",
    "_SyncObj__doApplyCommand",
    "_SyncObj__doChangeCluster",
    "_SyncObj__generateRaftTimeout",
    "_SyncObj__getEntries",
    "_SyncObj__loadDumpFile",
    "_SyncObj__onBecomeLeader",
    "_SyncObj__onMessageReceived",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__sendNextNodeIdx",
    "_SyncObj__setCurrentTerm",
    "_SyncObj__tryLogCompaction",
)
"""Methods that the engine overrides. If one did not exist in the library, our version would never be called."""

CALLED: Final = (
    "_onTick",
    "_SyncObj__connectedToAnyone",
    "_SyncObj__onNodeConnected",
    "_SyncObj__onNodeDisconnected",
    "_SyncObj__onReadonlyNodeConnected",
    "_SyncObj__onReadonlyNodeDisconnected",
    "_SyncObj__setState",
)
"""Methods of the library that the engine calls."""
FIELDS: Final = (
    "_SyncObj__raftLog",
    "_SyncObj__raftState",
    "_SyncObj__raftCurrentTerm",
    "_SyncObj__votedForNodeId",
    "_SyncObj__raftLeader",
    "_SyncObj__raftCommitIndex",
    "_SyncObj__raftLastApplied",
    "_SyncObj__raftNextIndex",
    "_SyncObj__raftMatchIndex",
    "_SyncObj__lastResponseTime",
    "_SyncObj__leaderCommitIndex",
    "_SyncObj__needLoadDumpFile",
    "_SyncObj__newAppendEntriesTime",
    "_SyncObj__otherNodes",
    "_SyncObj__readonlyNodes",
    "_SyncObj__connectedNodes",
    "_SyncObj__numOneSecondDumps",
    "_SyncObj__selfNode",
)
"""Private fields of the library that the engine reads or sets."""

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2


class UnfitLibrary(Exception):
    """The installed PySyncObj is not the one for which the engine was written."""


def check_library(cls: type[Any] = SyncObj, version: str = VERSION) -> None:
    """Raises UnfitLibrary if PySyncObj has another version, or lacks a method that we override or call."""
    if version != LIBRARY_VERSION:
        raise UnfitLibrary(
            f"pysyncobj {version} is installed, but raft/consensus/engine.py overrides private methods of exactly "
            f"{LIBRARY_VERSION}: install pysyncobj=={LIBRARY_VERSION}"
        )
    missing = [name for name in OVERRIDDEN + CALLED if not callable(getattr(cls, name, None))]
    if missing:
        raise UnfitLibrary(
            f"pysyncobj {version} at {pysyncobj.__file__} lacks {', '.join(missing)}: it was altered; reinstall it"
        )


def check_fields(instance: object) -> None:
    """Raises UnfitLibrary if the library's constructor did not set a field that we use."""
    missing = [name for name in FIELDS if not hasattr(instance, name)]
    if missing:
        raise UnfitLibrary(f"pysyncobj at {pysyncobj.__file__} sets no {', '.join(missing)}: reinstall it")


class EntryLog(Protocol):
    """The interface of the library's journal, and our additions to it. Items are (command, index, term)."""

    newborn: bool
    """Whether the node found its directory empty, and cannot tell yet whether it is new or has lost its disk."""
    unsealed_bytes: int
    """The size of the changes that no sync has begun to write. ``seal`` makes a batch of them, and ``write_sealed``
    makes that batch durable, in any thread."""

    # Whether the node has lost an earlier journal, and has not proved yet that this one is complete (election.py).
    @property
    def rejoining(self) -> bool: ...
    def add(self, command: bytes, idx: int, term: int) -> None: ...
    def clear(self) -> None: ...
    def deleteEntriesFrom(self, entryFrom: int) -> None: ...
    def deleteEntriesTo(self, entryTo: int) -> None: ...
    def __getitem__(self, item: Any) -> Any: ...
    def __len__(self) -> int: ...
    def sync(self) -> None: ...
    def seal(self) -> None: ...
    def write_sealed(self) -> None: ...
    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None: ...
    def getCurrentTerm(self) -> int: ...
    def getVotedForNodeId(self) -> str | None: ...
    def setRaftCommitIndex(self, raftCommitIndex: int) -> None: ...
    def getRaftCommitIndex(self) -> int: ...
    def begin_rejoining(self) -> None: ...
    def finish_rejoining(self) -> None: ...
    def _destroy(self) -> None: ...


class Outbox(Transport):  # type: ignore[misc]  # the library has no types
    """Sends the two messages that the library's own code still sends. The engine sends all others."""

    def __init__(self, send: Callable[[Node, Message], bool], is_pair: Callable[[], bool]) -> None:
        super().__init__(None, None, ())
        self._send_message = send
        self._is_pair = is_pair
        """Returns whether the cluster surely has two voters only. A request for votes says so."""

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        kind = message["type"]
        if kind == "request_vote":
            wire: Message = VoteRequest(
                message["term"], message["last_log_index"], message["last_log_term"], self._is_pair()
            )
        elif kind == "response_vote":
            wire = Vote(message["term"])
        else:
            raise UnfitLibrary(f"the library sends a {kind!r}, which the engine should have replaced")
        return self._send_message(node, wire)


class _NoPoller:
    """Replaces the library's poller, which would wait for sockets. Our host has the event loop."""

    def poll(self, timeout: float) -> None:
        pass


class LibraryCore(SyncObj):  # type: ignore[misc]  # the library has no types
    """A SyncObj without threads, sockets, files or poller. Its properties give names to the private fields."""

    synced_index: int
    """The last entry that is durable on our own disk."""
    _SyncObj__raftCurrentTerm: int
    _SyncObj__raftState: int
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftLastApplied: int

    def __init__(self, node: Node, others: list[Node], journal: EntryLog) -> None:
        """``node``: our own node, even if it is an observer (a member without a vote). The library gives votes only
        if it has a node of its own, and an observer may have become a voter without knowing it yet
        (raft/consensus/membership.py)."""
        check_library()
        self._stands = False
        """True only during a tick that shall make this replica a candidate."""
        # Without appendEntriesUseBatch the library would open a pipe to wake its poller.
        settings = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=True,
            dynamicMembershipChange=False,
            pollerType="poll",
            leaderFallbackTimeout=inf,
        )
        super().__init__(node, others, settings, transport=Outbox(self.send, self.is_pair))
        check_fields(self)
        self._poller = _NoPoller()
        # The library's dump file is never used. The engine has its own snapshots.
        self._SyncObj__needLoadDumpFile = False
        self._SyncObj__raftLog = journal
        self._SyncObj__numOneSecondDumps = self._SyncObj__newAppendEntriesTime = inf

    def send(self, node: Node, message: Message) -> bool:
        """Sends a message. If this returns False, it surely does not arrive."""
        raise NotImplementedError

    def restart_election_timer(self) -> None:
        raise NotImplementedError

    def is_pair(self) -> bool:
        """Whether the cluster surely has two voters only."""
        raise NotImplementedError

    # --- the tick -----------------------------------------------------------------------------------------------

    def tick(self, stands: bool) -> None:
        """Runs the library's tick, which does only this:

        1. It makes this replica a candidate if ``stands`` is true, and never otherwise.
        2. On a leader it commits what a majority has, up to ``synced_index``.
        3. It calls our ``_checkCommandsToApply``, which appends or forwards proposals, and our
           ``_SyncObj__tryLogCompaction``, which begins a snapshot if one is due.

        The tick compares its clock with four times: for an election, a heartbeat, a leader's resignation and a
        sync. All four are infinite. With a real deadline, the library could find an election due that was not yet
        due when we looked. It would then raise the term without asking the others first (pre-vote), even on a
        replica that must not be a candidate."""
        if not stands and not (self.is_leader and self.commit_index < self.synced_index):
            # Only the third of these is needed, so call it directly. The library's tick would cost more than that
            # work.
            self._checkCommandsToApply()
            self._SyncObj__tryLogCompaction()
            return
        self._stands = stands
        try:
            SyncObj._onTick(self, 0.0)
        finally:
            self._stands = False

    @property
    def _SyncObj__raftElectionDeadline(self) -> float:
        return -inf if self._stands else inf

    @_SyncObj__raftElectionDeadline.setter
    def _SyncObj__raftElectionDeadline(self, at: float) -> None:
        self.restart_election_timer()  # the library has given a vote, or begun an election

    def _SyncObj__generateRaftTimeout(self) -> float:
        return inf  # the library would draw from the global random source

    def _SyncObj__getEntries(self, index: int, count: int) -> Any:
        # Only the library's commit rule calls this. It counts the leader as having stored each entry that it gets
        # here, so give it only synced ones.
        at = index - self.first_index
        return self.log[at : at + count] if index <= self.synced_index else []

    # --- the library's private fields, by plain names -----------------------------------------------------------
    # The library's constructor reads every attribute of this object, so these properties must not raise then.

    @property
    def log(self) -> EntryLog:
        journal: EntryLog = self._SyncObj__raftLog
        return journal

    @property
    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm

    @property
    def is_leader(self) -> bool:
        return self._SyncObj__raftState == LEADER

    @property
    def leader(self) -> Node | None:
        return self._SyncObj__raftLeader

    @leader.setter
    def leader(self, node: Node | None) -> None:
        self._SyncObj__raftLeader = node

    @property
    def commit_index(self) -> int:
        return self._SyncObj__raftCommitIndex

    @commit_index.setter
    def commit_index(self, index: int) -> None:
        self._SyncObj__raftCommitIndex = index
        self._SyncObj__raftLog.setRaftCommitIndex(index)

    @property
    def applied_index(self) -> int:
        return self._SyncObj__raftLastApplied

    @applied_index.setter
    def applied_index(self, index: int) -> None:
        self._SyncObj__raftLastApplied = index

    @property
    def last_index(self) -> int:
        return int(self._SyncObj__raftLog[-1][1])

    @property
    def last_term(self) -> int:
        return int(self._SyncObj__raftLog[-1][2])

    @property
    def first_index(self) -> int:
        """Index of the oldest entry in the journal.

        Its term is valid, but its command may be a mere placeholder."""
        return int(self._SyncObj__raftLog[0][1])

    def entry_term(self, index: int) -> int:
        return int(self._SyncObj__raftLog[index - self.first_index][2])
