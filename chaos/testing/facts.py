"""Collects all that is known of a task."""

from __future__ import annotations

from typing import Any

from oncekeeper.chaos.testing.world import MemoryWorld, WorldAsNode, at_once
from oncekeeper.dedup.ids import TaskId, id_text, parse_id
from oncekeeper.errors import UnknownTask
from oncekeeper.handle import Handle
from oncekeeper.log.locating import locate_one
from oncekeeper.node.views.task.histories import TaskHistory
from oncekeeper.node.views.task.lookup import basic_facts
from oncekeeper.node.views.task.task_facts import Facts, lead_of, with_lead

Known = Handle[Any] | TaskId | str


def id_of(task: Known) -> TaskId:
    if isinstance(task, Handle):
        return task.task_id
    return parse_id(task) if isinstance(task, str) else task


def facts_of(world: MemoryWorld, task_id: TaskId) -> Facts:
    """Returns all that is known of a task. Raises UnknownTask."""
    facts = _own_facts(world, task_id)
    return facts if (lead := lead_of(facts)) is None else with_lead(facts, _own_facts(world, lead))


def _own_facts(world: MemoryWorld, task_id: TaskId) -> Facts:
    history = TaskHistory(
        tuple(part for each in world.attempts if (part := each.of(task_id)) is not None),
        tuple(event for each in world.events if (event := each.of(task_id)) is not None),
    )
    found = locate_one(task_id, world.log)
    facts = at_once(basic_facts(WorldAsNode(world), task_id, found, history, world.infos, world.wall_ms))
    if facts is None or (facts.batch is None and not facts.attempts):
        raise UnknownTask(f"no task {id_text(task_id)} is known here", 404, "id")
    return facts
