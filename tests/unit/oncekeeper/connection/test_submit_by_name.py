"""A submit by name needs the handler's queue, which only the nodes know."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import Mock

import pytest

from oncekeeper import Client
from oncekeeper.connection.discovery import Cluster
from oncekeeper.errors import ClusterUnreachable, NoContainer

ADVICE = ". Only the nodes know the queue of shop.pay: to submit while they are down, name it with queue="


@pytest.mark.parametrize("kind", [ClusterUnreachable, NoContainer])
@pytest.mark.parametrize("reaches_log", [True, False])
def test_the_error_advises_to_name_the_queue_if_that_helps(kind, reaches_log, monkeypatch):
    monkeypatch.setattr(Client, "request", Mock(side_effect=kind("no node answers")))
    with closing(Client(Cluster(directory=None, urls=(), token=""))) as client:
        client._plugin = Mock() if reaches_log else None
        for submit, body in ((client.submit, {}), (client.submit_many, [{}])):
            with pytest.raises(kind) as caught:
                submit("shop.pay", body)
            assert str(caught.value) == "no node answers" + ADVICE * reaches_log
