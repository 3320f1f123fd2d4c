"""Asks the other nodes about handlers that this node's application lacks, or has with other arguments."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

from attrs import define

from oncekeeper.node.api import PeerUnreachable
from oncekeeper.worker.messages import HandlerInfo

_log = logging.getLogger("oncekeeper.node")

ASK_MS = 1_500


def waits_note(handler: str) -> str:
    """Returns the name of the note that tasks of this handler wait."""
    return f"handler {handler}"


@define(eq=False, slots=False)
class OtherNodes:
    """``others``: the names of all other nodes of the cluster. They may change."""

    _ask_peer: Callable[..., Awaitable[Any]]
    _others: Collection[str]
    _notes: dict[str, str]
    _is_expected: Callable[[str], bool]
    """Whether code that is about to be deployed here has the handler."""
    _own: Callable[[], Mapping[str, HandlerInfo]]
    _may_come: Callable[[str], bool] = lambda handler: False
    """Whether the next remote worker or container may have the handler. If its tasks wait for long,
    node/views/attention/stalls.py tells people."""

    async def have(self, handlers: frozenset[str]) -> dict[str, bool | None]:
        """Returns for each handler whether another node has it; None if no node that answered has it,
        and some did not answer. If this node has the handler too, another node counts only if its handler takes
        other arguments."""
        others = sorted(self._others)
        answers = await asyncio.gather(*map(self._handlers_of, others))
        known = {node: names for node, names in zip(others, answers, strict=True) if names is not None}
        absent = False if len(known) == len(others) else None
        return {
            handler: self._noted(handler, self._having(handler, known))
            or self._is_expected(handler)
            or self._may_come(handler)
            or absent
            for handler in handlers
        }

    def _having(self, handler: str, known: Mapping[str, Mapping[str, str]]) -> list[str]:
        own = self._own().get(handler)
        if own is None:
            return [node for node, takes in known.items() if handler in takes]
        return [node for node, takes in known.items() if takes.get(handler, "") not in ("", own.takes)]

    def _noted(self, handler: str, having: list[str]) -> bool:
        """Tells people that tasks wait if other nodes have the handler. Returns whether any has."""
        note = waits_note(handler)
        if not having:
            self._notes.pop(note, None)
            return False
        how = (
            " with other arguments than the one here" if handler in self._own() else ", and not the one here"
        )
        waits = f"tasks of {handler!r} wait: the application of {', '.join(having)} has it{how}"
        if note not in self._notes:
            _log.warning("%s; restart this node with the new application", waits)
        self._notes[note] = waits
        return True

    async def _handlers_of(self, node: str) -> dict[str, str] | None:
        """Returns what each handler of the node takes (HandlerInfo.takes). Release 107214b7 lacks that field."""
        try:
            answer = await self._ask_peer(node, "GET", "/v1/handlers", timeout_ms=ASK_MS)
        except PeerUnreachable:
            return None
        if answer.status != 200:
            return None
        if answer.body.get("app") and not answer.body["handlers"]:
            return None  # it has just started, and its workers are still loading the application
        return {each["name"]: each.get("takes", "") for each in answer.body["handlers"]}
