"""The two steps of a submit that requests share: the validation of bodies in a worker, and the commit.

Each request gets the outcome that it would have got by itself. Large ones share nothing, because they would gain
little and delay the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from oncekeeper.log.group_commit import Batches, Outcome
from oncekeeper.node.operations.shared_calls import SharedCalls

SMALL_TASKS = 16
SMALL_BYTES = 64 * 1024

WrongBody = tuple[int, str] | None
"""The position of the first body that does not fit the handler's types, and why; None if all fit."""
_Kind = tuple[str, str]  # a handler and a queue
_Bodies = tuple[_Kind, Sequence[bytes]]


class SharedSubmits:
    """``validate``: as ``NodeApi.validate``. ``store`` makes one commit of several submits."""

    def __init__(
        self,
        validate: Callable[[str, str, Sequence[bytes]], Awaitable[WrongBody]],
        store: Callable[[list[Batches]], Awaitable[Sequence[Outcome]]],
    ) -> None:
        self._validate = validate
        self._store = store
        self._validations: SharedCalls[_Bodies, WrongBody] = SharedCalls(self._validate_all)
        self._commits: SharedCalls[Batches, int | None] = SharedCalls(store, gathers=True)

    async def validate(self, handler: str, queue: str, bodies: Sequence[bytes]) -> WrongBody:
        if is_small(bodies):
            return await self._validations.ask(((handler, queue), bodies))
        return await self._validate(handler, queue, bodies)

    async def append(self, batches: Batches) -> int | None:
        """As ``NodeApi.append``."""
        if len(batches) <= SMALL_TASKS and is_small([body for batch in batches for body in batch.bodies]):
            return await self._commits.ask(batches)
        if isinstance(outcome := (await self._store([batches]))[0], Exception):
            raise outcome
        return outcome

    async def _validate_all(self, requests: list[_Bodies]) -> list[WrongBody | Exception]:
        by_kind: dict[_Kind, list[Sequence[bytes]]] = {}
        for kind, bodies in requests:
            by_kind.setdefault(kind, []).append(bodies)
        if len(by_kind) == 1:
            return await self._validate_same(*by_kind.popitem())
        found = await asyncio.gather(*(self._validate_same(*each) for each in by_kind.items()))
        outcomes = dict(zip(by_kind, map(iter, found), strict=True))
        return [next(outcomes[kind]) for kind, _ in requests]

    async def _validate_same(
        self, kind: _Kind, requests: list[Sequence[bytes]]
    ) -> list[WrongBody | Exception]:
        outcome: WrongBody | Exception
        try:
            outcome = await self._validate(*kind, [body for bodies in requests for body in bodies])
        except Exception as error:  # noqa: BLE001 - it goes to the request that has caused it
            outcome = error
        if outcome is None or len(requests) == 1:
            return [outcome] * len(requests)
        # A body is wrong, or even ends the worker that looks at it. Only its own request may fail.
        alone = (self._validate(*kind, bodies) for bodies in requests)
        return cast(list[WrongBody | Exception], await asyncio.gather(*alone, return_exceptions=True))


def is_small(bodies: Sequence[bytes]) -> bool:
    return len(bodies) <= SMALL_TASKS and sum(map(len, bodies)) <= SMALL_BYTES
