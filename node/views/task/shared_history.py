"""Asks PostgreSQL for what containers have recorded that may be gone by now (node/history/shared.py)."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import MissingAnswer
from oncekeeper.node.history.model import HistoryAway, SearchTooLong

if TYPE_CHECKING:
    from oncekeeper.node.history.shared import SharedHistory


DATABASE = "PostgreSQL"
"""How answers name the history database among the nodes that did not answer."""


def shared_history(node: NodeApi) -> SharedHistory | None:
    """Returns None for a node with a disk."""
    return (
        cast("SharedHistory", node.history) if node.history is not None and node.history.is_shared else None
    )


async def read_shared[T](
    node: NodeApi, read: Callable[[SharedHistory], list[T]], silent: dict[str, MissingAnswer]
) -> list[T]:
    """Returns nothing for a node with a disk. If PostgreSQL does not answer, adds it to ``silent``.

    Call it after the containers have answered. In the other order, a row that moves in between is missed."""
    if (history := shared_history(node)) is None:
        return []
    try:
        return await history.ask(read, history)
    except (HistoryAway, SearchTooLong) as error:
        silent[DATABASE] = MissingAnswer(str(error))
        return []
