"""Connects a remote worker to some node that answers.

A frozen node accepts connections and never answers, and a load balancer may choose it several times in a row. If
the worker waited for each of these tries, its lease would end. So it begins the next try while the others wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator

from oncekeeper.node.links import Link, LinkBroken


async def first_link(connects: Iterator[Callable[[], Awaitable[Link]]], again_s: float) -> Link:
    """Calls another of ``connects`` each ``again_s``, and returns the first link. Raises LinkBroken when no try
    is left that waits, and any other error at once. The caller must limit the time."""
    loop = asyncio.get_running_loop()
    tries: list[asyncio.Future[Link]] = []
    next_s = loop.time()
    try:
        while True:
            if loop.time() >= next_s:
                tries.append(asyncio.ensure_future(next(connects)()))
                next_s = loop.time() + again_s
            done, _ = await asyncio.wait(
                tries, timeout=next_s - loop.time(), return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                next_s = loop.time()
            for each in [each for each in tries if each in done]:
                tries.remove(each)
                if not tries or not isinstance(each.exception(), LinkBroken):
                    return each.result()
    finally:
        for each in tries:
            each.cancel()
            each.add_done_callback(_drop)


def _drop(unused: asyncio.Future[Link]) -> None:
    if not unused.cancelled() and unused.exception() is None:
        unused.result().abort()
