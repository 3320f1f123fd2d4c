"""The commands with which nodes and remote workers register in the ledger, stay there, and leave.

The *ledger* is the replicated record of who may run which task, and how tasks have ended. A node's registration is
its *session*, and a remote worker's is its *lease*. The field ``session`` has the number of either, and ``node`` is
a node's name. Both sessions and leases hold *claims*, the rights to run tasks. A worker sends no commands itself: a
node sends them for it.

A session or lease is *live* while it is renewed within its ``timeout_ms``, and *lapses* otherwise. A claim may let
its task run on after the lapse for an extra time (``grace_ms``). Until the last such time is over, the session or
lease is only *absent*, and can come back. A claimed task becomes a *suspect* when its own extra time is over, or
its session or lease closes: nobody knows whether it took effect. *Ledger time* is the ledger's own clock, which the
leader moves.

raft/ledger/commands.py lists all commands. "Version N": the command or field counts from version N of the ledger's
rules on.
"""

from __future__ import annotations

import msgspec


class Join(msgspec.Struct, frozen=True, array_like=True, tag="J"):
    """Opens a session for this incarnation of a node, and closes the session of an older incarnation. If this
    incarnation has a live or absent session, that one is renewed instead, and gets these fields. Rejected if a
    higher incarnation has joined."""

    node: str
    incarnation: int  # grows with each start of the node, and when it joins anew after losing its session
    timeout_ms: int  # the session lapses after so much ledger time without a heartbeat, or by ``Lapse``
    consumes: bool = True  # whether the node may own partitions of the task log, and so takes tasks
    http: str = ""  # host:port of its HTTP API. Only stored: nodes take addresses from the list of members
    speaks: int = 1
    """The highest version of the ledger's rules that the node's program knows. The Join is rejected if the ledger
    has a higher one."""
    queues: tuple[str, ...] = ()  # the queues from which the node takes tasks; empty: all


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, tag="H"):
    """Renews a session. An absent one becomes live again. The answer is ``Gone`` if the session is closed."""

    session: int
    speaks: int = 1
    """As in Join. Each heartbeat repeats it, because the ledger's snapshots do not keep it: a node that starts from
    a snapshot would otherwise never learn it."""
    checked: int = 0  # the last Raft index that the node had applied when it computed ``checksum``; 0: none
    checksum: bytes = b""
    """A digest of the node's copy of the ledger after the entry ``checked``. The nodes compare their digests of the
    same entry, to notice a copy that differs. Empty: the node has none to tell."""
    queues: tuple[str, ...] = ()  # as in Join, and repeated for the same reason as ``speaks``
    offers: bytes = b""
    """A busy node lends ready tasks to other nodes. This is its offer, encoded: for each queue and handler, how
    many they may take. The ledger does not read it; the other nodes do. Empty: no news. An encoded empty list
    withdraws the earlier offers."""


class Leave(msgspec.Struct, frozen=True, array_like=True, tag="L"):
    """Closes a session or lease. Its open claims become suspects."""

    session: int  # or a lease


class Enlist(msgspec.Struct, frozen=True, array_like=True, tag="EN"):
    """Gives a remote worker a lease, or renews the one that it ``continues``. Version 6.

    A request for a new lease closes the worker's lease of a lower incarnation. If that old lease is absent, the
    command only closes it, and answers ``Gone`` ("you have no lease"); the worker then asks again. The answer is
    also ``Gone`` if a higher incarnation has a lease.
    """

    name: str  # no other worker or node ever has it
    incarnation: int  # grows with each lease that the worker loses
    timeout_ms: int  # the lease lapses after this much ledger time without a renewal
    continues: int = 0
    """The lease that the worker has. If that is closed, the answer is ``Gone``. 0: the worker asks for a new one,
    but if this incarnation has a lease already, that one is renewed. A renewal ignores ``timeout_ms`` and the
    fields from ``queues`` to ``source``."""
    queues: tuple[str, ...] = ()  # the queues from which the worker takes tasks; empty: all
    code: bytes = b""  # a digest of ``handlers`` and ``scope``
    handlers: bytes = b""
    """The encoded list of the worker's handlers. The ledger only stores it for the nodes. It may be empty if the
    ledger has this ``code`` already."""
    scope: tuple[str, ...] = ()
    """The queues that the worker's access key allows; empty: all. The worker takes tasks only from these. If it
    declares a handler of another queue, nodes use that declaration only if nobody else declares the handler."""
    host: str = ""  # its machine's name, for people
    release: str = ""
    """The worker's release of Oncekeeper, such as "0.3.0". While a worker of an old release has a lease, nodes
    avoid formats that it cannot read, where they have the choice."""
    source: str = ""  # a digest of its application's source; with ``code`` it names the application's version
    resumes: bool = False
    """Whether the worker can go on under its lease if that has become absent. True makes such a lease live again.
    Only a worker from before release 0.3 sends False: it has killed its tasks by then, so the ledger closes its
    absent lease. Version 7."""
    handler_queues: tuple[tuple[str, str], ...] = ()
    """Pairs of (handler, queue). The id of a task with an idempotency key depends on its queue. So the ledger
    remembers each handler's last few queues, and nodes still recognise a key after its handler has moved. The first
    pairs are the queues that the sending node knew for these handlers, because the ledger may lack those from
    before version 8. The pairs that the worker declares follow, and so count as the newest. A renewal ignores this
    field. Version 8."""


class Keep(msgspec.Struct, frozen=True, array_like=True, tag="KP"):
    """A node renews the leases (by number) of the remote workers that it has just heard from. Absent and closed
    leases are ignored: only ``Enlist`` brings an absent one back. Version 6."""

    leases: tuple[int, ...]


class Lapse(msgspec.Struct, frozen=True, array_like=True, tag="Z"):
    """The leader reports a silent node. Its session becomes absent, or closes if none of its tasks may still run.
    The leader measures the silence by its own clock, because ledger time moves in steps, and would end the session
    late. A node's ``timeout_ms`` includes one such step (``advance_ms_max``) as a margin. The leader's clock needs
    no such margin, so the leader waits only for ``timeout_ms`` minus that step. Version 5.

    ``expires_ms`` is the session's expiry (ledger time), as far as the leader knows. Each renewal changes it, and
    so does a jump of ledger time that makes up for an outage. If the ledger has another value, the report is
    outdated, and the session goes on."""

    session: int
    expires_ms: int


class Abandon(msgspec.Struct, frozen=True, array_like=True, tag="AB"):
    """Closes an absent session or lease before its tasks' extra time is over, because a person knows that it runs
    nothing any more. Its claimed tasks become suspects at once. Version 7."""

    session: int
