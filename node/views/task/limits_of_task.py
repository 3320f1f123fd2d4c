"""Says which limits hold for a task, and which of them let no task start now (no I/O)."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from oncekeeper.declarations.limits import rate_text
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.text.words import span_text, with_and


class TaskLimit(msgspec.Struct, frozen=True):
    scope: Annotated[str, Meta(description='such as "queue mail" or "handler shop.charge"')]
    rate: str | None
    concurrency: int | None
    full: Annotated[bool, Meta(description="it lets no task start at this moment")]
    next_in_ms: Annotated[int, Meta(description="until its rate allows the next start")]


def limits_of(ledger: Ledger, queue: str, handler: str) -> tuple[TaskLimit, ...]:
    found = []
    for scope in ledger.limits.of(queue, handler):
        free, wait_ms = ledger.limits.free(scope, ledger.now_ms)
        limit = ledger.limits.by_scope[scope]
        rate = rate_text(limit.starts, limit.window_ms) or None
        found.append(TaskLimit(scope.replace(":", " ", 1), rate, limit.running or None, not free, wait_ms))
    return tuple(found)


def limit_in_the_way(ledger: Ledger, queue: str, handler: str) -> str:
    """Returns a sentence about the limits that let no task of this queue and handler start now; "" if none does."""
    full = []
    for limit in limits_of(ledger, queue, handler):
        if limit.next_in_ms:
            wait = span_text(limit.next_in_ms)
            full.append(f"the rate {limit.rate} of {limit.scope} allows the next start in {wait}")
        elif limit.full:
            full.append(f"{limit.scope} has concurrency {limit.concurrency}, and that many tasks are running")
    return f"It waits for a limit: {with_and(full)}." if full else ""
