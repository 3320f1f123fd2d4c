"""Refuses the tasks that only a run of a workflow may submit. A run stores its own together with its pages."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from oncekeeper.errors import InvalidTask
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.runs.names import HALTED, LETTER_KEY, MESSAGE, STEP_KEY, SUBMIT_KEY, TURN
from oncekeeper.worker.messages import HandlerInfo

KEYS_OF_RUNS = (STEP_KEY, SUBMIT_KEY, LETTER_KEY)


class _Told(msgspec.Struct):
    event: msgspec.Raw = msgspec.Raw()


def refuse_forged(
    handlers: Mapping[str, HandlerInfo], handler: str, keys: Iterable[str], bodies: Iterable[bytes]
) -> None:
    """Raises InvalidTask."""
    for key in keys:
        if key.startswith(KEYS_OF_RUNS):
            raise InvalidTask("key", f"must not begin with {key.partition(':')[0]}:, as the tasks of runs do")
    if not handler.endswith((TURN, MESSAGE, HALTED)):
        return
    workflow = handler.rpartition(":")[0]
    if handler in handlers and not (workflow in handlers and handlers[workflow].starts_runs):
        return  # the application has chosen this name for a task
    if not handler.endswith(MESSAGE):
        raise InvalidTask("handler", f"only a run submits {handler}; see oncekeeper workflow --help")
    if any(map(_tells_event, bodies)):
        raise InvalidTask(
            "body", "event: only a run tells itself of events; a message has a name and a value"
        )


def _tells_event(body: bytes) -> bool:
    try:
        return bytes(msgspec.json.decode(body, type=_Told).event) not in (b"", b"null")
    except UNDECODABLE:
        return False  # its handler will refuse it
