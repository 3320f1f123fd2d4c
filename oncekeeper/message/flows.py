"""How ``after`` says that a task waits for whole flows (no I/O).

A *flow* is a task, the tasks that its handler submitted, the tasks that these submitted, and so on. In a message,
"17.with_children" names the flow of task 17, and "100-199.with_children" those of a range.
"""

from __future__ import annotations

from collections.abc import Sequence

from oncekeeper.dedup.ids import NO_IDS, Ids, MixedIds, key_places, parse_runs, run_texts, united

WITH_CHILDREN = ".with_children"


class FlowIds(MixedIds, frozen=True):
    """The tasks before a dependent, if it also waits for what some of them submitted."""

    parents: Ids = NO_IDS
    """Those of the ids whose flows count."""


def with_flows(after: Ids, parents: Ids) -> Ids:
    """Returns ``after``, which includes ``parents``, with the wish to wait for the flows of these."""
    if not parents:
        return after
    return FlowIds(
        after.runs, after.keys, key_places(after), Ids(united(parents).runs, tuple(sorted(parents.keys)))
    )


def parents_in(after: Ids) -> Ids:
    return after.parents if isinstance(after, FlowIds) else NO_IDS


def after_texts(after: Ids) -> list[str]:
    """Returns ``after`` as a message has it. Parents that are only a part of a range are named again at the end."""
    named = run_texts(after)
    parents = dict.fromkeys(run_texts(parents_in(after)))
    texts = [text + WITH_CHILDREN if parents.pop(text, False) is None else text for text in named]
    return texts + [text + WITH_CHILDREN for text in parents]


def parse_after(texts: Sequence[str]) -> Ids:
    """The inverse of ``after_texts``. Raises ValueError."""
    if any("." in text.removesuffix(WITH_CHILDREN) for text in texts):
        raise ValueError(f"only {WITH_CHILDREN} may follow an id, as in 17{WITH_CHILDREN}")
    parents = [text.removesuffix(WITH_CHILDREN) for text in texts if text.endswith(WITH_CHILDREN)]
    if not parents:
        return parse_runs(texts)
    return with_flows(parse_runs(text.removesuffix(WITH_CHILDREN) for text in texts), parse_runs(parents))
