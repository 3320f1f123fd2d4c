"""A task becomes a dead letter only if every other node has said that it lacks the handler."""

import asyncio

import pytest

from oncekeeper.node.api import PeerAnswer
from oncekeeper.node.effects.other_nodes import OtherNodes


@pytest.mark.parametrize(
    ("app", "names", "has_it"),
    [("shop:app", ["new"], True), ("shop:app", ["old"], False), ("", [], False), ("shop:app", [], None)],
)
def test_a_node_that_is_still_loading_its_application_proves_nothing(app, names, has_it):
    async def ask(*_, **__):
        return PeerAnswer(200, {"app": app, "handlers": [{"name": name} for name in names]})

    others = OtherNodes(ask, ["n2"], {}, lambda handler: False, dict)
    assert asyncio.run(others.have(frozenset({"new"}))) == {"new": has_it}
