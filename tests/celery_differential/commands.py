"""Cases for remote control, the worker's options, and its shutdown."""

from __future__ import annotations

import re
import signal
import time
from contextlib import suppress
from pathlib import Path

from oncekeeper.chaos.harness.waiting import NotInTime
from tests.celery_differential.application import SCENE, app
from tests.celery_differential.observer import WAIT_S, Observer


def answers(on: Observer):
    stats = on.inspect.stats()[on.hostname]
    on.see(
        ping=on.inspect.ping(),
        registered=on.inspect.registered("rate_limit"),
        queues=sorted(on.inspect.active_queues()[on.hostname], key=lambda each: each["name"]),
        stats=[sorted(stats), stats["pid"] == on.worker.pid, stats["pool"].get("max-concurrency")],
        own=app.control.broadcast("greet", {"name": "you"}, reply=True, **on.asking),
    )


def is_probed(on: Observer):
    on.see(
        status=on.command("status", "-t", "5"),
        alive=on.command("inspect", "ping", "-d", on.hostname, "-t", "30"),
        absent=on.command("inspect", "ping", "-d", "absent@here"),
    )


def send_behind(on: Observer):
    """Sends a task to a busy worker, which has not run one of its kind. Gives the worker time to prefetch it."""
    task = on.send("return", task="expecting", part="waiting")
    with suppress(NotInTime):
        on.heard(task, "task-received", seconds=5)
    return task


def lists_its_tasks(on: Observer):
    def listed(kind):
        rows = getattr(on.inspect, kind)()[on.hostname]
        requests = (row.get("request", row) for row in rows)
        return sorted(
            [each["id"], each["name"], each["args"], each["acknowledged"], sorted(each)] for each in requests
        )

    running = [on.send("hold", "listed", part=part) for part in "ab"]
    for each in running:
        on.heard(each, "task-started")
    waiting = send_behind(on)
    try:
        on.see(active=listed("active"), reserved=listed("reserved"))
        on.see(query=on.inspect.query_task(running[0])[on.hostname][running[0]][0])
    finally:
        Path("listed").touch()
    on.ended(waiting)


def lists_delayed_tasks(on: Observer):
    on.send("return", eta="2100-01-01T00:00:00+00:00")
    (row,) = on.until("it is scheduled", lambda: on.inspect.scheduled()[on.hostname])
    on.see(
        scheduled=[
            row["eta"],
            sorted(row),
            sorted(row["request"]),
            row["request"]["id"],
            row["request"]["args"],
        ]
    )


def length_of(queue):
    with app.connection() as connection:
        return connection.default_channel.queue_declare(queue, durable=True, auto_delete=False).message_count


def purges(on: Observer):
    queue = f"{SCENE}.unserved"
    for part in "abc":
        on.send("return", part=part, queue=queue)
    on.until("three wait", lambda: length_of(queue) == 3)
    on.see(purge=on.command("purge", "-f", "-Q", queue), left=length_of(queue))


def changes_its_queues(on: Observer):
    queue = f"{SCENE}.added"
    task = on.send("return", queue=queue)
    on.see(added=app.control.add_consumer(queue, reply=True, **on.asking))
    on.ended(task)
    on.see(cancelled=app.control.cancel_consumer(queue, reply=True, **on.asking))
    on.ended(on.send("return", part="between"))
    on.send("return", queue=queue, part="left")
    on.until("it waits", lambda: length_of(queue) == 1)


def spreads(on: Observer, task="limited"):
    first = on.measured(on.send("time"))
    last = max(map(on.measured, [on.send("time", task=task, part=part) for part in "abcd"]))
    assert last - first > 1.9  # Celery may start the first two at once


def gets_a_rate_limit(on: Observer):
    on.see(reply=app.control.rate_limit("slowed", "60/m", reply=True, **on.asking))
    spreads(on, "slowed")


def sends_heartbeats(on: Observer):
    def fields():
        own = (each for each in on.events if each["hostname"] == on.hostname)
        return {each["type"]: sorted(each) for each in own if each["type"].startswith("worker-")}

    on.until("a heartbeat", lambda: "worker-heartbeat" in fields() and Path("heartbeat").exists())
    on.see(fields=fields())


