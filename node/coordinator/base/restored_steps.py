"""Finds the steps of workflows that may have run before a restore, although the ledger does not know them (no I/O).

A *run* is one call of a workflow, and its *steps* are the tasks that it starts. After a restore from a backup, a
run goes on from an older state, and may start steps that it has started before. The restored *ledger* (the
cluster's replicated record of tasks) has no trace of these. So the restore notes a time there, before which all
such runs were submitted (``run_doubt.before_ms``, wall clock; raft/ledger/run_doubts.py). If a run, or the run that
has started it, was submitted before that time, the node puts its steps *in doubt* (it is unknown whether they took
effect) instead of starting them, unless they are safe to repeat (``on_doubt="rerun"``). That ends when a person
*trusts* the runs (``oncekeeper workflow trust``). The same doubt begins if the task log has lost data.

Such a step may get another id than before. Its id is the hash of its *key*, which has the step's number and the
run's *birth*: the second of the run's submit, and a random part. A run that had not begun in the backup begins
again, and gets another birth, unless another run has started it: then its birth follows from its own key. Also, a
restored run may take another branch of its code. Then the same number belongs to another step, which has the same
id if it has the same handler.

A handler's *check* looks whether a task in doubt took effect. Some ready-made checks look by the task's id
(``stops_repeats`` or ``checks_by_id`` in ``HandlerInfo``), so they may miss the step's effect, or find another
step's. A wrong "no" would repeat an effect, and a wrong "yes" lose one, so a person must decide. A person also
decides such a step if it has ``on_doubt="skip"``, which would otherwise make it count as executed.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Final

from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.runs.names import is_of_older_run
from oncekeeper.worker.messages import HandlerInfo

RESTORED: Final = "its run is older than a restore of the cluster, so it may have run before"
"""The error of such a step's first attempt."""
ASK_A_PERSON: Final = "its run was restored, and nobody had run `oncekeeper workflow trust` before this step"
"""Why such a step waits for a person. The ledger keeps this text, so it must stay true when a person trusts the
runs afterwards."""


def restored_steps(
    ledger: LedgerReads, piece: TaskSlice, fence: int, attempt: int, info: HandlerInfo
) -> list[tuple[int, bool]]:
    """Divides the claimed tasks of ``piece``, in order, into (count, whether they may have run before a restore).

    ``fence``: the number of the *claim* (the ledger's grant to run them). It tells whether the claim was granted
    before a person trusted the runs, so a later trust does not change the answer for this claim."""
    if not _is_doubted(ledger, fence, attempt, info):
        return [(piece.count, False)]
    found = groupby(is_of_older_run(key, ledger.run_doubt.before_ms) for key in piece.keys)
    return [(len(list(same)), is_older) for is_older, same in found] or [(piece.count, False)]


def may_have_other_id(
    ledger: LedgerReads, keys: Sequence[str], fence: int, attempt: int, info: HandlerInfo
) -> bool:
    """Whether the handler's check may know one of these tasks by another id, or another task by this id.

    It can be True only for a first attempt. Steps that the backup has are not exempt: such a step may have got
    another id after an earlier restore, and the ledger cannot tell it from steps that have kept their ids."""
    return (
        (info.stops_repeats or info.checks_by_id)
        and _is_doubted(ledger, fence, attempt, info)
        and any(is_of_older_run(key, ledger.run_doubt.before_ms) for key in keys)
    )


def _is_doubted(ledger: LedgerReads, fence: int, attempt: int, info: HandlerInfo) -> bool:
    # Only a first attempt can repeat an effect under another id. A later one follows an attempt with the same id,
    # which was allowed to run, or whose doubt was decided. A handler with "rerun" may run twice.
    return ledger.run_doubt.covers(fence) and attempt <= 1 and info.on_doubt != "rerun"
