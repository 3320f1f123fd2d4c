"""The ways in which a task can end. Each case returns when its task has ended."""

from __future__ import annotations

from pathlib import Path

from celery import chord, group

from tests.celery_differential.application import app
from tests.celery_differential.observer import Observer


def ends(*arguments, **options):
    return lambda on: on.ended(on.linked(*arguments, **options))


def reaches(what, *arguments, **options):
    return lambda on: on.reached(on.linked(*arguments, **options), what)


def chained(deed):
    def case(on: Observer):
        steps = on.signature(deed) | on.signature(task="echo", part="2") | on.signature(task="echo", part="3")
        on.ended(steps.delay().id)

    return case


def joined(deed, **options):
    def case(on: Observer):
        # The last member sends the callback, so it must be the same one each time.
        members = [on.signature("return", 1, part="first"), on.signature(deed, countdown=2, **options)]
        on.ended(chord(members, on.signature(task="echo", part="body")).delay().id)

    return case


def fails_in_a_group(on: Observer):
    errbacks = [on.signature(task="echo", part=f"errback {at}") for at in range(42)]
    members = [
        on.signature("raise", part=str(at), immutable=True).on_error(each) for at, each in enumerate(errbacks)
    ]
    chord([on.signature("return")], group(members)).delay()
    for each in errbacks:
        on.ended(each.id)


def sends_a_child(on: Observer):
    on.send("send")
    on.ended(on.id("+child"))


def reports_progress(on: Observer):
    task = on.send("progress", "seen")
    on.until("it has reported", lambda: on.state(task) == "PROGRESS")
    on.see(progress=app.AsyncResult(task).info)
    Path("seen").touch()
    on.ended(task)


def is_revoked(on: Observer):
    on.see(reply=app.control.revoke(on.id(), reply=True, **on.asking))
    on.reached(on.linked("return"), "task_revoked")


def is_revoked_by_stamp(on: Observer):
    app.control.broadcast("revoke_by_stamped_headers", {"headers": {"batch": "7"}}, reply=True, **on.asking)
    (signature := on.signature("return")).stamp(batch="7")
    on.reached(signature.delay().id, "task_revoked")


def terminated(signal, **options):
    def case(on: Observer):
        task = on.reached(on.linked("hang in C", **options))
        on.heard(task, "task-started")
        app.control.revoke(task, terminate=True, signal=signal, reply=True, **on.asking)
        on.reached(task, "task_revoked")
        on.ended(on.send("return", part="next"))

    return case


IN_ANY_POOL = {
    "returns": ends("return", {"a": [1, None]}),
    "raises": ends("raise"),
    "retries": ends("once", "retry"),
    "is ignored": reaches("task_postrun", "ignore"),
    "has expired": reaches("task_revoked", "return", expires=-1),
    "chain": chained("return"),
    "sends a child": sends_a_child,
    "reads its request": ends("describe", headers={"tenant": 7}, priority=3, shadow="other", time_limit=500),
    "returns late": ends("return", 1, task="late"),
    "raises late": ends("raise", task="late"),
    "raises unacknowledged": ends("raise", task="unacked"),
    "raises as expected": ends("raise", task="expecting"),
    "has wrong arguments": lambda on: on.ended(app.send_task("echo", [1, 2], task_id=on.id()).id),
    "keeps no result": reaches("task_postrun", "return", 1, task="silent"),
    "returns no JSON": ends("return no JSON"),
    "its hook raises": reaches("task_postrun", "return", "break the hook"),
    "retries later": ends("once", "retry", 0.5, task="late"),
    "retries too often": ends("retry"),
    "retries by itself": ends("once", "raise", task="autoretrying"),
    "is rejected": reaches("task_postrun", "reject", False, task="late"),
    "is requeued": ends("once", "reject", True, task="late"),
    "is requeued too late": reaches("task_postrun", "once", "reject", True),
    "is replaced": ends("replace"),
    "is revoked": is_revoked,
    "is revoked by a stamp": is_revoked_by_stamp,
    "is delayed": ends("return", countdown=0.5),
    "is compressed": ends("return", "small", compression="zlib"),
    "is unknown": lambda on: on.linked(task="unknown"),
    "is not accepted": lambda on: on.send("return", serializer="pickle"),
    "was added at the start": ends("return", task="added"),
    "reports progress": reports_progress,
    "broken chain": chained("raise"),
    "chord": joined("return"),
    "broken group": fails_in_a_group,
    "broken chord": joined("raise"),
}
IN_A_PROCESS = {
    "soft limit": ends("hold", "never", soft_time_limit=1),
    "soft limit caught": ends("catch", soft_time_limit=1),
    "hard limit": ends("hang in C", time_limit=1),
    "hard limit late": ends("hang in C", time_limit=1, task="late"),
    "hard limit in a chord": joined("hang in C", time_limit=1),
    "is terminated": terminated("SIGKILL"),
    "is terminated late": terminated("SIGKILL", task="late"),
    "exits": ends("exit"),
    "dies": ends("die"),
    "dies late": ends("once", "die", task="late"),
    "dies and is requeued": ends("once", "die", task="requeuing"),
    "dies and is retried": ends("once", "die", task="retrying_lost"),
}
