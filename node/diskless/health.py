"""Whether a container can work, and why not. Its probes and its metrics both show this one answer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from oncekeeper.node.telemetry.metrics import Found

NEEDED_FOR_TASKS: Final = ("start", "login", "ledger", "log")
"""With a trouble in one of these parts, the container counts as one without its database."""
PARTS: Final = (*NEEDED_FOR_TASKS, "listener", "history", "questions", "workers")


@dataclass(frozen=True)
class Health:
    takes_work: bool
    troubles: Mapping[str, str]
    """Says for each part that does not work why, in fixed words: everybody may ask a probe."""

    @property
    def is_ready(self) -> bool:
        return self.takes_work and not self.troubles

    def metrics(self) -> Found:
        return {
            "takes_work": int(self.takes_work),
            "troubles": dict.fromkeys(PARTS, 0) | dict.fromkeys(self.troubles, 1),
            "cannot_work": {part: int(part in self.troubles) for part in ("log", "workers")},
            "raft_has_quorum": int(self.troubles.keys().isdisjoint(NEEDED_FOR_TASKS)),
        }
