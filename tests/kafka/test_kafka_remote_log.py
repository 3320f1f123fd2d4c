"""On Kafka, the handlers of a remote worker get what those of a node's own worker get."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper import InvalidTask, Refused, SubmitFailed
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.log.generation import Generation
from oncekeeper.log.kafka.log import open_kafka
from oncekeeper.log.port import TaskResult
from oncekeeper.storing import remote_log
from tests.support.http_node import one
from tests.support.remote_log import log_node


@pytest.mark.nightly
def test_it_keeps_results_and_tasks_but_has_no_marks(
    kafka: Kafka, prefix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote_log, "QUICK_S", 60.0)  # otherwise a slow call would be repeated
    with log_node(
        tmp_path, open_kafka(f"kafka://{kafka.bootstrap()}/{prefix}", create=True, partitions=1)
    ) as node:
        client = node.client(queues=["default"])
        log = client.with_log(lambda log: log)
        assert (log.describe().has_marks, client.has_marks, client.has_returned(1)) == (False, False, False)
        handle = client.submit("shop.charge", {"n": 1}, key="a")
        assert (handle.was_new, node.log.find(handle.task_id)[0].batch.bodies) == (None, (b'{"n":1}',))

        result = TaskResult(handle.task_id, "shop.charge", b"[1]")
        log.keep_results([result])
        assert log.kept_results(one(handle.task_id)) == [result]
        with pytest.raises(Refused, match="only for the queues default"):
            log.keep_results([TaskResult(b"k" * 16, "shop.charge", b"1")])

        with pytest.raises(InvalidTask, match="together"), client.together():
            client.submit("shop.charge", {})
        large = {"text": "x" * 3_000_000}
        with pytest.raises(SubmitFailed, match="needs all nodes to run this release"):
            client.submit("shop.charge", large)
        node.log.put_generation(Generation(ledger_version=6))
        assert len(node.log.find(client.submit("shop.charge", large).task_id)) == 1
