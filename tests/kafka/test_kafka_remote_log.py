"""On Kafka, the handlers of a remote worker get what those of a node's own worker get."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper import Refused, SubmitFailed
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.log.generation import Generation
from oncekeeper.log.kafka.log import open_kafka
from oncekeeper.log.port import TaskResult
from oncekeeper.node.operations import worker_rights
from oncekeeper.storing import remote_log
from oncekeeper.submits.owned_records import mark_of
from tests.support.http_node import one
from tests.support.log_suite import keyed
from tests.support.remote_log import log_node


@pytest.mark.nightly
def test_it_keeps_results_tasks_and_marks(
    kafka: Kafka, prefix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote_log, "QUICK_S", 60.0)  # otherwise a slow call would be repeated
    # This node has no index of delayed tasks.
    monkeypatch.setattr(worker_rights, "entries_of", lambda log, task_id: log.find(task_id))
    with log_node(
        tmp_path, open_kafka(f"kafka://{kafka.bootstrap()}/{prefix}", create=True, partitions=1)
    ) as node:
        client = node.client(queues=["default"])
        log = client.with_log(lambda log: log)
        assert (log.describe().has_marks, client.has_marks, client.has_returned(1)) == (False, True, False)
        handle = client.submit("shop.charge", {"n": 1}, key="a")
        assert (handle.was_new, node.log.find(handle.task_id)[0].batch.bodies) == (None, (b'{"n":1}',))

        result = TaskResult(handle.task_id, "shop.charge", b"[1]")
        log.keep_results([result])
        assert log.kept_results(one(handle.task_id)) == [result]
        with pytest.raises(Refused, match="only for the queues default"):
            log.keep_results([TaskResult(b"k" * 16, "shop.charge", b"1")])

        assert client.put_owned([keyed("child")], mark_of(handle.task_id, "shop.charge"))
        assert not client.put_owned([keyed("other")], mark_of(handle.task_id, "shop.charge"))
        assert client.has_returned(handle.task_id)
        with client.together():
            client.submit("shop.charge", {}, key="b")
        assert sum(node.log.ends().values()) == 3
        large = {"text": "x" * 3_000_000}
        with pytest.raises(SubmitFailed, match="needs all nodes to run this release"):
            client.submit("shop.charge", large)
        node.log.put_generation(Generation(ledger_version=6))
        assert len(node.log.find(client.submit("shop.charge", large).task_id)) == 1
