"""The person on call, who does what the runbook says, and looks up in the sink whether a task took effect."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from oncekeeper.client import Client
from oncekeeper.errors import OncekeeperError


class Operator:
    def __init__(self, url: str) -> None:
        self._client = Client(url)
        self.obstacle = ""
        """What kept the last ``attend`` from returning True."""

    def close(self) -> None:
        self._client.close()

    def attend(self, dead_nodes: Collection[str], took_effect: Callable[[int, str], bool]) -> bool:
        """Resolves the tasks that wait for a person. Returns whether the cluster needs nothing more.

        ``took_effect`` gets a task's number, and why it is in doubt."""
        try:
            absent = self._ask("/v1/status")["absent"]
            for name in {each["name"] for each in absent} & set(dead_nodes):
                self._client.request("POST", "/v1/nodes/lost", json={"name": name})
            listed = self._ask("/v1/suspects?limit=1000")
            held = [each for each in listed["suspects"] if each["held"]]
            bodies = [self._ask(f"/v1/tasks/{each['id']}").get("body") for each in held]
            for each, body in zip(held, bodies, strict=True):
                if body:
                    self._resolve(each, took_effect(body["n"], each.get("doubt") or each["why"]))
                elif not any(bodies) and len(held) == listed["total"]:
                    self._resolve(each, True)  # only a note named it, and its parent has not stored it
        except OncekeeperError as error:
            self.obstacle = str(error)
            return False
        self.obstacle = (
            f"{listed['total']} in doubt, out of reach: {absent}" if listed["total"] or absent else ""
        )
        return not self.obstacle

    def _resolve(self, suspect: dict[str, Any], took_effect: bool) -> None:
        ruling = {
            "ids": [suspect["id"]],
            "fences": [suspect["fence"]],
            "verdict": "executed" if took_effect else "not_executed",
            "reason": "the sink says so",
        }
        self._client.request("POST", "/v1/suspects/rule", json=ruling)

    def _ask(self, path: str) -> dict[str, Any]:
        return self._client.request("GET", path)
