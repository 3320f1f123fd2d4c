"""Takes a person's word for a step's lost result, or for an undo that the person has done by hand."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from oncekeeper.node.api import ApiError
from oncekeeper.node.views.task.texts import read_id
from oncekeeper.runs import entries as e
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.supplied import awaited_step, described, must_be_named


def supply_result(
    draft: Draft, result: msgspec.Raw, task: str | None, children: Sequence[RunHistory], by: str
) -> str:
    """Returns a note that names what has got the result. ``task``: the id that the person has given.
    ``children``: those that wait for a person. Raises ApiError."""
    history = draft.history
    if (step := awaited_step(history)) is None:
        why = "result: the run has not stopped for a step's result"
        hints = [f". Give it to its child: run {each.run}" for each in children if awaited_step(each)]
        raise ApiError(409, "".join([why, *hints[:1]]), "result")
    waits = f"It waits for {described(step)}. To see the command for that: oncekeeper why {history.run}"
    if task is None and must_be_named(step):
        raise ApiError(
            409, f"step: is needed, so that the result counts only for what you have seen. {waits}", "step"
        )
    if task is not None and read_id(task, "step") != history.id_of(step):
        raise ApiError(409, f"step: the run does not wait for a result of task {task}. {waits}", "step")
    note = f"{described(step)} {'is marked as done by hand' if step.has_failed else 'has got that result'}"
    draft.resume(by=by)
    draft.add(e.Finished(step.called.serial, e.Conclusion("succeeded", result), is_supplied=True))
    return note
