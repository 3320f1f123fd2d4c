"""The application under comparison. Its notes and flags are files in the current folder."""

import ctypes
import json
import os
import signal
import sys
import threading
import time
from functools import partial
from pathlib import Path

from billiard.process import current_process
from celery import Celery, Task, bootsteps, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.worker.control import inspect_command

SCENE = Path.cwd().name
"""Scenes share their broker, so this name is in those of their queues, tasks and workers."""


def note(task_id, what, *details):
    if current_process().name != "MainProcess":
        place = "child"
    else:
        place = "main" if threading.current_thread() is threading.main_thread() else "thread"
    with open("notes", "a") as file:
        file.write(json.dumps([task_id, place, " ".join(map(str, (what, *details)))], default=str) + "\n")


class Hooked(Task):
    def before_start(self, task_id, args, kwargs):
        note(task_id, "before_start")

    def on_success(self, value, task_id, args, kwargs):
        note(task_id, "on_success")
        if value == "break the hook":
            raise LookupError(value)

    def on_retry(self, error, task_id, *_):
        note(task_id, "on_retry", type(error).__name__)

    def on_failure(self, error, task_id, *_):
        note(task_id, "on_failure", type(error).__name__)

    def after_return(self, state, value, task_id, *_):
        note(task_id, "after_return", state)


class WorkerStep(bootsteps.StartStopStep):
    requires = ("celery.worker.components:Pool",)

    def start(self, parent):
        note(None, "bootstep starts in", type(parent).__name__)

    def stop(self, parent):
        note(None, "bootstep stops in", type(parent).__name__)


class ConsumerStep(WorkerStep):
    requires = ("celery.worker.consumer.tasks:Tasks",)


app = Celery("compared", task_cls=Hooked)
app.conf.update(
    broker_url=os.environ.get("ONCE_TEST_BROKER", "memory://"),
    result_backend=os.environ.get("ONCE_TEST_BACKEND"),
    task_default_queue=SCENE,
    task_routes={"routed": {"queue": f"{SCENE}.mail"}},
    task_send_sent_event=True,
    task_track_started=True,
    worker_lost_wait=1,
    worker_proc_alive_timeout=120,
    beat_schedule={"tick": {"task": "tick", "schedule": 1, "options": {"task_id": "tick"}}},
)
app.conf.broker_transport_options = {
    "steps": {"priority_steps": [0, 2, 5]},
    "ranks": {"queue_order_strategy": "priority"},
    "sorted": {"queue_order_strategy": "sorted"},
}.get(SCENE, {})
app.steps["worker"].add(WorkerStep)
app.steps["consumer"].add(ConsumerStep)


def hear(name, /, sender=None, signal=None, **told):
    request = told.get("request") or getattr(sender, "request", None)
    headers = told.get("headers") or getattr(told.get("message"), "headers", {})
    task_id = told.get("task_id") or headers.get("id") or getattr(request, "id", None)
    values = [f"{key}={told[key]}" for key in ("state", "terminated", "expired", "sig", "how") if key in told]
    note(task_id, name, *values, *([type(told["exception"]).__name__] if "exception" in told else []))


if "worker" in sys.argv:
    for name, each in vars(signals).items():
        if isinstance(each, signals.Signal) and name not in ("setup_logging", "heartbeat_sent"):
            each.connect(partial(hear, name), weak=False)
    signals.heartbeat_sent.connect(lambda **_: Path("heartbeat").touch(), weak=False)
    signals.celeryd_init.connect(lambda **_: app.task(name="added", bind=True)(act), weak=False)


@inspect_command()
def greet(state, name):
    return {"ok": f"hello {name}"}


def hold(task, flag):
    while not Path(flag).exists():
        time.sleep(0.02)


def poll(task, flag):
    time.sleep(0.1)
    if not Path(flag).exists():
        task.retry(countdown=0.05, max_retries=10_000)


def catch_soft_limit(task):
    try:
        hold(task, "never")
    except SoftTimeLimitExceeded:
        return "caught"


def hang_in_c(task):
    """Locks a mutex twice, and keeps the GIL. So no thread and no signal handler of Python runs again."""
    mutex = ctypes.create_string_buffer(64)
    for _ in range(2):
        ctypes.PyDLL(None).pthread_mutex_lock(mutex)


def throw(error):
    raise error


def describe(task):
    fields = "args kwargs retries root_id parent_id hostname timelimit shadow tenant called_directly is_eager"
    found = {name: getattr(task.request, name, None) for name in fields.split()}
    delivery = task.request.delivery_info
    return found | {name: delivery[name] for name in ("exchange", "routing_key", "priority")}


def grow(task):
    app.ballast = b"x" * 300_000_000
    return os.getpid()


def only_once(task, deed, *arguments):
    if Path(task.request.id).exists():
        return ["again", task.request.retries, bool(task.request.delivery_info["redelivered"])]
    Path(task.request.id).touch()
    return DEEDS[deed](task, *arguments)


DEEDS = {
    "return": lambda task, value=None: value,
    "raise": lambda task: throw(KeyError("broken")),
    "retry": lambda task, after=0: task.retry(exc=OSError("busy"), countdown=after, max_retries=2),
    "ignore": lambda task: throw(Ignore()),
    "reject": lambda task, requeue: throw(Reject("no", requeue)),
    "replace": lambda task: task.replace(app.signature("echo", ["replaced"])),
    "send": lambda task: app.send_task("early", ["describe"], task_id=f"{task.request.id}+child").id,
    "progress": lambda task, flag: task.update_state(state="PROGRESS", meta={"done": 1}) or hold(task, flag),
    "return no JSON": lambda task: object,
    "exit": lambda task: sys.exit(3),
    "die": lambda task: os.kill(os.getpid(), signal.SIGKILL),
    "hang in C": hang_in_c,
    "print": lambda task: print("printed by a task"),
    "pid": lambda task: os.getpid(),
    "time": lambda task: time.time(),
    "catch": catch_soft_limit,
    "describe": describe,
    "grow": grow,
    "hold": hold,
    "poll": poll,
    "once": only_once,
}


def act(self, deed, *arguments):
    note(self.request.id, "run")
    return DEEDS[deed](self, *arguments)


for name, options in {
    "early": {},
    "routed": {},
    "slowed": {},
    "late": {"acks_late": True},
    "requeuing": {"acks_late": True, "reject_on_worker_lost": True},
    "unacked": {"acks_late": True, "acks_on_failure_or_timeout": False},
    "retrying_lost": {"retry_on_worker_lost": True, "default_retry_delay": 0},
    "autoretrying": {"autoretry_for": (KeyError,), "default_retry_delay": 0},
    "expecting": {"throws": (KeyError,)},
    "silent": {"ignore_result": True},
    "limited": {"rate_limit": "60/m"},
}.items():
    app.task(name=name, bind=True, shared=False, **options)(act)


@app.task(name="echo", shared=False)
def echo(value):
    return value


@app.task(name="inline_errback", shared=False)
def inline_errback(request, error, traceback):
    """Celery calls an errback with these parameters at once, and sends no message."""
    note(request.id, "inline_errback", type(error).__name__)


@app.task(name="tick", shared=False)
def tick():
    Path("ticked").touch()