def logs(on: Observer):
    on.reached(task := on.send("print"), "task_postrun")
    lines = [each for each in Path("log").read_text().splitlines() if task in each or "printed" in each]
    on.see(log=[re.sub(r"\d[\d.e-]*", "N", each) for each in lines])


def changes_its_child(*deeds):
    def case(on: Observer):
        pids = [on.measured(on.send(deed, part=str(at))) for at, deed in enumerate(deeds)]
        on.see(children=[pids.index(each) for each in pids])
        assert len(set(pids)) > 1

    return case


def keeps_order(how):
    def case(on: Observer):
        tasks = [on.signature("time", part=str(at), immutable=True) for at in range(12)]
        if how == "by a task":
            on.send("return", link=tasks)
        else:
            if how == "to a busy worker":
                on.reached(on.send("hold", "all are sent"))
            for each in tasks:
                each.delay()
            if how == "to a busy worker":
                Path("all are sent").touch()
        times = [on.measured(each.id) for each in tasks]
        on.see(order=sorted(range(len(tasks)), key=times.__getitem__))

    return case


def sorts(*sent):
    """``sent``: the queue and the priority of each task. They wait together for a busy worker."""

    def case(on: Observer):
        on.reached(on.send("hold", on.case, task="late"))  # Redis's worker prefetches nothing beside it
        tasks = [
            on.send("time", task="late", part=str(at), queue=f"{SCENE}{queue}", priority=priority)
            for at, (queue, priority) in enumerate(sent)
        ]
        queues = {f"{SCENE}{queue}" for queue, _ in sent}
        on.until("all wait", lambda: sum(map(length_of, queues)) == len(sent))
        time.sleep(1)  # nothing shows when a node has read them
        Path(on.case).touch()
        times = [on.measured(each) for each in tasks]
        on.see(order=sorted(range(len(tasks)), key=times.__getitem__))

    return case


def passes_tasks_that_poll(on: Observer):
    """The ids of the polling tasks are not compared, because their number of retries differs in each run."""
    polling = [app.send_task("early", ["poll", "polled"]).id for _ in range(6)]

    def polls():
        return sum(on.noted(each).count("run") for each in polling)

    on.until("they poll", lambda: polls() > 2 * len(polling))
    task = on.send("return")
    before = polls()
    try:
        on.until("it runs", lambda: "run" in on.noted(task) or polls() - before > 5 * len(polling))
        on.see(has_run="run" in on.noted(task))
    finally:
        Path("polled").touch()


def runs_beat(on: Observer):
    on.until("beat has sent a task", Path("ticked").exists)


def shuts_down(how, task="early"):
    """One task runs, and one waits behind it. A second worker takes what the first has left."""

    def case(on: Observer):
        running = on.reached(on.linked("hold", "stopping", task=task))
        on.heard(running, "task-started")
        waiting = send_behind(on)
        if how == "control":
            app.control.shutdown(destination=[on.hostname])
        else:
            on.worker.send_signal(how)
        if how != signal.SIGQUIT:
            on.reached(None, "bootstep stops")
            Path("stopping").touch()
        on.see(exit_code=on.worker.wait(WAIT_S), left=[on.state(running), on.state(waiting)])
        Path("stopping").touch()
        on.start()
        on.ended(waiting)
        if task == "late":
            on.until("it has run again", lambda: on.state(running) == "SUCCESS")

    return case


CONTROL = {
    "answers": answers,
    "is probed": is_probed,
    "lists its tasks": lists_its_tasks,
    "lists delayed tasks": lists_delayed_tasks,
    "purges": purges,
    "changes its queues": changes_its_queues,
    "has a rate limit": spreads,
    "gets a rate limit": gets_a_rate_limit,
    "sends heartbeats": sends_heartbeats,
    "logs": logs,
    "serves a routed queue": lambda on: on.ended(on.send("describe", task="routed")),
    "writes its pid": lambda on: on.see(is_right=int(Path("worker.pid").read_text()) == on.worker.pid),
}
