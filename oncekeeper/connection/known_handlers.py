"""What a client has learnt from the nodes about handlers, for tasks that it submits by name."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from oncekeeper.errors import OncekeeperError

KNOWN_S = 60.0  # after so long the nodes are asked again, because applications change
UNKNOWN_S = 5.0  # and after so long if they did not answer, or lacked the handler


class KnownHandlers:
    def __init__(self) -> None:
        self.queues: dict[str, str] = {}
        self._rules: dict[str, str] = {}
        self._learnt_s = self._asked_s = float("-inf")

    def learn(self, answer: Mapping[str, Any]) -> None:
        """``answer``: that of GET /v1/handlers."""
        self._rules = {str(each["name"]): str(each.get("per", "")) for each in answer["handlers"]}
        self.queues = {str(each["name"]): str(each["queue"]) for each in answer["handlers"]}
        self._learnt_s = self._asked_s = time.monotonic()

    def is_fresh(self, handler: str) -> bool:
        return handler in self.queues and time.monotonic() < self._learnt_s + KNOWN_S

    def rule_of(self, handler: str, ask: Callable[[], Mapping[str, Any]]) -> str:
        """Returns the handler's ``per``; "" if it has none, or if no node has told it. It raises nothing, because a
        submit to a named queue must work while all nodes are down."""
        if not self.is_fresh(handler) and time.monotonic() > self._asked_s + UNKNOWN_S:
            with suppress(OncekeeperError):
                if (answer := ask()).get("handlers"):  # a node that is starting knows none yet
                    self.learn(answer)
            self._asked_s = time.monotonic()
        return self._rules.get(handler, "")
