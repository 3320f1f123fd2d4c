"""Which runs of workflows are in doubt after a recovery. A part of the ledger's state from version 8 on.

A *run* is one call of a workflow, and its *steps* are the tasks that it starts. A run goes on from its history in
the task log. If that log was restored from a backup (a *recovery*), the run starts steps that it may have started
before. Such a step should be *in doubt*: it does not run until it is decided whether it took effect. But the backup
lacks these steps, so nobody can list them. The recovery notes a time in the *ledger* (the cluster's replicated
state) instead. If a run was submitted before that time, nodes put each of its steps in doubt instead of running its
first attempt, unless the step is safe to repeat (``on_doubt="rerun"``; node/coordinator/base/restored_steps.py).
For a run that another run has started, the submit time of that other run counts. A node also begins the doubt if it
finds that the task log has lost its latest data while the ledger has not (node/session/log_loss.py).

A person must decide each such step, even with ``on_doubt="skip"``, which would otherwise count it as executed. Only
a *check* (the handler's function that looks for the effect) can decide instead, and only one that does not look by
the task's id, because a repeated step may have another id than before.

No record shows how far a run had come before the restore. Even a step that left no effect may have been tried: it
may have failed, and the run may have gone on to later ones. So the doubt stays *open* until a person *trusts* the
runs, which lets their further steps run as usual. The ledger notes the index of that Raft entry
(``trusted_index``). If an earlier entry has granted a step to a node, the node still puts that step in doubt, even
if the person has trusted the runs by the time that the step would start.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.commands import DoubtRuns, TrustRuns
from oncekeeper.raft.ledger.input_checks import check_number
from oncekeeper.raft.ledger.records import RunDoubt
from oncekeeper.raft.ledger.state import LedgerState

RUN_DOUBTS_SINCE: Final = 8
"""The first version of the ledger's rules that has this doubt."""


def doubt_runs(state: LedgerState, command: DoubtRuns) -> Done:
    """Puts the runs in doubt that were submitted before ``before_ms`` (wall clock). If a doubt is open already, the
    later of the two times counts. A doubt that a person has ended is replaced by a new, open one."""
    check_number("before_ms", command.before_ms, 1, 2**63 - 1)
    former_ms = state.run_doubt.before_ms if state.run_doubt.is_open else 0
    state.run_doubt = RunDoubt(max(former_ms, command.before_ms))
    return Done()


def trust_runs(state: LedgerState, command: TrustRuns) -> Done:
    if state.run_doubt.is_open:
        state.run_doubt = replace(state.run_doubt, trusted_index=state.index)
    return Done()
