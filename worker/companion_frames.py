"""What the main process of Celery's worker and its companion (node/companion/) tell each other, in the frames of
worker/frames.py. Both are of the same release."""

from __future__ import annotations

import msgspec

from oncekeeper.worker.frames import Stop
from oncekeeper.worker.living_process import LivingProcess
from oncekeeper.worker.messages import HandlerInfo, Part, Work
from oncekeeper.worker.tickets import TaskTicket


class _Frame(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class Serve(_Frame, frozen=True):
    """Which tasks the worker takes from now on. Without queues it takes none."""

    handlers: tuple[HandlerInfo, ...]
    queues: tuple[str, ...]
    source: str = ""  # as in an Enlistment
    application: str = ""  # as in a WorkerHello


class Capacity(_Frame, frozen=True):
    slots: int  # how many long tasks may be claimed
    prefetch: int  # how many tasks the pool gets at once


class RateLimited(_Frame, frozen=True):
    """Tasks wait for Celery's ``rate_limit``. It is sent each second, because the worker may hang meanwhile."""


class TaskEnded(_Frame, frozen=True):
    """The pool will do nothing more for this ticket. A process that still has it must be killed."""

    ticket: int
    part: Part | None = None  # None: the journal tells how the task ended
    started_ms: int = 0  # 0: ``part`` is not from the task's own process
    busy_us: int = 0
    pid: int = 0


class NodeGate(_Frame, frozen=True):
    """Where the processes of the pool reach the companion's node, if the cluster has nothing but PostgreSQL."""

    port: int  # on loopback
    token: str
    cluster_id: str
    companion: LivingProcess  # the gate closes with this process


class Enlisted(_Frame, frozen=True):
    """The worker has its first lease."""

    journal: str
    """The path of the work journal."""
    gate: NodeGate | None = None


class TaskHanded(_Frame, frozen=True):
    ticket: TaskTicket
    work: Work  # of one task


class LineToLog(_Frame, frozen=True):
    level: int
    text: str


class QueuesRefused(_Frame, frozen=True):
    """The cluster has refused a lease for more queues than the worker had."""

    added: tuple[str, ...]
    why: str


class CannotServe(_Frame, frozen=True):
    why: str


ToCompanion = Serve | Capacity | RateLimited | TaskEnded | Stop
FromCompanion = Enlisted | TaskHanded | LineToLog | QueuesRefused | CannotServe
