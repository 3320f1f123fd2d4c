"""Requests that need newer rules work in a cluster that has just started, and are refused if a node is old."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from oncekeeper.node.api import ApiError
from oncekeeper.node.operations import ledger_version
from oncekeeper.node.operations.ledger_version import await_version


class Node:
    """``speaks``: of its two sessions. The ledger gets version 2 after some looks."""

    def __init__(self, *speaks: int, looks: int = 3) -> None:
        self._looks = looks
        self.heard = {number: SimpleNamespace(speaks=each) for number, each in enumerate(speaks)}

    @property
    def ledger(self) -> Node:
        return self

    @property
    def version(self) -> int:
        self._looks -= 1
        return 1 if self._looks >= 0 else 2


def wait(node: Node) -> None:
    asyncio.run(await_version(cast(Any, node), 2, "a limit", "rate"))


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger_version, "LOOK_S", 0.001)
    monkeypatch.setattr(ledger_version, "RAISED_S_MAX", 0.1)


def test_a_request_waits_until_the_version_is_raised() -> None:
    node = Node(2, 2)
    wait(node)
    assert node.version == 2


def test_an_older_release_is_named_at_once() -> None:
    node = Node(2, 1)
    with pytest.raises(ApiError, match="upgrade the others first") as caught:
        wait(node)
    assert (caught.value.status, caught.value.field, node.version) == (409, "rate", 1)


def test_a_cluster_that_never_raises_it_answers_all_the_same() -> None:
    with pytest.raises(ApiError, match="some are down") as caught:
        wait(Node(2, 2, looks=1000))
    assert caught.value.status == 503
