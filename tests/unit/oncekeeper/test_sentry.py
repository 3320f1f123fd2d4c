"""The lines for Sentry in docs/guides/workers.md report each failure with its task."""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ClassVar

import pytest
import sentry_sdk
from sentry_sdk.envelope import Envelope

from oncekeeper import App, CurrentTask
from oncekeeper.chaos.testing import InMemoryCluster
from tests.support.docs import examples

app = App("shop", retries=1, retry_delay=0)


@app.task(on_doubt="rerun")
def charge(order_id: int) -> None:
    sentry_sdk.capture_message("the bank is slow")
    raise ConnectionError("the bank is closed")


@app.task(retries=0)
def charge_all() -> list[str]:
    done: list[str] = []
    thread = threading.Thread(target=done.append, args=("thread",))
    thread.start()
    thread.join()
    with ThreadPoolExecutor() as pool:
        pool.submit(done.append, "pool").result(timeout=10)
    return done


class Kept(sentry_sdk.Transport):
    events: ClassVar[list[Any]] = []

    def capture_envelope(self, envelope: Envelope) -> None:
        self.events.append(envelope.get_event())


@pytest.fixture
def reported(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    (code,) = (each for each in examples("guides/workers.md", "python") if "sentry" in each)
    names = {"app": app, "sentry_sdk": sentry_sdk, "os": os, "CurrentTask": CurrentTask, "Iterator": Iterator}
    exec(code, names)
    monkeypatch.setenv("SENTRY_DSN", "https://key@sentry.example/1")
    monkeypatch.setattr(sentry_sdk, "init", functools.partial(sentry_sdk.init, transport=Kept))
    app.start_hooks[0]()
    yield Kept.events
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


def test_each_failed_attempt_is_reported_with_its_task(
    reported: list[Any], oncekeeper_cluster: InMemoryCluster
) -> None:
    handle = oncekeeper_cluster.submit(charge, 7)
    oncekeeper_cluster.run_until_settled(handle)
    told = [event.get("message") or event["exception"]["values"][0]["value"] for event in reported]
    assert told == ["the bank is slow", "the bank is closed"] * 2
    assert {(event["transaction"], event["tags"]["task"]) for event in reported} == {
        ("shop.charge", handle.id)
    }


@pytest.mark.nightly
def test_threads_of_handlers_run_beside_the_threading_integration(
    reported: list[Any], oncekeeper_cluster: InMemoryCluster
) -> None:
    """Both replace ``Thread.start``, and the method ``run`` of each thread."""
    assert oncekeeper_cluster.submit(charge_all).result() == ["thread", "pool"]
