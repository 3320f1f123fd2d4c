"""Lists runs, and finds them by key or argument. It reads only their summaries."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import id_text, keyed_id
from oncekeeper.log.run_port import SummaryCursor, runs_of
from oncekeeper.node.api import ApiError
from oncekeeper.node.views.runs.loading import RunsAtHand, as_shown, records
from oncekeeper.node.views.runs.words import SearchedArguments, folded, words_in
from oncekeeper.node.views.task.texts import when
from oncekeeper.runs.entries import RunState
from oncekeeper.runs.history import summary_id
from oncekeeper.runs.names import STEP_KEY
from oncekeeper.runs.pages import RunSummary, summary_in

SEARCHED_MAX = 2_000  # summaries, in one request
_CURSOR = re.compile(r"([0-9]{1,15})-((?:[0-9a-f]{2}){16})")


class ListedRun(msgspec.Struct):
    id: str
    workflow: str
    state: RunState
    key: str | None
    arguments: Annotated[str, Meta(description="their JSON, up to 1,000 bytes")]
    started: str | None
    ended: str | None
    parent: str | None
    error: str | None


class RunListAnswer(msgspec.Struct):
    runs: list[ListedRun]
    next: Annotated[
        str | None, Meta(description="`after` for more; a page may be short although more follow")
    ]


class WantedRuns(NamedTuple):
    workflow: str = ""
    state: str = ""  # or "open"
    key: str = ""
    text: str = ""

    def has(self, summary: RunSummary) -> bool:
        return (
            self.workflow in ("", summary.opened.workflow)
            and (self.state in ("", summary.state) or (self.state == "open" and not summary.is_over))
            and self.key in ("", summary.key)
            and (not self.text or _has_words(summary, words_in(self.text)))
        )


def _has_words(summary: RunSummary, words: list[str]) -> bool:
    arguments = SearchedArguments(summary.arguments)
    key = folded(shown_key(summary.key) or "")
    return all(word == summary.opened.run or word in key or arguments.has(word) for word in words)


def shown_key(key: str) -> str | None:
    """The key of a child run says nothing that its parent does not."""
    return None if not key or key.startswith(STEP_KEY) else key


async def list_runs(
    node: RunsAtHand, wanted: WantedRuns, after: str, limit: int, any_order: bool, queues: Collection[str]
) -> RunListAnswer:
    """``queues``: those of the workflows that the node knows. With them, a key needs no search."""
    if wanted.key and queues:
        # A run that has not begun does not know its key.
        found = await records(node, [summary_id(id_text(keyed_id(queue, wanted.key))) for queue in queues])
        summaries = (as_shown(node, summary_in(each.text)) for each in found)
        return RunListAnswer(
            [_row(each) for each in summaries if wanted._replace(key=each.key).has(each)], None
        )
    if (parts := _CURSOR.fullmatch(after)) is None and after:
        raise ApiError(400, "after: must be the `next` of an earlier answer", "after")
    cursor = SummaryCursor(bytes.fromhex(parts[2]), int(parts[1])) if parts else SummaryCursor()
    # A search may go through all runs, and the log would sort all of them for each page.
    newest_first = not (any_order or wanted.text or wanted.key)
    most = SEARCHED_MAX if any(wanted) else limit
    found = await node.with_log(lambda log: runs_of(log).summaries(cursor, most, newest_first))
    rows: list[ListedRun] = []
    last = None
    for last in found:
        if wanted.has(summary := as_shown(node, summary_in(last.text))):
            rows.append(_row(summary))
            if len(rows) == limit:
                break
    is_last = last is None or (last is found[-1] and len(found) < most)
    rows.sort(key=lambda row: row.started or "", reverse=True)
    return RunListAnswer(rows, None if is_last or last is None else f"{last.at_ms}-{last.id.hex()}")


def _row(summary: RunSummary) -> ListedRun:
    opened = summary.opened
    return ListedRun(
        opened.run, opened.workflow, summary.state, shown_key(summary.key), summary.arguments, when(opened.at_ms),
        when(summary.at_ms) if summary.is_over else None, summary.parent or None, summary.error or None,
    )  # fmt: skip
