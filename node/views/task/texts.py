"""States, times and ids, as people write them in requests and read them in answers."""

from __future__ import annotations

from typing import Literal

from oncekeeper.dedup.ids import TaskId, parse_id
from oncekeeper.message.envelope import time_text
from oncekeeper.node.api import ApiError

StateName = Literal["waiting", "delayed", "running", "suspect", "executed", "dead", "cancelled"]


def when(epoch_ms: int) -> str | None:
    return time_text(epoch_ms) if epoch_ms > 0 else None


def read_id(text: str, field: str) -> TaskId:
    try:
        return parse_id(text)
    except ValueError as error:
        raise ApiError(400, f"{field}: {error}", field) from None
