"""The ledger's commands for tasks that are limited, ordered or merged by their value.

The *ledger* is the replicated record of who may run which task, and how tasks have ended. A handler's option
``per`` names some arguments, a task's *value*, such as one customer. Such a task runs only with a *permit*, which
says that the value's limits or order give it a turn. With ``unique`` or ``debounce``, tasks of a value are
*merged*: one runs, the first with ``unique`` and the newest with ``debounce``, and *stands for* the others. A *dead
letter* is a task that has failed for good. A *recovery* rebuilds the ledger after its last changes were lost.

``ids`` are the tasks that a command is about. Words in capitals are the ``Outcome`` that the ledger answers for a
task.

raft/ledger/commands.py lists all commands. "Version N" says from which version of the ledger's rules on a command
or field counts.
"""

from __future__ import annotations

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.dedup.submits import SubmitTimes
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.raft.ledger.lost_leads import LostMerge


class Admit(msgspec.Struct, frozen=True, array_like=True, tag="AD"):
    """Asks for a permit for each task, under the rule for its value (raft/ledger/values.py). Version 6.

    SETTLED: the task is new or waits, and has a permit, now or from before. LIMITED: its value has none free, or
    the ledger's table for all values is full. MERGED: another task stands for it. Other tasks get their state, such
    as HELD (it runs), SUSPECT (in doubt) or DEAD.

    A suspect or dead letter also gets a permit if the rule says that its value's later tasks must wait for it. A
    dead letter, or a suspect that waits for a person, gets that permit even if none is free. For any other suspect,
    the answer is LIMITED if none is free.

    A debounced task may ask late, for example after a delay, so that a newer task of its value has overtaken it. It
    gets EXECUTED if the newer one has run. It gets HELD (ask again) if the newer one was cancelled while it ran,
    and nobody knows yet whether that one counts as executed."""

    ids: Ids
    handler: str
    rule: ValueRule  # the handler's options that hold for each value: limits, order, unique, debounce
    keys: bytes
    """The *key* of each task's value, 16 bytes each, end to end. It is a hash of the value and the handler's name.
    For an ordered rule, the order's name (``rule.ordered``) replaces the handler's, so that handlers with the same
    order share their keys."""
    partition: int
    offsets: tuple[int, ...]
    """With ``partition``: where each task stands in the task log. A recovery also asks for permits for tasks that
    wait for a person, and so are stored outside of the partitions. It names the offset 0 for these. ``partition``
    is then a stand-in, whose owner looks after their permits."""
    times_ms: tuple[int, ...] = ()
    """Only with debounce: when each task was submitted, or became ready if that was later, as after a delay or
    a wait for other tasks (wall clock). The debounce counts from this time."""
    parents: tuple[TaskId, ...] = ()
    """For each task, the task whose handler has submitted it, or 0. Empty if none has a parent, or the rule is not
    ``unique="unfinished"``. A task is not merged into its own parent, because the parent's run is nearly over, and
    cannot do the new task's work. Version 7."""
    queue: str = ""
    """The tasks' queue; "": the sender names none. It has two uses. From version 7 on, with ``unique="waiting"``:
    the tasks are not merged into one that waits in a paused queue, unless their own is paused, too. From version 8
    on, with any rule: the ledger counts the permits that no node has used yet, by queue, and nodes ask for no more
    while a queue's count is too high. With ``unique="unfinished"``, a value's tasks in the command may be of
    several queues. This is then the queue of the first task, because usually only that one takes a permit."""
    submits: tuple[SubmitTimes, ...] = ()
    """For each task, when it was submitted and whether later submits may have overtaken it. By this the ledger
    tells which task of a value is newer, and when it expires. Empty unless the rule merges. Version 8."""
    expires_ms: int = 0
    """The handler's ``expires``: how long after its submit, or its due time if later, a waiting task is cancelled;
    0: never, or the rule does not merge. The ledger needs it only with ``unique``: a task must not be merged into
    one that has expired, or will expire before its retry. Version 8."""
    fingerprints: tuple[bytes, ...] | None = None
    """The task log may have several submits of one id, and only the first that reaches the ledger may run. So this
    has a checksum of each task's handler, arguments and some options. The answer is STALE if the ledger has stored
    another checksum for that id. If the tuple or a task's checksum is empty, the node has computed none: the answer
    is STALE if the ledger has any for the id. None: nothing is compared, because the log has only one submit of
    each id, or a recovery asks. Version 8."""


class ChangeRule(msgspec.Struct, frozen=True, array_like=True, tag="CU"):
    """After a deploy: gives the permits of these tasks the new ``rule``. A permit gets it only if its task does not
    run, and the old and new rule agree in ``per``, ``ordered``, ``unique``, and in whether they debounce. If the
    new rule is ordered with ``if_dead="run"``, a dead letter loses its permit, and so lets its value's later tasks
    run. Version 7."""

    ids: Ids
    rule: ValueRule


class NoteStrays(msgspec.Struct, frozen=True, array_like=True, tag="NS"):
    """The ordered or debounced tasks of one value belong into one partition of the task log. A *stray* is such a
    task that may stand in any partition, because its submitter did not know the rule. This tells all nodes to
    search all partitions for strays of this order, for at least the next ``ms`` of the ledger's clock. Nodes also
    search until the ledger has a first such report for the order. So a search that has found nothing is reported,
    too, with ``ms`` 0. Version 8."""

    order: str
    """The name of the order (``ValueRule.ordered``); for a debounce without one, the handler's name."""
    ms: int
    rules: tuple[tuple[str, str], ...] = ()
    """Pairs of (handler, text), for each handler of this order in the sender's code. The text has the handler's
    ``per`` and ``ordered`` (``ValueRule.grouping``). Which tasks are strays depends on these options, so nodes
    whose code sets them differently must not rely on this report. If a deploy has removed a handler's order, its
    text is "", ``order`` is the handler's name, and ``ms`` is 0."""


class NoteLostMerges(msgspec.Struct, frozen=True, array_like=True, tag="LM"):
    """A recovery may count a merged task as executed without knowing which task runs in its place. This command
    names tasks that might be that one, so that a task which waits for the merged one (``after``) waits for each of
    them, too (raft/ledger/lost_leads.py). Version 8."""

    merges: tuple[LostMerge, ...]
    """Each has some tasks of one value, and the tasks into which they may have been merged."""


class ForgetLeads(msgspec.Struct, frozen=True, array_like=True, tag="FL"):
    """A task may wait for a merged task, and for all tasks that the merged one's handler submits. That handler ran
    only for the *lead*, the task that stood for the merged one. So the ledger remembers the lead of each merged
    task that has ended. With this command the cluster's leader removes that note for the merged tasks ``ids``, once
    it has copied the note to the task log, or has found that the lead submitted no tasks. Version 6."""

    ids: Ids
