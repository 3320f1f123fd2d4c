"""The texts about stuck tasks, which will not move until a person acts (node/views/attention/stalls.py finds
them)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

NAMES_MAX = 20


class Stall(msgspec.Struct, frozen=True):
    """Tasks that are stuck for one cause."""

    cause: str  # one of CAUSES
    tasks: int  # a lower bound; 0: not known
    handlers: tuple[str, ...] = ()
    queues: tuple[str, ...] = ()  # the queues in which they could start
    task: str = ""  # the id of one of them
    detail: str = ""
    for_ms: int = 0  # for how long a node has seen them stuck


class Advice(NamedTuple):
    title: str
    remedy: str


_NOT_IN_PREFORK = (
    " A `celery worker` with another pool than prefork cannot stop a task: end the worker with `kill -9`. "
    "`oncekeeper why ID` names it."
)

CAUSES: Final = {
    "log": Advice("The task log cannot be reached", "Tasks wait until it is back."),
    "missing": Advice(
        "The task log has lost tasks that are in doubt, or wait for another attempt",
        "It went back to an older state, so other recent tasks may be gone, too. Submit all tasks of that time "
        "again with their keys: executed ones do not run again. Only if you cannot, resolve those that `oncekeeper "
        "in-doubt list` shows, and cancel the rest, which uses up their keys.",
    ),
    "not_due": Advice(
        "Tasks are in doubt, and no node decides about them before their due time",
        "They may have run early: a restore may have lost their reschedule, or a clock was ahead. Look for their "
        "effects, and resolve each as `oncekeeper why ID` says. Those that were not executed still wait for their "
        "time.",
    ),
    "no_owner": Advice(
        "No node reads some partitions of the task log",
        "Their tasks wait. Look at the members of the nodes' consumer group: stop any other program that has "
        "joined it, or wait until the session of a dead node has ended.",
    ),
    "no_worker": Advice(
        "Tasks wait, and no remote worker can take them",
        "Start `oncekeeper worker` with their queue and handler, or look at the autoscaler.",
    ),
    "no_check": Advice(
        "Tasks are in doubt, and no remote worker can ask their check",
        "Start `oncekeeper worker` with their queue and handler.",
    ),
    "unsure": Advice(
        "Tasks are in doubt, and their check does not tell",
        "The node's log has its answer. Mend the check or the service that it asks, or a person must decide soon.",
    ),
    "pulled_check": Advice(
        "Tasks are in doubt, and no program decides their check",
        'Start a program that pulls them from their node. It must answer a check with "done" or "failed". '
        "Or decide them yourself, with `oncekeeper in-doubt resolve`.",
    ),
    "start": Advice(
        "Tasks are due, and nothing starts them",
        "No limit holds them, and workers are free. Restarting the node that `why` names may help.",
    ),
    "step": Advice("A node does not get on with tasks", "Its log may tell why."),
    "worker": Advice(
        "Tasks are claimed, and no worker takes them", "The node's log tells why no worker starts."
    ),
    "frozen": Advice(
        "A task holds up the others in its worker process",
        "Stop it with `oncekeeper task cancel ID --running`, or kill the process; the other tasks that run in it "
        "are then in doubt. Give its handler `isolate=True`, or a `time_limit`.",
    ),
    "unresponsive": Advice(
        "A worker process has got tasks, and starts none of them",
        "End it with `kill -9`; its tasks then go to another one. If that does no better, look for a thread or "
        "coroutine that the application starts, and that blocks the event loop or holds the interpreter lock. "
        "In `celery worker`, look for a receiver of a signal that blocks.",
    ),
    "overdue": Advice(
        "Tasks have exceeded their time limit, and do not end",
        "They count against concurrency limits until their worker has ended." + _NOT_IN_PREFORK,
    ),
    "items": Advice(
        "Steps wait until their items are stored",
        "They go on when their worker can reach a node over HTTP, and that node can write to the task log.",
    ),
    "lengthy": Advice(
        "Tasks without a time limit run far longer than usual",
        "If one hangs, stop it with `oncekeeper task cancel ID --running`, and give its handler a `time_limit`."
        + _NOT_IN_PREFORK,
    ),
    "ttr": Advice(
        "Tasks are stopped at their time limit again and again",
        'If they need longer, raise `time_limit`, or set it to "none". If they hang, give their calls a timeout.',
    ),
    "program": Advice("No program fetches tasks", "Start a program that pulls them."),
    "elsewhere": Advice(
        "Tasks wait for a node that has their handler",
        "Give all nodes an application that has it, or cancel the tasks.",
    ),
    "outbox": Advice(
        "Tasks do not get out of the outbox",
        "Nodes must be able to read and delete its rows, and no open transaction may lock them.",
    ),
    "unwatched": Advice(
        "Tasks may wait in the outbox, and no worker looks there",
        "Only workers can reach its database. Start `oncekeeper worker`, or look at the autoscaler.",
    ),
    "stray": Advice(
        "The outbox has tasks that no node takes",
        "Start its nodes. If it was renamed, write the new name into the column `app`.",
    ),
    "refused": Advice(
        "The cluster has refused tasks of the outbox",
        "They will not run, whatever their handles say. Submit them in another way, and delete their rows.",
    ),
    "dead_first": Advice(
        "Dead letters hold back the later tasks of their values",
        "Run it again with `oncekeeper task retry ID`, or give it up with `oncekeeper task close ID`.",
    ),
    "doubt_first": Advice(
        "Tasks in doubt hold back the later tasks of their values",
        "Find out what `oncekeeper why ID` asks, and answer with "
        "`oncekeeper in-doubt resolve ID --executed --reason TEXT`, or `--not-executed`.",
    ),
    "long_first": Advice(
        "Tasks have held back the later tasks of their values for long",
        "Mend what keeps it from ending, or stop it with `oncekeeper task cancel ID --running`.",
    ),
    "unknown": Advice(
        "Tasks wait for a task that nobody knows",
        "It was never committed, or ended too long ago. Cancel them; if it has run, submit them without `after`.",
    ),
    "unlisted": Advice(
        "Tasks wait for a flow whose tasks are not all known",
        "An older release ran it. Cancel them, and submit them without `with_children` when the flow is over.",
    ),
    "circle": Advice("Tasks wait for each other", "One of them waits for a flow with the others. Cancel it."),
    "cancelled": Advice(
        "Tasks wait for a task that was cancelled, or has expired",
        "Cancel them, or retry it if it has not expired or been closed.",
    ),
    "dead": Advice("Tasks wait for a dead letter", "Retry it, or cancel them."),
}
"""The most harmful first."""
NOT_IN_LOG: Final = "the task log does not have this task any more"
WAY_OUT = "Start the nodes that are down; if most are lost for good, run `oncekeeper cluster recover`"
"""What a person can do if no task moves, because there is no majority."""
NO_LEDGER = "Containers are starting, or cannot use the ledger in the database. Their output says which"
"""The same for containers without disks."""
SILENT_CONTAINER = "A container that was killed or paused leaves the cluster by itself, within seconds"
OF_VALUES: Final = frozenset({"dead_first", "doubt_first", "long_first"})
"""For these causes, a stall counts the tasks that hold back others, and not those behind them."""
OF_OUTBOX: Final = frozenset({"outbox", "unwatched", "stray", "refused"})
"""The causes in the outbox, whose rows all nodes see alike, as they do OF_VALUES, "missing" and "not_due". For
other causes, each node sees the tasks of its own partitions."""


def by_cause(stalls: Iterable[Stall]) -> list[Stall]:
    """Returns one stall for each cause, in the order of CAUSES. Its example is the one that has lasted longest."""
    alike: dict[str, list[Stall]] = {cause: [] for cause in CAUSES}
    for stall in stalls:
        alike.setdefault(stall.cause, []).append(stall)  # a newer node may know more causes
    return [_united(some) for some in alike.values() if some]


def _united(stalls: list[Stall]) -> Stall:
    oldest = max(stalls, key=lambda stall: (bool(stall.detail), stall.for_ms))
    count = max if oldest.cause in {*OF_OUTBOX, *OF_VALUES, "missing", "not_due"} else sum
    return msgspec.structs.replace(
        oldest,
        tasks=count([stall.tasks for stall in stalls]),
        handlers=tuple(sorted({name for stall in stalls for name in stall.handlers})[:NAMES_MAX]),
        queues=tuple(sorted({name for stall in stalls for name in stall.queues})[:NAMES_MAX]),
    )


def told(stall: Stall) -> Advice:
    """Returns the title of a stall, and sentences that say which tasks they are and what helps."""
    title, remedy = CAUSES.get(stall.cause) or Advice(f"Tasks are stuck ({stall.cause})", "")
    of = f" of {', '.join(stall.handlers[:4])}{' …' * (len(stall.handlers) > 4)}" if stall.handlers else ""
    what = "value" if stall.cause in OF_VALUES else "task"
    count = f"At least {stall.tasks:,} {what}{'s' * (stall.tasks != 1)}{of}." if stall.tasks else ""
    remedy = remedy.replace(" ID", f" {stall.task}") if stall.cause in OF_VALUES else remedy
    detail = stall.detail.rstrip(".") + "." if stall.detail else ""
    return Advice(title, " ".join(filter(None, (count, detail, remedy))))
