"""The handlers that remote workers have declared.

A *code* is the list of handlers of one version of the workers' application, known by its digest. The *ledger*, the
cluster's replicated state, keeps these lists, and all nodes learn the workers' handlers from them. A code's *scope*
is the queues that its worker's access key allows; empty: all. Even when all workers have gone, the ledger keeps,
for each of their queues, a code whose scope includes that queue, unless it has more than CODES_MAX codes. So nodes
without an application of their own still know the handlers, accept their tasks and fire their schedules.

A worker's *lease* is its registration in the ledger. It is *live* while the worker renews it, and after that
*absent* for as long as the worker's tasks may still run.
"""

from __future__ import annotations

from oncekeeper.raft.ledger.code_versions import CODE_BYTES_MAX
from oncekeeper.raft.ledger.commands import Enlist
from oncekeeper.raft.ledger.input_checks import check_number, reject
from oncekeeper.raft.ledger.records import WorkerCode
from oncekeeper.raft.ledger.state import LedgerState

CODES_MAX = 64
"""While the live workers run so many different codes, a worker with a new code is rejected. While the ledger has
more codes than this, it forgets those without a worker."""


def new_code(state: LedgerState, command: Enlist) -> WorkerCode:
    """Returns the record for a code that the ledger does not have. Its *rank* is a number that is higher for later
    codes, so that nodes can tell the newest during a deploy. Here it comes from the count of leases, so an old code
    that was forgotten and comes back would look new. From version 8 of the ledger on, the caller therefore replaces
    it by a rank from ``state.ranks``, which outlasts the code (raft/ledger/code_versions.py)."""
    check_number("the length of handlers", len(command.handlers), 1, CODE_BYTES_MAX)
    if len({lease.code for lease in state.leases.values()}) >= CODES_MAX:
        reject(f"code: the live workers run {CODES_MAX} different versions, as many as there may be")
    return WorkerCode(command.handlers, command.scope, state.leases_given + 1)


def forget_codes(state: LedgerState) -> None:
    """Goes through the codes without a live or absent worker, the oldest (lowest rank) first. Forgets a code if the
    scope of one other code includes its whole scope, so that no queue loses its last code. While there are more
    than CODES_MAX codes, it forgets them whatever their scope."""
    used = {lease.code for lease in state.all_leases()}
    for digest in sorted(state.codes.keys() - used, key=lambda each: (state.codes[each].rank, each)):
        scope = set(state.codes[digest].scope)
        others = (set(code.scope) for each, code in state.codes.items() if each != digest)
        if len(state.codes) > CODES_MAX or any(not other or (scope and scope <= other) for other in others):
            del state.codes[digest]
