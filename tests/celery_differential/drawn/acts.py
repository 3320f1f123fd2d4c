"""The acts of a case. Each begins and ends with idle workers that have their drawn slots and queues."""

from __future__ import annotations

import time
from bisect import bisect

from celery import chain

from tests.celery_differential.application import app
from tests.celery_differential.drawn.loads import send_load
from tests.celery_differential.drawn.stage import Stage


def load(on: Stage, worker: int, long_tasks: int, items: list) -> None:
    """Short tasks and canvases pass the long tasks that take some of a worker's slots."""
    held = on.begun(on.hold("long", on.queue("own", worker), long_tasks))
    send_load(on, "item", items)
    on.settle(but=held)
    on.release(*held)


def crowd(on: Stage, worker: int, growth: int, sends: bool) -> None:
    """One worker gets more tasks than it has slots. Only its own tasks wait."""
    if growth:
        on.see("grown", on.ask(worker, "pool_grow", growth))
    slots = on.case["slots"][worker] + growth
    held = on.hold("held", on.queue("own", worker), slots + 2, deed="send and hold" if sends else "hold")
    running = on.begun(held, slots)
    on.begun(
        [on.send(f"beside {each}", on.queue("own", each), "return") for each in on.workers if each != worker]
    )
    if on.case["pool"] != "solo":
        active = on.ask(worker, "broadcast", "active")
        on.see("only running tasks are active", {each["id"] for each in active} <= set(running))
    _drain(on, held, running)
    if growth:
        on.see("shrunk", on.ask(worker, "pool_shrink", growth))


def crowd_all(on: Stage) -> None:
    """No task of a shared queue waits while any worker has a free slot."""
    slots = sum(on.case["slots"])
    held = on.hold("held", on.queue("shared"), slots + 2, task="late")
    _drain(on, held, on.begun(held, slots))


def _drain(on: Stage, held: list[str], running: list[str]) -> None:
    on.look_at_connections()
    on.release(running[-1])
    on.begun(held, len(running) + 1)
    on.release(*held)
    on.settle()
    on.see("most at once", on.most_at_once(held))


def priorities(on: Stage, worker: int, sent: list) -> None:
    """Tasks wait together for a full worker, which then gets one free slot.

    Only long tasks keep the exact order, because short ones are claimed ahead (docs/reference/queues.md). The
    nodes remember a handler's length from earlier acts and cases, so this act has a handler of its own."""
    held = on.begun(on.hold("held", on.queue("own", worker), on.case["slots"][worker], task="long"))
    steps = {}  # by task
    for at, (kind, priority) in enumerate(sent):
        task = on.send(f"waiting {at}", on.queue(kind, worker), "take long", task="long", priority=priority)
        steps[task] = bisect(on.case["priority_steps"], priority or 0)
    queues = [on.queue(kind, worker) for kind in ("own", "second")]
    on.until("all wait", lambda: sum(map(on.length, queues)) == len(sent))
    time.sleep(1)  # nothing shows when the nodes have read them, and have offered them to each other
    on.release(held[0])
    on.see("order of the steps", [steps[each] for each in on.begun(list(steps))])
    on.release(*held)


