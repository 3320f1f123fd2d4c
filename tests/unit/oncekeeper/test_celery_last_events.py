"""What becomes of the events of a worker that stops, and takes the last node with it."""

import time

import pytest

from oncekeeper import OncekeeperError
from oncekeeper.celery import broadcasts
from oncekeeper.message.broadcasts import Broadcast


class SlowNode:
    """Stands for a client, and for the node behind it."""

    def __init__(self):
        self.heard = []
        self.is_stopped = False

    def request(self, _method, _path, json, timeout_s):
        time.sleep(0.05)
        if self.is_stopped:
            raise OncekeeperError("no container runs")
        self.heard += [each.data for each in json["messages"]]


def test_events_are_sent_before_the_node_stops():
    node = SlowNode()
    broadcasts.publish_soon(node, Broadcast("events", b"succeeded"))
    broadcasts.before_node_stops(node)
    assert node.heard == [b"succeeded"]


@pytest.mark.parametrize(("is_stopping", "warnings"), [(True, 0), (False, 1)])
def test_only_a_worker_that_goes_on_warns_of_a_lost_heartbeat(caplog, is_stopping, warnings):
    node = SlowNode()
    if is_stopping:
        broadcasts.before_node_stops(node)
    node.is_stopped = True
    broadcasts.publish_soon(node, Broadcast("heartbeats", b"offline"))
    broadcasts.before_node_stops(node)  # it waits for the failure
    assert len(caplog.records) == warnings
