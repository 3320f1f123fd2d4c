"""A trace goes on from the program that submits a task to its handler."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, TraceState

from oncekeeper import App, current_task
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.tracing import trace_context, traced

exporter = InMemorySpanExporter()
app = App("shop", retries=1)
app.middleware(traced)


@app.task(on_doubt="rerun")
def charge(order_id: int) -> str:
    with trace.get_tracer("shop").start_as_current_span("bank"):
        if current_task().attempt == 1:
            raise OSError("busy")
    return "paid"


@pytest.fixture(scope="module", autouse=True)
def provider() -> Iterator[None]:
    made = TracerProvider()
    made.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(made)
    yield
    made.shutdown()


def spans() -> list[ReadableSpan]:
    found = exporter.get_finished_spans()
    exporter.clear()
    return sorted(found, key=lambda span: span.start_time or 0)


def test_each_attempt_is_a_child_of_the_span_that_submitted_the_task(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    with trace.get_tracer("web").start_as_current_span("POST /orders"):
        handle = oncekeeper_cluster.submit(charge, 7)
    assert handle.result() == "paid"
    request, first, first_bank, second, second_bank = spans()
    assert request.context is not None
    assert [each.name for each in (first, first_bank, second, second_bank)] == ["shop.charge", "bank"] * 2
    assert {each.context.trace_id for each in (first, second_bank) if each.context} == {
        request.context.trace_id
    }
    assert [each.parent.span_id for each in (first, second) if each.parent] == [request.context.span_id] * 2
    assert [each.parent == own.context for each, own in ((first_bank, first), (second_bank, second))] == [
        True
    ] * 2
    assert (first.status.is_ok, second.status.is_ok) == (False, True)
    assert (first.attributes or {})["error.type"] == "OSError"
    assert dict(second.attributes or {}) == {
        "messaging.system": "oncekeeper",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "default",
        "messaging.message.id": handle.id,
        "oncekeeper.attempt": 2,
    }


def span_with(*entries: tuple[str, str]) -> NonRecordingSpan:
    return NonRecordingSpan(SpanContext(1, 2, True, TraceFlags(TraceFlags.SAMPLED), TraceState(entries)))


@pytest.mark.parametrize("way", ["submit", "delayed", "outbox"])
def test_each_attempt_has_the_state_of_the_trace(
    oncekeeper_cluster: InMemoryCluster, tmp_path: Path, way: str
) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    shop = App("sampled", retries=1, outbox=engine)
    shop.middleware(traced)

    @shop.task(on_doubt="rerun")
    def ship() -> None:
        if current_task().attempt == 1:
            raise OSError("busy")

    oncekeeper_cluster.use(shop)
    oncekeeper_cluster.run()  # makes the table
    with trace.use_span(span_with(("ot", "th:8"), ("shop", "a b"))), engine.begin() as transaction:
        if way == "outbox":
            handle = ship.submit_in(transaction)
        else:
            handle = ship.options(delay="1h" if way == "delayed" else None).submit()
    handle.result()
    states = [each.context.trace_state.to_header() for each in spans() if each.context]
    assert states == ["ot=th:8,shop=a b"] * 2


def test_a_state_that_is_too_long_loses_whole_entries_and_long_ones_first() -> None:
    short = [(f"k{number}", "v" * 97) for number in range(6)]
    with trace.use_span(span_with(("long", "v" * 200), *short)):
        assert trace_context()[1] == ",".join(f"{key}={value}" for key, value in short[:5])


def test_a_task_that_was_submitted_outside_of_a_span_begins_a_trace(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    oncekeeper_cluster.submit(charge, 7).result()
    assert [each.parent is None for each in spans() if each.name == "shop.charge"] == [True, True]
