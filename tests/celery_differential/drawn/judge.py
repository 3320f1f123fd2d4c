"""Finds the differences between what the two sides of a case have seen."""

from __future__ import annotations

import re
from dataclasses import dataclass

from oncekeeper.connection.api_client import IDLE_MAX

CONNECTIONS_MAX = 6
"""What the manual promises for a worker on PostgreSQL. With any broker a worker may have so many more than on
Redis, where most of its connections depend on what it has run."""


@dataclass(frozen=True)
class Intended:
    row: str
    """The first cell of its row in the table of docs/start/from-celery.md."""
    aspect: str
    """A regular expression."""
    instead: object
    """What Oncekeeper must show."""


_OUTLASTING = r"\d+ restart: sent before its revoke"
_PURGED = r"\d+ control: purged"
_DROPPED = ["before_task_publish", "task_revoked terminated=False expired=False"]
INTENDED = (
    Intended("`revoke`", f"{_OUTLASTING}, effects", 0),
    Intended("`revoke`", f"{_OUTLASTING}, signals", _DROPPED),
    Intended("`revoke`", f"{_OUTLASTING}, state", "REVOKED TaskRevokedError('revoked')"),
    Intended("`purge`", f"{_PURGED}, signals", _DROPPED),
    Intended("`purge`", f"{_PURGED}, state", "REVOKED TaskRevokedError('cancelled')"),
)


def spare_connections(case: dict) -> int:
    """Returns how many more connections than on Redis all workers may have. The table's row is "connections"."""
    share_a_client = case["place"] == "nodes" and case["pool"] not in ("prefork", "solo")
    return sum(CONNECTIONS_MAX + share_a_client * min(slots, IDLE_MAX) for slots in case["slots"])


def differences(case: dict, redis: dict, ours: dict) -> list[str]:
    """After an error the rest of the case has not run. Then only the errors are returned, also equal ones."""
    sides = {"Redis": redis, "Oncekeeper": ours}
    if found := [
        f"{aspect} on {name}\n{what}"
        for name, seen in sides.items()
        for aspect, what in seen.items()
        if aspect.endswith(": error")
    ]:
        return found
    for aspect in redis | ours:
        intended = (each.instead for each in INTENDED if re.fullmatch(each.aspect, aspect))
        wanted = next(intended, redis.get(aspect))
        if not _agree(case, aspect, wanted, ours.get(aspect)):
            found.append(f"{aspect}\n  wanted {wanted}\n  found  {ours.get(aspect)}")
    return found


def _agree(case: dict, aspect: str, wanted: object, found: object) -> bool:
    if aspect.endswith(": connections") and wanted and found:
        return sum(found) <= sum(wanted) + spare_connections(case)
    return wanted == found
