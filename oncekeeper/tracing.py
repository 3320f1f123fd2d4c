# Public: programs import this module by its name.
"""Continues OpenTelemetry traces from the program that submits a task to the handler that runs it.

``submit`` stores the current span with the task. ``traced`` is a middleware that makes a span for each
attempt, as a child of the stored span.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from oncekeeper.context import CurrentTask
from oncekeeper.message.envelope import TRACESTATE_CHARS_MAX

_LONG_ENTRY_CHARS = 128


def trace_context() -> tuple[str, str]:
    """Returns ``traceparent`` and ``tracestate`` of the current span, as W3C defines them; "" if there is none."""
    trace: Any = sys.modules.get("opentelemetry.trace")  # a program that has not imported it has no span
    if trace is None or not (span := trace.get_current_span().get_span_context()).is_valid:
        return "", ""
    parent = f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"
    return parent, _shortened([f"{key}={value}" for key, value in (span.trace_state or {}).items()])


def _shortened(entries: list[str]) -> str:
    """Joins the entries. If they are too long, drops whole entries: first the long ones, then those at the end."""
    while len(state := ",".join(entries)) > TRACESTATE_CHARS_MAX:
        long = [at for at, each in enumerate(entries) if len(each) > _LONG_ENTRY_CHARS]
        del entries[long[-1] if long else -1]
    return state


def traced(task: CurrentTask) -> Iterator[None]:
    """A middleware: ``app.middleware(traced)``. Needs the package opentelemetry-api."""
    from opentelemetry.trace import SpanKind, get_tracer
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    parent = TraceContextTextMapPropagator().extract(
        {"traceparent": task.traceparent, "tracestate": task.tracestate}
    )
    about: dict[str, str | int] = {
        "messaging.system": "oncekeeper",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": task.queue,
        "messaging.message.id": task.id_text,
        "oncekeeper.attempt": task.attempt,
    }
    with get_tracer("oncekeeper").start_as_current_span(
        task.handler, context=parent, kind=SpanKind.CONSUMER, attributes=about
    ) as span:
        try:
            yield
        except Exception as error:
            kind = type(error)
            span.set_attribute(
                "error.type", f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")
            )
            raise
