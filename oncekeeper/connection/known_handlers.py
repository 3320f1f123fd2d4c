"""What a client has learnt from the nodes about handlers, for tasks that it submits by name."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from oncekeeper.errors import ClusterUnreachable, InvalidTask, OncekeeperError
from oncekeeper.text.hints import NEW_CONTAINERS, NEW_WORKER, RESTART, not_registered

KNOWN_S = 60.0  # after so long the nodes are asked again, because applications change
UNKNOWN_S = 5.0  # and after so long if they did not answer, or lacked the handler
_FIRST_WORKER_POLL_S = 0.2

_Ask = Callable[[], Mapping[str, Any]]
"""Returns a node's answer to GET /v1/handlers."""


class KnownHandlers:
    def __init__(self, is_diskless: bool = False) -> None:
        self._remedy = NEW_CONTAINERS if is_diskless else RESTART
        self.queues: dict[str, str] = {}
        self._rules: dict[str, str] = {}
        self._learnt_s = self._asked_s = float("-inf")

    def _learn(self, answer: Mapping[str, Any]) -> None:
        self._rules = {str(each["name"]): str(each.get("per", "")) for each in answer["handlers"]}
        self.queues = {str(each["name"]): str(each["queue"]) for each in answer["handlers"]}
        self._learnt_s = self._asked_s = time.monotonic()

    def _is_fresh(self, handler: str) -> bool:
        return handler in self.queues and time.monotonic() < self._learnt_s + KNOWN_S

    def queue_of(self, handler: str, ask: _Ask, timeout_s: float) -> str:
        """Returns the handler's queue. Raises InvalidTask if the application lacks it, and ClusterUnreachable."""
        if not self._is_fresh(handler):
            self._learn(answer := _with_first_worker(ask, timeout_s))
            if answer.get("coordinate_only") and handler not in self.queues:
                remedy = f"{NEW_WORKER}, or name its queue."
                raise InvalidTask("handler", not_registered(handler, self.queues, remedy))
            if not answer["app"] and handler not in self.queues:
                return "default"  # that node runs no application, so it does not know the handlers
            if not self.queues:
                raise ClusterUnreachable("the workers have not told yet which handlers the application has")
        if handler not in self.queues:
            raise InvalidTask("handler", not_registered(handler, self.queues, self._remedy))
        return self.queues[handler]

    def rule_of(self, handler: str, ask: _Ask) -> str:
        """Returns the handler's ``per``; "" if it has none, or if no node has told it. It raises nothing, because a
        submit to a named queue must work while all nodes are down."""
        if not self._is_fresh(handler) and time.monotonic() > self._asked_s + UNKNOWN_S:
            with suppress(OncekeeperError):
                if (answer := ask()).get("handlers"):  # a node that is starting knows none yet
                    self._learn(answer)
            self._asked_s = time.monotonic()
        return self._rules.get(handler, "")


def _with_first_worker(ask: _Ask, timeout_s: float) -> Mapping[str, Any]:
    """Asks a node for the handlers. Waits for a while if the cluster's first remote worker has not come yet."""
    deadline = time.monotonic() + timeout_s
    while not (answer := ask())["handlers"] and answer.get("coordinate_only"):
        if time.monotonic() > deadline:
            raise ClusterUnreachable(
                "no remote worker has ever connected, so the handler's queue is not known: start a worker, "
                "or name the queue"
            )
        time.sleep(_FIRST_WORKER_POLL_S)
    return answer
