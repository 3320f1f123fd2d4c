"""How the task of a schedule says which time it is for. All releases write it into ``submitted_by``.

Its ``due_ms`` will not do: that makes it a delayed task, for which a handler may have another function."""

from __future__ import annotations

import re

from oncekeeper.dedup.firing_ids import firing_id
from oncekeeper.errors import InvalidTask
from oncekeeper.message.envelope import TaskBatch, parse_time, time_text

_BEFORE_NAME = "schedule "
_BEFORE_TIME = " for "
_ERA = re.compile(r"(.*), in era ([0-9]{1,18})")


def fired_by(name: str, at_ms: int, era: int = 0) -> str:
    """Returns the ``submitted_by`` of a firing's task. It is a stored format, and must not change."""
    return f"{_BEFORE_NAME}{name}{_BEFORE_TIME}{time_text(at_ms)}" + (f", in era {era}" if era else "")


def scheduled_ms(batch: TaskBatch) -> int:
    """Returns the time for which a schedule has submitted this task; 0 for any other batch."""
    if not batch.submitted_by.startswith(_BEFORE_NAME):
        return 0
    name, _, time = batch.submitted_by.removeprefix(_BEFORE_NAME).rpartition(_BEFORE_TIME)
    era = 0
    if found := _ERA.fullmatch(time):
        time = found[1]
        era = int(found[2])
    try:
        at_ms = parse_time(time, "submitted_by")
    except InvalidTask:  # it was fired by hand
        return 0
    # Any program may write such a text, but only a firing has this id.
    return at_ms if batch.ids.keys == (firing_id(name, at_ms, era),) else 0
