"""A task of Celery that may run again after a doubt."""

from celery import Celery, Task, signals
from celery.backends.cache import CacheBackend
from celery.exceptions import Reject
from celery.worker.request import Request

from tests.support.adapted.deeds import MISHAPS, do, fail_if_planned


class Backend(CacheBackend):
    def _store_result(self, *args, **kwargs):
        fail_if_planned("backend")
        return super()._store_result(*args, **kwargs)


app = Celery(broker="oncekeeper://", backend=f"{__name__}:Backend+memory://")
app.conf.update(worker_pool="threads", task_acks_late=True)
MISHAPS["Reject"] = Reject


class OwnRequest(Request):
    def on_success(self, *args, **kwargs):
        super().on_success(*args, **kwargs)
        fail_if_planned("request")


class WithHooks(Task):
    Request = OwnRequest

    def on_success(self, *_):
        fail_if_planned("on_success")

    def after_return(self, *_):
        fail_if_planned("after_return")


app.task(name="do", base=WithHooks)(do)
signals.task_success.connect(lambda **_: fail_if_planned("signal"), weak=False)
signals.task_postrun.connect(lambda **_: fail_if_planned("teardown"), weak=False)
