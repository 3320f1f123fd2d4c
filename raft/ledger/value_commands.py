"""The ledger's commands for tasks that are limited, ordered or merged by their value.

The *ledger* is the replicated record of who may run which task, and how tasks have ended. A handler's option
``per`` names some arguments, a task's *value*, such as one customer. Such a task needs a *permit* under the value's
limits or order. With ``unique`` or ``debounce``, tasks of a value are *merged*: one runs, the first with ``unique``
and the newest with ``debounce``, and *stands for* the others. A *dead letter* is a task that has failed for good. A
*recovery* rebuilds the ledger after its last changes were lost.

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
    as HELD (it runs), SUSPECT (in doubt) or DEAD. If one of the last two must hold back its value's later tasks, it
    also gets a permit. A dead letter, or a suspect that waits for a person, gets it even if none is free. Any other
    suspect gets LIMITED then.

    A debounced task may ask late, as after a delay. It gets EXECUTED if a newer one has run in its place, and HELD
    (ask again) while a newer one, cancelled as it ran, has not ended."""

    ids: Ids
    handler: str
    rule: ValueRule  # the handler's options that hold for each value: limits, order, unique, debounce
    keys: bytes
    """The *key* of each task's value: a hash of 16 bytes, of the value and of the handler's name, or of
    ``rule.ordered``, which names an order that handlers may share. The keys follow each other without a gap."""
    partition: int
    offsets: tuple[int, ...]
    """With ``partition``: where each task stands in the task log. A recovery asks for tasks that wait for a person,
    and stand in no partition. It names the offset 0, and ``partition`` only says whose owner looks after their
    permits."""
    times_ms: tuple[int, ...] = ()
    """Only with debounce: when each task was submitted, or became ready if that was later, as after a delay or
    a wait for other tasks (wall clock). The debounce counts from this time."""
    parents: tuple[TaskId, ...] = ()
    """For each task, the task whose handler has submitted it, or 0. Empty if none has a parent, or the rule is not
    ``unique="unfinished"``. A task is not merged into its own parent. Version 7."""
    queue: str = ""
    """The tasks' queue. With ``unique="waiting"``, they are not merged into a task that waits in a paused queue,
    unless theirs is paused, too. Version 7 has it only with that rule. From version 8 on, the ledger also counts
    each queue's permits that wait for a first claim. With ``unique="unfinished"`` it is the queue of each value's
    first task in the command; the later ones may have another. "": the sender names none."""
    submits: tuple[SubmitTimes, ...] = ()
    """For each task, when it was submitted and whether later submits may have overtaken it. By this the ledger
    tells which task of a value is newer, and when it expires. Empty unless the rule merges. Version 8."""
    expires_ms: int = 0
    """The handler's ``expires``: how long after its submit, or its due time if later, a waiting task is cancelled;
    0: never, or the rule does not merge. The ledger needs it only with ``unique``: a task must not be merged into
    one that has expired, or will expire before its retry. Version 8."""
    fingerprints: tuple[bytes, ...] | None = None
    """The task log may have several submits of one id, and only the first may run. This is a checksum of each task,
    and the answer is STALE if the ledger knows another for its id. Empty, as a whole or for one task: STALE if it
    knows any. None: nothing is compared, because the log has only one submit of each id, or a recovery asks.
    Version 8."""


class ChangeRule(msgspec.Struct, frozen=True, array_like=True, tag="CU"):
    """After a deploy: the permits of these tasks get this rule, if the tasks do not run, and their rule agrees
    with it in ``per``, ``ordered``, ``unique``, and in whether it debounces. If the new rule is ordered with
    ``if_dead="run"``, a dead letter loses its permit, and so lets its value's later tasks run. Version 7."""

    ids: Ids
    rule: ValueRule


class NoteStrays(msgspec.Struct, frozen=True, array_like=True, tag="NS"):
    """Tells all nodes to search for *strays* of this order, for at least the next ``ms`` of the ledger's clock.
    Those are ordered or debounced tasks whose submitter did not know their rule, so they may stand in any
    partition. ``ms`` 0 only records that a search was made, and has found none. Version 8."""

    order: str
    """The name of the order (``ValueRule.ordered``); for a debounce without one, the handler's name."""
    ms: int
    rules: tuple[tuple[str, str], ...] = ()
    """Each handler of this order in the sender's code, with a text of its ``per`` and ``ordered``
    (``ValueRule.grouping``). Which tasks are strays depends on these, so nodes whose code has others must not rely
    on this report. The text "" says that a deploy has removed the handler's order. The field ``order`` then has the
    handler's name."""


class NoteLostMerges(msgspec.Struct, frozen=True, array_like=True, tag="LM"):
    """A recovery may not know into which task another was merged. This command names all possible ones, so that
    tasks which wait for the merged one wait for those, too (raft/ledger/lost_leads.py). Version 8."""

    merges: tuple[LostMerge, ...]
    """Each has some tasks of one value, and the tasks into which they may have been merged."""


class ForgetLeads(msgspec.Struct, frozen=True, array_like=True, tag="FL"):
    """Lets the ledger forget into which tasks (their *leads*) these ended tasks were merged, because the leader
    has copied that to the task log, or found that the lead has submitted no tasks. Version 6."""

    ids: Ids
