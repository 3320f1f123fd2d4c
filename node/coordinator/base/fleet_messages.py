"""The coordinator's messages about remote workers: which there are, and how the nodes share them (no I/O).

A *remote worker* runs tasks for the nodes that reach it, and the *fleet* is all such workers. Each is registered in
the *ledger* (the cluster's replicated record of tasks), and ``lease`` is the number of that registration. A *claim*
is the ledger's permission to run a task; to *settle* it is to report how the attempt has ended. A *lane* is one of
a worker's pools, such as "io" or "cpu", with a *slot* for each task that it can run at once. A *Work* is some tasks
that were handed to a worker together, and ``number`` names it.

``TellLoad`` is an effect, which the coordinator asks its caller to perform. ``WorkerReached``, ``OthersUse`` and
``Unfollowed`` are events, which the caller gives to the coordinator (node/coordinator/base/messages.py).
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec


class RemoteWorker(msgspec.Struct, frozen=True):
    """What this node knows of a remote worker that it reaches."""

    lease: int
    name: str
    """Its host, a slash, and a random part that differs for each worker. It is for people and the history; the
    coordinator knows the worker by its lease."""
    queues: frozenset[str]  # the queues that it serves; empty: all
    code: bytes
    """A digest of its handlers. Workers with equal digests and queues take the same tasks."""
    takes: Mapping[str, str]
    """For each of its handlers: a text that stands for the names and types of its arguments; "": unknown. If a
    worker refuses a task's arguments, the node tries a worker with another text."""
    rooms: Mapping[str, int]  # how many tasks of each lane it runs at once; empty: it takes none for now
    is_near: bool = False
    """Whether the worker is connected to this node, and not reached through another one. If it is idle, it is
    preferred for short tasks."""


class WorkerReached(msgspec.Struct, frozen=True):
    """This node now reaches the remote worker with this lease, or that worker's ``rooms`` or ``is_near`` have
    changed. If ``worker`` is None, this node no longer reaches it, or its lease has expired or ended. It may still
    be running."""

    lease: int
    worker: RemoteWorker | None


LoadKey = tuple[int, str, bool]
"""Names a part of a remote worker's load: the worker's lease, a lane, and whether the tasks count as long. A long
task takes a whole slot. A short one takes a part, which grows with its handler's average run time."""


class NodeLoad(msgspec.Struct, frozen=True, array_like=True):
    """What one node uses and wants of the remote workers (node/coordinator/scheduling/fleet.py)."""

    parts: dict[LoadKey, int] = {}
    """How much of each worker's slots the node's tasks take. The unit is a 40th of a slot, but the numbers are
    rounded to the nearest whole slot (multiples of 40), so that they change less often."""
    hungry: frozenset[tuple[str, str]] = frozenset()
    """The pairs of lane and queue for whose tasks the node finds no room. On each worker that serves such a queue,
    every other node then divides that lane's slots equally between itself and all nodes that are hungry for
    them."""


class TellLoad(msgspec.Struct, frozen=True):
    """Soon tell the other nodes what this one uses of the remote workers (``Coordinator.take_load()``)."""


class OthersUse(msgspec.Struct, frozen=True):
    """Another node has told what it uses and wants of the remote workers. This replaces its earlier ``load``.

    If the connection to that node ends, the caller makes this event itself: at first with the last ``load.parts``,
    but with an empty ``load.hungry``. That node's tasks still take their slots, and other nodes may take those
    tasks over as late as when its registration in the ledger expires (after ``session_timeout_ms``). So the caller
    clears ``parts`` only after 1.5 times that timeout."""

    node: str
    load: NodeLoad


class Unfollowed(msgspec.Struct, frozen=True):
    """This node will get no report on some tasks of a Work that a remote worker has or had: for example, the worker
    reports to another node, or its lease has ended. So this node cannot settle their claim, and looks them up in
    the ledger again after ``wait_ms``."""

    number: int
    runs: tuple[tuple[int, int], ...]  # which tasks of the Work: (index of the first, count)
    wait_ms: int
