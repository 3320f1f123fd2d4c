"""Decides for how long the idempotency keys of executed tasks are remembered (the setting ``keys_keep_ms``).
From version 7 of the ledger's rules on.

A forgotten key cannot be brought back. So each node tells its setting (its *wish*) to the *ledger*, the cluster's
replicated state, and the longest one counts: one node with a wrong setting makes the cluster forget nothing. A node
that has told nothing has the default, 35 days. A time below the default also shortens how long the task log keeps
tasks' results, because a result must be gone before its key can be used again.

A longer time applies at once. A shorter one is approached slowly, for this reason: a waiting task may depend on one
that is executed already, whose key must not be forgotten meanwhile. The leader *renews* such a key, which restarts
its time. But it does so only when half of the time in force (``keyed_retention_ms``) has passed
(raft/ledger/renewal.py). If that time were cut by more than half at once, the key could be forgotten before it was
due for renewal.
"""

from __future__ import annotations

from msgspec.structs import replace

from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.commands import KeepKeys
from oncekeeper.raft.ledger.input_checks import check_name, check_number
from oncekeeper.raft.ledger.records import KeyKeeping
from oncekeeper.raft.ledger.state import LedgerState
from oncekeeper.raft.ledger.versions import NEW_COMMANDS

DAY_MS = 86_400_000
KEEP_MS_MIN = 7 * DAY_MS
"""The shortest time that a node may wish. It leaves a wide margin for two things that take about a day each. First,
a node that takes over a partition of the task log reads it again from its last saved position. That position may be
a day old, because a task there was still waiting. The node must still recognise the executed tasks that it reads.
Second, the leader may need a day to notice a waiting task, and renew the keys that it waits for."""
KEEP_MS_MAX = 3650 * DAY_MS
_SHRINK_MS = 5 * DAY_MS
"""The time in force shrinks exponentially, with this time constant: by 18 % a day. A key is due for renewal when
its age is half of the time in force, and is forgotten when its age reaches the whole of it. At this pace, about two
days or more lie between these moments, so renewals may fail for that long without harm."""


def with_wish(keeping: KeyKeeping, command: KeepKeys) -> KeyKeeping:
    """Returns ``keeping`` with the wish of ``command.node``. Drops the wishes of other nodes that have left the
    cluster, and so are not in ``command.nodes``. Only wishes that differ from the default are stored."""
    default_ms = KeyKeeping().wanted_ms
    told = dict(keeping.wishes) | {command.node: command.keep_ms}
    wishes = [(node, told.get(node, default_ms)) for node in sorted({command.node, *command.nodes})]
    others = tuple(wish for wish in wishes if wish[1] != default_ms)
    return replace(keeping, wishes=others, wanted_ms=max(ms for _, ms in wishes))


def keep_keys(state: LedgerState, command: KeepKeys) -> Done:
    check_name("node", command.node)
    check_number("keep_ms", command.keep_ms, KEEP_MS_MIN, KEEP_MS_MAX)
    check_number("nodes", len(command.nodes), 0, state.settings.nodes_max)
    keeping = with_wish(state.key_keeping, command)
    kept_ms = state.settings.keyed_retention_ms
    if keeping.wanted_ms > kept_ms:
        # Keys that are older than the former, shorter time may be forgotten already, and the longer time does not
        # bring them back. So note the time (by the ledger's own clock) from which on all executed keys are still
        # known.
        keeping = replace(keeping, known_from_ms=max(keeping.known_from_ms, state.now_ms - kept_ms))
        state.set_settings(replace(state.settings, keyed_retention_ms=keeping.wanted_ms))
    state.key_keeping = keeping
    return Done()


def shrink(state: LedgerState) -> None:
    """Brings the time in force nearer to a shorter one that is wanted. Call it once in each minute
    (``FORGET_STEP_MS``) of the ledger's clock."""
    keeping = state.key_keeping
    kept_ms = state.settings.keyed_retention_ms
    if state.version >= NEW_COMMANDS[KeepKeys] and keeping.wanted_ms < kept_ms:
        kept_ms = max(keeping.wanted_ms, kept_ms - kept_ms * state.FORGET_STEP_MS // _SHRINK_MS)
        state.set_settings(replace(state.settings, keyed_retention_ms=kept_ms))