def revoke(on: Stage, worker: int, when: str, id_kind: str, by: str, signal: object) -> None:
    queue = on.queue("own", worker)
    task = on.id("revoked", id_kind)

    def send(queue: str, *arguments: object) -> None:
        link = app.signature("echo", task_id=on.id("link"), queue=queue)
        on.send("revoked", queue, *arguments, kind=id_kind, link=link)

    def tell(**options: object) -> None:
        if by == "result":
            app.AsyncResult(task).revoke(**options)
            on.ask(worker, "broadcast", "revoke", {"task_id": []})  # a worker takes commands in their order
        else:
            on.ask(worker, "revoke", {"id": task, "list": [task], "tuple": (task,)}[by], **options)

    match when:
        case "before it is sent":
            tell()
            send(queue, "return")
        case "unserved":
            send(unserved := on.queue("unserved", worker), "return")
            tell()
            _serve_once(on, worker, unserved)
        case "waiting":
            held = on.begun(on.hold("held", queue, on.case["slots"][worker], task="late"))
            send(queue, "return")
            tell()
            on.release(*held)
        case "in a chain":
            first = app.signature(
                "early", ("return",), task_id=on.id("first"), queue=on.queue("unserved", worker)
            )
            chain(first, app.signature("echo", task_id=task, queue=queue)).delay()
            tell()
            _serve_once(on, worker, on.queue("unserved", worker))
        case "running":
            send(queue, "hold", "never")
            on.until("it is active", lambda: on.count(task, "run") and on.ask(worker, "broadcast", "active"))
            tell(terminate=True, signal=signal)
            on.until("it is revoked", lambda: on.count(task, "task_revoked"))
    on.send("next", queue, "return")


def _serve_once(on: Stage, worker: int, queue: str) -> None:
    on.see("added", on.ask(worker, "add_consumer", queue))
    on.settle()
    on.see("cancelled", on.ask(worker, "cancel_consumer", queue))
    on.until("it has left the queue", lambda: queue not in _queues_of(on, worker))


def _queues_of(on: Stage, worker: int) -> list[str]:
    return sorted(each["name"] for each in on.ask(worker, "broadcast", "active_queues"))


def control(on: Stage, worker: int, commands: list[str], rate: object) -> None:
    queue = on.queue("own", worker)
    if "questions" in commands:
        for question in ("ping", "registered", "reserved", "scheduled"):
            on.see(question, on.ask(worker, "broadcast", question))
        on.see("queues", _queues_of(on, worker))
        on.see("own command", on.ask(worker, "broadcast", "greet", {"name": "you"}))
    if "rate_limit" in commands:
        on.see("rate_limit", on.ask(worker, "rate_limit", "slowed", rate))
        for at in range(3):
            on.send(f"slowed {at}", queue, "return", task="slowed")
    if "time_limit" in commands:
        on.see("time_limit", on.ask(worker, "time_limit", "expecting", soft=400, hard=500.5))
        on.send("limited", queue, "describe", task="expecting")
    if "queues" in commands:
        on.send("in an added queue", added := on.queue("added", worker), "return")
        _serve_once(on, worker, added)
    if "purge" in commands:
        task = on.send("purged", purged := on.queue("purged"), "return")
        on.write_off(task)
        on.until("it waits", lambda: on.length(purged) == 1)
        with app.connection() as connection:
            on.see("purge", connection.default_channel.queue_purge(purged))
        if not on.is_on_redis:
            on.until("a worker has recorded it", lambda: on.count(task, "task_revoked"))


def restart(on: Stage, worker: int, how: str, id_kind: str, meanwhile: list) -> None:
    """The worker stops during a task, and forgets its revokes. Then a revoked id is used again."""
    queue = on.queue("own", worker)
    unserved = on.queue("unserved", worker)
    outlasting = on.send("sent before its revoke", unserved, "return")
    on.ask(worker, "revoke", [on.id("id of an old revoke", id_kind), outlasting])
    on.await_acknowledgements()
    (held,) = on.begun(on.hold("held", queue, 1))
    if on.case["pool"] != "solo":  # its loop stands still during a task
        on.await_acknowledgements()

    def signs_of_stops() -> int:
        return on.count(None, "worker_shutting_down") + on.count(None, "bootstep")

    before = signs_of_stops()
    if how == "shutdown":
        app.control.shutdown(destination=[on.hostname(worker)])
    else:
        on.signal(worker, how)
    if how == "SIGKILL":
        on.write_off(held)
    else:
        on.until("it stops", lambda: signs_of_stops() > before)
        on.release(held)
    on.see("exit code", on.exit_code(worker))
    send_load(on, "meanwhile", meanwhile)
    on.send("id of an old revoke", queue, "return", kind=id_kind)
    on.start(worker)
    _serve_once(on, worker, unserved)
