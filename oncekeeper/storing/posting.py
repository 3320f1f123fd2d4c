"""Sends tasks to a node, which stores them. Clients do that if they cannot open the log."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from oncekeeper.connection.proxies import is_over_limit
from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import ClusterUnreachable, InvalidTask, KeyConflict, Refused, UnknownSubmit
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.wire import encode_task

POST_TASKS = 2000
POST_BYTES = 2 * 1024 * 1024
TOGETHER_BYTES = 60 << 20  # for tasks that are stored all or none, and so must fit into one request
_PATH = "/v1/tasks"
_NDJSON = "application/x-ndjson"


def post_tasks(
    request: Callable[..., dict[str, Any]], batches: Sequence[TaskBatch], ids: Ids, together: bool
) -> int:
    """Returns how many of the tasks had been submitted before. ``request`` sends an HTTP request."""
    sent = known = 0
    waiting: deque[bytes] = deque()
    rest: Iterator[bytes] = iter(())
    bytes_max = TOGETHER_BYTES if together else POST_BYTES
    only = [encode_task(batches[0])] if len(batches) == 1 == len(batches[0].bodies) else []
    if together:
        waiting += _lines(batches)
        if len(waiting) > POST_TASKS or sum(map(len, waiting)) > TOGETHER_BYTES:
            rule = f"takes at most {POST_TASKS} tasks and {TOGETHER_BYTES} bytes if a node stores them"
            raise InvalidTask("together", rule)
    elif not only:
        rest = _lines(batches)
    while lines := only or _next_request(waiting, rest, bytes_max):
        try:
            answer = _post(request, b"\n".join(lines) + b"\n", {"together": 1} if together else {})
            known += int(answer.get("duplicates", 0))
        except (ClusterUnreachable, Refused) as error:
            if is_over_limit(error) and len(lines) > 1 and not (together or _may_be_stored(error)):
                bytes_max = sum(map(len, lines)) // 2
                waiting.extendleft(reversed(lines))
                continue
            if isinstance(error, Refused) and error.status == 409 and error.field in ("key", "id"):
                before = f"{sent} of {len(ids)} tasks were stored, and then: " if sent else ""
                raise KeyConflict(f"{before}{error}") from error
            if sent or _may_be_stored(error):
                raise UnknownSubmit(
                    f"{sent} of {len(ids)} tasks were stored, of the rest it is not known: {error}; "
                    "sending the same ids again is safe",
                    ids,
                ) from error
            if isinstance(error, Refused) and error.status in (400, 413):
                field = error.field or "task"
                raise InvalidTask(field, str(error).removeprefix(f"{field}: ")) from error
            raise
        if only:
            break
        sent += len(lines)
    return known


def _may_be_stored(error: ClusterUnreachable | Refused) -> bool:
    return bool(error.answer.get("unknown")) if isinstance(error, Refused) else error.maybe


def _post(request: Callable[..., dict[str, Any]], content: bytes, params: dict[str, int]) -> dict[str, Any]:
    try:
        return request("POST", _PATH, content=content, content_type=_NDJSON, params=params or None)
    except Refused as error:
        if (
            error.status != 400
            or (error.field or "").rpartition(".")[2] != "handler"
            or _may_be_stored(error)
        ):
            raise
        unknown_handler = error
    # A remote worker may declare the handler later. The caller knows its queue, so the tasks may wait, as they
    # would if this client wrote to the log itself. A cluster without remote workers refuses them again.
    try:
        return request("POST", _PATH, content=content, content_type=_NDJSON, params=params | {"is_new": 1})
    except Refused as error:
        if error.field == "is_new" and not _may_be_stored(error):  # releases before 0.2.0 lack the parameter
            raise unknown_handler from None
        raise


def _lines(batches: Sequence[TaskBatch]) -> Iterator[bytes]:
    return (encode_task(batch.part(at, 1)) for batch in batches for at in range(len(batch)))


def _next_request(waiting: deque[bytes], rest: Iterator[bytes], bytes_max: int) -> list[bytes]:
    """Takes the task messages for one request, first those of ``waiting``. A node stores them all or none."""
    lines: list[bytes] = []
    size = 0
    while len(lines) < POST_TASKS and (line := waiting.popleft() if waiting else next(rest, b"")):
        size += len(line)
        if lines and size > bytes_max:
            waiting.appendleft(line)
            break
        lines.append(line)
    return lines
