"""What the ledger alone knows of open tasks. Lists and counts need it if the task log has lost some."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from oncekeeper.dedup.ids import Ids, ids_of
from oncekeeper.log.pages import EVER_MS
from oncekeeper.message.times import wall_ms
from oncekeeper.node.views.task.state import Circumstances, ShownState, statuses
from oncekeeper.raft.ledger.ledger import Ledger


def has_gone_back(ledger: Ledger) -> bool:
    """Whether the task log may have gone back in the time for which the ledger remembers failed tasks."""
    return wall_ms() - ledger.run_doubt.before_ms < ledger.settings.closed_retention_ms


def claimed_ids(ledger: Ledger) -> Iterator[Ids]:
    """Yields the tasks that run. The ledger may change while the caller iterates."""
    for holder in [*ledger.sessions, *ledger.leases, *ledger.absent]:
        yield from (ids for ids, _, _ in ledger.open_claims(holder))


def waiting_ids(ledger: Ledger) -> Iterator[Ids]:
    """Yields all tasks that wait for another attempt, due or not. It may yield some twice, and tasks in
    other states, such as all that are in doubt."""
    return ledger.unclaimed(EVER_MS)


def count_not_due(ledger: Ledger) -> int:
    """Returns how many of the tasks that wait for another attempt are delayed. It looks at each of them."""
    ids = [
        each
        for each in {*chain.from_iterable(waiting_ids(ledger))}
        if ledger.describe(each).state == "waiting"
    ]
    parts = statuses(ledger, ids_of(ids), Circumstances(), wall_ms())
    return sum(len(part) for part, status in parts if status.state is ShownState.DELAYED)
