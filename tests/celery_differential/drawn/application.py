"""The application of the fixed scenes, with the settings of a drawn case and some more deeds."""

import gc
import json
import os
import time
from datetime import datetime
from hashlib import sha256
from pathlib import Path

from celery import signals
from celery.worker.control import control_command

from tests.celery_differential.application import DEEDS, act, app, hold

_TURN_S = 0.2

app.conf.update(json.loads(os.environ["ONCE_TEST_SETTINGS"]))


def send_back(task):
    """Sends a task to the queue from which this one came."""
    queue = task.request.delivery_info["routing_key"]
    return app.send_task("echo", ["sent"], task_id=f"{task.request.id}+child", queue=queue).id


DEEDS |= {
    "is due": lambda task: time.time() >= datetime.fromisoformat(task.request.eta).timestamp(),
    "send back": send_back,
    "send and hold": lambda task, flag: send_back(task) and hold(task, flag),
    "take long": lambda task: time.sleep(0.15),
}
app.task(name="long", bind=True, shared=False, acks_late=True)(act)


@control_command()
def collect_garbage(_):
    while gc.collect():  # one collection leaves a part of the result backends to the next
        pass
    return {"ok": "collected"}


def _end_of(task_id, retries):
    return f"ended {sha256(str(task_id).encode()).hexdigest()} {retries}"


@signals.task_postrun.connect
def mark_the_end(task, task_id, **_):
    Path(_end_of(task_id, task.request.retries)).touch()


@signals.task_prerun.connect
def await_the_try_before(task, task_id, **_):
    """On Redis a retry may end before the try that has sent it, whose state RETRY then stays for ever."""
    if task.request.retries:
        hold(task, _end_of(task_id, task.request.retries - 1))


@signals.worker_ready.connect
def hurry_on_redis(sender, **_):
    """There an idle loop sleeps for seconds before it acknowledges, which only makes the cases slow."""
    connection = sender.connection
    if connection.transport.driver_type != "redis":
        return
    if sender.hub is not None:
        sender.timer.call_repeatedly(_TURN_S, lambda: None)
    else:
        drain = connection.drain_events
        connection.drain_events = lambda **_: drain(timeout=_TURN_S)
