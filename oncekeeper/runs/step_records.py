"""What the task log keeps for a run about a step that has no result of its own. Both records are stored as results
are, under ids that no task can have.

- The step's *error*. A node records an attempt only when it settles it, and may die before or lose its history.
  So the worker stores the error first, before its work journal says that the attempt has failed.
- A *supplied result*, which a person gives with the resolution of a step in doubt.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from oncekeeper.context import CurrentTask
from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of, keyed_id
from oncekeeper.log.port import RecordName, SubmitNote, TaskLog, TaskResult
from oncekeeper.raised.reading import one_line
from oncekeeper.runs.entries import NULL
from oncekeeper.runs.step_errors import data_of, path_of

_WITHDRAWN = b'{"oncekeeper":"withdrawn"}'  # a log cannot delete a single result


class KeptError(msgspec.Struct, frozen=True, tag_field="oncekeeper", tag="raised"):
    """A later attempt replaces it. The last fields are as in ``Conclusion``. ``is_note`` looks for the tag."""

    fence: int
    """That of the attempt."""
    error: str
    error_class: str
    data: msgspec.Raw = NULL


def error_record(step: CurrentTask, error: BaseException) -> TaskResult:
    """It has a name like a note, so that a node can tell whose record a remote worker stores."""
    data = NULL
    with suppress(Exception):  # it reads attributes of the error; without them the workflow gets a StepFailed
        data = msgspec.Raw(data_of(error))
    kept = KeptError(step.fence, one_line(error), path_of(type(error)), data)
    name = RecordName("raised", step.id)
    return SubmitNote(name.id, step.handler, msgspec.json.encode(kept), name)


def kept_error(step: TaskId, log: TaskLog) -> KeptError | None:
    text = _text(log, RecordName("raised", step).id)
    return None if text is None else msgspec.json.decode(text, type=KeptError)


def supplied_record(step: TaskId, handler: str, result: bytes) -> TaskResult:
    return TaskResult(_supplied_id(step), handler, result)


def supplied_result(step: TaskId, log: TaskLog) -> bytes | None:
    text = _text(log, _supplied_id(step))
    return None if text == _WITHDRAWN else text


def withdrawals(steps: Iterable[TaskId], log: TaskLog) -> dict[TaskId, TaskResult]:
    """Returns a record for each of these steps that has a supplied result. Storing it takes that result back."""
    step_of: dict[TaskId, TaskId] = {_supplied_id(step): step for step in steps}
    kept = log.kept_results(ids_of(step_of))
    return {step_of[each.id]: TaskResult(each.id, each.handler, _WITHDRAWN) for each in kept}


def step_record_ids(steps: Iterable[TaskId]) -> Ids:
    """Returns the ids of all records that these steps may have."""
    return Ids(
        keys=tuple(key for step in steps for key in (RecordName("raised", step).id, _supplied_id(step)))
    )


def _supplied_id(step: TaskId) -> bytes:
    return keyed_id("+supplied", id_text(step))


def _text(log: TaskLog, record: bytes) -> bytes | None:
    return next((each.text for each in log.kept_results(Ids(keys=(record,)))), None)
