"""The words in which a node that stops names the tasks whose ends the ledger does not know (no I/O)."""

from __future__ import annotations

from collections.abc import Iterable

from oncekeeper.dedup.claims import merged
from oncekeeper.dedup.ids import Ids, run_texts
from oncekeeper.raft.ledger.commands import Result
from oncekeeper.text.words import counted

NAMED_MAX = 100  # ids and runs of ids, of each kind of end
_ENDS = {
    Result.DONE: "finished",
    Result.RETRY: "failed",
    Result.DEAD: "failed",
    Result.RELEASED: "never started",
    Result.DOUBT: "cut short",
}


def ends_text(ends: Iterable[tuple[Result, Ids]]) -> str:
    """Returns a text such as "3 tasks finished (7-9); 1 task failed (12)". A person can resolve the tasks by it."""
    by_end: dict[str, list[Ids]] = {}
    for result, ids in ends:
        by_end.setdefault(_ENDS[result], []).append(ids)
    return "; ".join(_named(merged(some), end) for end, some in by_end.items())


def _named(ids: Ids, end: str) -> str:
    texts = run_texts(ids)
    more = " …" if len(texts) > NAMED_MAX else ""
    return f"{counted(len(ids), 'task')} {end} ({' '.join(texts[:NAMED_MAX])}{more})"
