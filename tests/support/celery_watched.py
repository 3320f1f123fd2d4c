"""A Celery application for the tests of remote control, events and beat."""

import os

from celery import Celery, signals

from oncekeeper.celery import beat_runs
from tests.support.recorder import record, wait_for_file

app = Celery(broker="oncekeeper://")
app.conf.update(worker_concurrency=1, redbeat_redis_url=os.environ.get("WATCHED_REDIS"))
if every_s := int(os.environ.get("WATCHED_EVERY_S", "0")):
    app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": every_s}}


@app.task(name="note")
def note(text, until=""):
    record("notes", text)
    wait_for_file(until)
    return text.upper()


@app.task(name="fail")
def fail():
    raise ValueError("no such order")


@app.task(name="tell", bind=True)
def tell(self):
    self.send_event("task-told", text="from the pool")


@app.task(name="tick", bind=True)
def tick(self):
    record("ticks", self.request.id)


@signals.beat_init.connect
def on_beat(**_):
    record("signals", "beat_init")


@signals.beat_embedded_init.connect
def on_embedded_beat(**_):
    record("signals", "beat_embedded_init")


@signals.after_task_publish.connect(sender="tick")
def on_sent(headers, **_):
    record("sent", os.getpid(), headers["id"], beat_runs.current.get().key.rpartition("/")[2])
