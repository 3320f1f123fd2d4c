"""Our access to PySyncObj (here also "the library"): its version, its private names, its clock.

We use the core of PySyncObj 0.3.17 (elections, the commit rule of figure 8, a leader's no-op), and correct the rest
by overriding private methods. That is only safe with exactly this version. So ``check_library`` refuses any other,
and any build in which a name that we use is missing.

``LibraryCore`` gives plain names to the library's private fields. The library reads the time from a function that
is global to its module. ``lend_clock`` replaces that by the engine's clock during a call, so that a simulation can
give each node its own clock. Outside of such calls the library gets the real time. All of this may be used by one
thread only.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

import pysyncobj
import pysyncobj.syncobj as library
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from oncekeeper.raft.messages import Message, Vote, VoteRequest

LIBRARY_VERSION: Final = "0.3.17"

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
    "_SyncObj__loadDumpFile",
    "_SyncObj__onBecomeLeader",
    "_SyncObj__onMessageReceived",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__sendNextNodeIdx",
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
    "_SyncObj__setCurrentTerm",
    "_SyncObj__setState",
)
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
    "_SyncObj__startTime",
    "_SyncObj__selfNode",
)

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


_library_clock: Final[Callable[[], float]] = library.monotonicTime
_clock: Callable[[], float] = _library_clock


def _lent_clock() -> float:
    return _clock()


library.monotonicTime = _lent_clock


def lend_clock(clock: Callable[[], float]) -> Callable[[], float]:
    """Lets the library read this clock from now on. Returns the one that it had before."""
    global _clock
    former, _clock = _clock, clock
    return former


class EntryLog(Protocol):
    """The interface of the library's journal, and our additions to it. Items are (command, index, term)."""

    newborn: bool

    @property
    def rejoining(self) -> bool: ...
    def add(self, command: bytes, idx: int, term: int) -> None: ...
    def clear(self) -> None: ...
    def deleteEntriesFrom(self, entryFrom: int) -> None: ...
    def deleteEntriesTo(self, entryTo: int) -> None: ...
    def __getitem__(self, item: Any) -> Any: ...
    def __len__(self) -> int: ...
    def sync(self) -> None: ...
    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None: ...
    def getCurrentTerm(self) -> int: ...
    def getVotedForNodeId(self) -> str | None: ...
    def setRaftCommitIndex(self, raftCommitIndex: int) -> None: ...
    def getRaftCommitIndex(self) -> int: ...
    def onOneSecondTimer(self) -> None: ...
    def begin_rejoining(self) -> None: ...
    def finish_rejoining(self) -> None: ...
    def _destroy(self) -> None: ...


class Outbox(Transport):  # type: ignore[misc]  # the library has no types
    """Sends the two messages that the library's own code still sends. The engine sends all others."""

    def __init__(self, send: Callable[[str, Message], bool], is_pair: Callable[[], bool]) -> None:
        super().__init__(None, None, ())
        self._send_message = send
        self._is_pair = is_pair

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
        return self._send_message(node.id, wire)


class _NoPoller:
    """Replaces the library's poller, which would wait for sockets. Our host has the event loop."""

    def poll(self, timeout: float) -> None:
        pass


class LibraryCore(SyncObj):  # type: ignore[misc]  # the library has no types
    """A SyncObj without threads, sockets, files or poller. Its properties give names to the private fields."""

    def __init__(
        self,
        node: Node,
        others: list[Node],
        journal: EntryLog,
        send: Callable[[str, Message], bool],
        clock: Callable[[], float],
        conf: dict[str, Any],
    ) -> None:
        """``node``: our own node, even if it is an observer. The library gives votes only if it has a node of its
        own, and an observer may have to vote (raft/consensus/membership.py)."""
        check_library()
        self.clock = clock
        self.election_deadline = float("inf")
        """When this replica asks for pre-votes, unless it hears from a leader before."""
        self._stands = False
        # Without appendEntriesUseBatch the library would open a pipe to wake its poller.
        settings = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=True,
            dynamicMembershipChange=False,
            pollerType="poll",
            **conf,
        )
        former = lend_clock(clock)
        try:
            super().__init__(node, others, settings, transport=Outbox(send, self.is_pair))
        finally:
            lend_clock(former)
        check_fields(self)
        self._poller = _NoPoller()
        # The library's dump file is never used. The engine has its own snapshots.
        self._SyncObj__needLoadDumpFile = False
        self._SyncObj__raftLog = journal

    def is_pair(self) -> bool:
        """Whether the cluster surely has two voters only."""
        raise NotImplementedError

    # --- when an election begins ---------------------------------------------------------------------------------
    # The library's tick begins an election when its deadline has passed. It syncs the journal before it looks, so
    # any real time in that field may pass unnoticed. Then it would skip the pre-vote, also on a replica that must
    # not be a candidate. So the library never sees a time there: it sees "never", or "now" if we have decided so.

    def tick(self, stands: bool) -> None:
        """Runs the library's tick. It makes this replica a candidate if ``stands`` is true, and never otherwise."""
        self._stands = stands
        try:
            SyncObj._onTick(self, 0.0)
        finally:
            self._stands = False

    @property
    def _SyncObj__raftElectionDeadline(self) -> float:
        return float("-inf") if self._stands else float("inf")

    @_SyncObj__raftElectionDeadline.setter
    def _SyncObj__raftElectionDeadline(self, at: float) -> None:
        self.election_deadline = (
            at  # the library restarts the timer when it gives a vote, or begins an election
        )

    # --- the library's private fields, by plain names -----------------------------------------------------------
    # The library's constructor reads every attribute of this object, so these properties must not raise then.

    @property
    def log(self) -> EntryLog:
        journal: EntryLog = self._SyncObj__raftLog
        return journal

    @property
    def term(self) -> int:
        return int(self._SyncObj__raftCurrentTerm)

    @property
    def is_leader(self) -> bool:
        return bool(self._SyncObj__raftState == LEADER)

    @property
    def leader(self) -> Node | None:
        return self._SyncObj__raftLeader

    @leader.setter
    def leader(self, node: Node | None) -> None:
        self._SyncObj__raftLeader = node

    @property
    def commit_index(self) -> int:
        return int(self._SyncObj__raftCommitIndex)

    @commit_index.setter
    def commit_index(self, index: int) -> None:
        self._SyncObj__raftCommitIndex = index
        self._SyncObj__raftLog.setRaftCommitIndex(index)

    @property
    def applied_index(self) -> int:
        return int(self._SyncObj__raftLastApplied)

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
