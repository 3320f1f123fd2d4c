"""A request goes to each node once, whatever other threads learn about the nodes meanwhile."""

from __future__ import annotations

import pytest

from oncekeeper.connection.api_client import ApiClient
from oncekeeper.errors import Refused
from tests.support.cli_server import serving


def test_a_healthy_node_is_not_skipped_when_another_thread_finds_it_first():
    def ask():
        return client.ask("GET", "/v1/status", timeout_s=60, connect_s=60)

    def fail(asked):
        if len(failing.asked) == 1:
            others.append(
                ask()
            )  # while the first request waits here, another one goes on to the healthy node
        return 503, {"error": "no quorum"}

    others = []
    with (
        serving({"GET /v1/status": fail}) as failing,
        serving({"GET /v1/status": (200, {"ok": 1})}) as healthy,
    ):
        client = ApiClient([f"127.0.0.1:{node.port}" for node in (failing, healthy)], "token")
        assert (ask(), others) == ({"ok": 1}, [{"ok": 1}])
        client.close()


@pytest.mark.parametrize(("first_status", "is_unknown"), [(503, False), (504, True)])
def test_a_refusal_says_if_an_earlier_try_may_have_caused_it(first_status, is_unknown):
    route = "POST /v1/tasks/1/retry"
    with (
        serving({route: (first_status, {})}) as first,
        serving({route: (409, {"error": "not dead"})}) as second,
    ):
        client = ApiClient([f"127.0.0.1:{node.port}" for node in (first, second)], "token")
        with pytest.raises(Refused, match="not dead") as refused:
            client.ask(*route.split(), timeout_s=60, connect_s=60)
        client.close()
    assert refused.value.answer.get("unknown", False) is is_unknown
    assert ("may have been carried out" in str(refused.value)) is is_unknown
