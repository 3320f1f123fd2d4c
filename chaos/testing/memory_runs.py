"""Answers the requests of a ``WorkflowRun`` in memory, with the views and operations of a real node."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from oncekeeper.chaos.testing.world import MemoryWorld, WorldAsNode, at_once, refusing
from oncekeeper.node.operations.steer_runs import RunSteering
from oncekeeper.node.operations.store_items import store_items
from oncekeeper.node.views.runs import following, streams, timeline
from oncekeeper.node.views.runs.loading import find_summary, history_of
from oncekeeper.runs.draft import RECHECK_MS_MAX
from oncekeeper.runs.item_sender import ItemSender
from oncekeeper.runs.names import SUBMITTER

RunUntil = Callable[[Callable[[], bool], int], None]
"""Runs the cluster until the function returns True, for so many virtual milliseconds at most."""


def item_sender(world: MemoryWorld) -> ItemSender:
    """No reader can look while a handler runs, so the sender needs no thread."""
    return ItemSender(
        lambda sent: refusing(store_items(WorldAsNode(world), sent, world.wall_ms)), has_thread=False
    )


def ask_about_run(
    world: MemoryWorld, run_until: RunUntil, run: str, what: str, given: Mapping[str, Any]
) -> dict[str, Any]:
    """``what`` is the end of the path, and ``given`` has the query and the body. Raises Refused.

    In a request that waits, ``is_idle`` says that nothing more can happen in the time that it has."""
    node = WorldAsNode(world)
    after = given.get("after", "")
    asked_ms = world.wall_ms
    steering = RunSteering(node, world.wall_ms, "a test")

    def has_news() -> bool:
        nonlocal after
        if (summary := at_once(find_summary(node, run))) is None or summary.state in following.STANDING:
            return summary is not None
        if what != "stream":
            return False
        page = at_once(streams.run_stream(node, run, after))
        after = after if page.items else page.next
        return bool(page.items)

    def is_stuck() -> bool:
        """A stopped run tries its function again for ever, so the cluster would never be idle."""
        summary = at_once(find_summary(node, run))
        is_stopped = summary is not None and summary.state == "stopped"
        return is_stopped and world.wall_ms > max(asked_ms, summary.at_ms if summary else 0) + RECHECK_MS_MAX

    async def answer() -> object:
        match what:
            case "result":
                return await following.run_result(node, run, 0)
            case "stream":
                return await streams.run_stream(node, run, after)
            case "values":
                return following.values_of(await history_of(node, run))
            case "cancel":
                return {"state": await steering.cancel(run, given["force"])}
            case "steps":
                return {"state": await RunSteering(node, world.wall_ms, SUBMITTER + run).steer_steps(run)}
            case "retry":
                return (await steering.retry(run, given.get("result"), given.get("step")))._asdict()
            case _:
                return await timeline.run_page(node, run, world.wall_ms, limit=1000)

    if "wait_ms" in given:
        run_until(lambda: has_news() or is_stuck(), given["wait_ms"])
    is_idle = "wait_ms" in given and not has_news()
    plain: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(refusing(answer())))
    return plain | {"is_idle": True} if is_idle else plain
