"""Makes and sends the tasks and canvases that drawing.py has described."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

from celery import chain, chord, group

from tests.celery_differential.application import app, note
from tests.celery_differential.drawn.stage import Stage

VALUES = {
    "number": 1.5,
    "text": "für \u2028 日本 \0",
    "nested": {"a": [1, None, {"b": (True,)}]},
    "large number": 2**70,
    "time": datetime(2030, 1, 2, 3, 4, 5, tzinfo=UTC),
    "uuid": UUID(int=7),
    "decimal": Decimal("1.10"),
    "bytes": b"\xff\x00",
    "long text": "x" * 5000,
}
DEEDS = {
    "retry once": ("once", "retry"),
    "retry later": ("once", "retry", 0.2),
    "retry too often": ("retry",),
    "autoretry": ("once", "raise"),
    "requeue": ("once", "reject", True),
}
"""The arguments of the deeds that the application does not have by that name."""


def _in(seconds: float) -> datetime:
    return datetime.now(UTC) + timedelta(seconds=seconds)


def _options_of(drawn: dict) -> dict:
    options = dict(drawn)
    if delay := options.pop("delay", None):
        options |= {
            "whole seconds": {"countdown": 1},
            "seconds": {"countdown": 0.3},
            "time in UTC": {"eta": _in(0.5)},
            "time in a zone": {"eta": _in(0.5).astimezone(ZoneInfo("Asia/Kolkata"))},
            "time as text": {"eta": _in(0.5).isoformat()},
            "past time": {"eta": _in(-60)},
        }[delay]
    if expires := options.get("expires"):
        kinds = {"seconds": 3600.5, "whole seconds": 3600, "time": _in(3600), "past time": _in(-60)}
        options["expires"] = kinds[expires]
    return options


def _signature(on: Stage, part: str, drawn: dict, is_alone: bool):
    deed = drawn["deed"]
    options = _options_of(drawn["options"])
    task_id = on.id(part, drawn["id"])
    task = "late" if drawn["is_late"] or deed == "requeue" else "early"
    arguments = DEEDS.get(deed, (deed,))
    if deed == "return":
        arguments = (
            ("is due",) if "delay" in drawn["options"] and is_alone else (deed, VALUES[drawn["value"]])
        )
    if deed == "autoretry":
        task = "autoretrying"
    if deed == "requeue" and drawn["options"].get("expires") != "past time":
        note(task_id, "requeues")
    if not isinstance(task_id, str):
        task = "silent"  # Celery's result backends take only texts
    queue = on.queue(drawn["queue"])
    route = app.amqp.queues[queue] if drawn["route"] == "object" and is_alone else queue
    return app.signature(task, arguments, task_id=task_id, queue=route, immutable=True, **options)


def send_load(on: Stage, name: str, items: list) -> None:
    for at, (shape, tasks) in enumerate(items):
        _canvas(on, f"{name} {at} {shape}", shape, tasks).apply_async()


def _canvas(on: Stage, name: str, shape: str, tasks: list):
    def echo(part, *arguments):
        return app.signature(
            "echo", arguments, task_id=on.id(f"{name} {part}"), queue=on.queue(tasks[0]["queue"])
        )

    members = [_signature(on, f"{name} {at}", each, len(tasks) == 1) for at, each in enumerate(tasks)]
    match shape:
        case "linked":
            members[0].link(echo("link"))
            members[0].link_error(echo("errback"))
            members[0].link_error(app.signature("inline_errback"))
        case "chain":
            return chain(*members, echo("last"))
        case "group":
            return group(members)
        case "chord":
            return chord(members, echo("body"))
        case "chord in a chain":
            return chain(echo("first", 1), chord(members, echo("body")), echo("last"))
    return members[0]
