"""Sends one request to all other nodes at once, and says why some gave no answer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Annotated, Any, NamedTuple

import msgspec

from oncekeeper.node.api import NodeApi, PeerAnswer, PeerUnreachable

FAN_OUT_MS = 1500  # how long a request waits for the other nodes

Faults = Annotated[
    dict[str, str], msgspec.Meta(description="those of `unreachable` that did answer, each with its error")
]


class MissingAnswer(NamedTuple):
    """Why a node's part of a merged view is missing."""

    why: str
    status: int = 0  # of its HTTP answer; 0: it gave none

    @property
    def lacks_route(self) -> bool:
        return self.status == 404


async def ask_all[T](
    node: NodeApi, path: str | Callable[[str], str], kind: type[T]
) -> tuple[dict[str, T], dict[str, MissingAnswer]]:
    """Sends GET ``path`` (or the path for each name) to all other nodes at once.

    Returns the good answers, which are of ``kind``, and for each node that gave none the reason. A node that is
    down never makes a merged view fail: the view is made of the other answers, and names the silent nodes.
    """
    good: dict[str, T] = {}
    silent: dict[str, MissingAnswer] = {}

    async def ask(name: str) -> None:
        try:
            # This limit also holds if an implementation of ``ask_peer`` ignores its timeout.
            async with asyncio.timeout(FAN_OUT_MS / 1000 + 0.5):
                own = path if isinstance(path, str) else path(name)
                answer = await node.ask_peer(name, "GET", own, timeout_ms=FAN_OUT_MS)
            if answer.status == 200:
                good[name] = msgspec.convert(answer.body, kind)
            else:
                said = answer.body.get("error") if isinstance(answer.body, dict) else None
                why = f"it answered with status {answer.status}" + (f": {said}" if said else "")
                silent[name] = MissingAnswer(why, answer.status)
        except (PeerUnreachable, TimeoutError) as error:
            silent[name] = MissingAnswer(str(error) or "no answer in time")
        except msgspec.ValidationError as error:  # from a node of another release
            silent[name] = MissingAnswer(f"it answered with what cannot be read: {error}", 200)

    await asyncio.gather(*map(ask, node.peers))
    return dict(sorted(good.items())), silent


def faults_of(silent: Mapping[str, MissingAnswer]) -> dict[str, str]:
    """Of the nodes without a good answer, returns those that did answer, with an error."""
    return {name: each.why for name, each in sorted(silent.items()) if each.status}


async def tell_all(
    node: NodeApi, path: str, body: Any, timeout_ms: int
) -> dict[str, PeerAnswer | PeerUnreachable]:
    """Posts to all other nodes at once. Returns each answer, whatever its status is, or why there is none."""

    async def tell(name: str) -> PeerAnswer | PeerUnreachable:
        try:
            return await node.ask_peer(name, "POST", path, body, timeout_ms=timeout_ms)
        except PeerUnreachable as error:
            return error

    names = sorted(node.peers)
    return dict(zip(names, await asyncio.gather(*map(tell, names)), strict=True))
