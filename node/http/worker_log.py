"""The route by which the handlers of remote workers reach the task log."""

from __future__ import annotations

from aiohttp import web

from oncekeeper.log.remote_calls import CALL_BYTES_MAX, LogAnswer
from oncekeeper.node.http.requests import QUEUES, WHO, read_bytes
from oncekeeper.node.operations.worker_log import LogForWorkers

WORKER_LOG: web.AppKey[LogForWorkers] = web.AppKey("worker_log")


async def post_log(request: web.Request) -> LogAnswer:
    """Use the task log for a remote worker

    The processes of a remote worker store their handlers' submits and results with it, and read them. A token for
    some queues may write only the records of tasks in these queues. Other programs should not use this route.
    """
    raw = await read_bytes(request, CALL_BYTES_MAX)
    return await request.app[WORKER_LOG].answer(raw, request[QUEUES], request[WHO])
