"""What a handler that has returned has left to store, in a form that another process can store.

Storing it again does no harm: the result is the same, and the submits are stored only once, together with a row
that says that the handler has returned (oncekeeper/submits/owned.py).
"""

from __future__ import annotations

import msgspec

from oncekeeper.client import Client
from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.port import TaskResult
from oncekeeper.message.rows import decode_batch
from oncekeeper.submits.owned_records import mark_of
from oncekeeper.worker.frames import Leftover
from oncekeeper.worker.result_writer import ResultWriter, Unstored


class LeftTask(msgspec.Struct, frozen=True):
    id: TaskId
    handler: str
    fence: int
    leftover: Leftover


def store_leftover(client: Client, task: LeftTask) -> str:
    """Tries until the log can be reached. Returns the task's note, which also says if the result is too
    large. Raises other errors."""
    left = task.leftover
    note = ""
    if left.result is not None:
        result = Unstored(TaskResult(task.id, task.handler, left.result))
        ResultWriter(lambda: client).store([result], lambda: None)
        if result.error is not None:
            raise result.error
        note = result.note
    if left.batches:
        mark = mark_of(task.id, task.handler, fence=task.fence, notes=left.notes)
        client.put_owned([decode_batch(each) for each in left.batches], mark)
    return "; ".join(filter(None, (left.remark, note)))
