"""A task that Celery's main process drops does not stay claimed."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from celery import Celery
from celery.worker.request import Request

from oncekeeper.celery.message import CeleryCall, message_of
from oncekeeper.worker.celery.delivery import Delivery, delivered


def test_an_expired_task_goes_back_if_the_result_backend_is_down():
    app = Celery(set_as_current=False)

    @app.task(name="job", shared=False, lazy=False)
    def task() -> None: ...

    task.backend = Mock(mark_as_revoked=Mock(side_effect=ConnectionError))
    call = CeleryCall(id="unrecorded", celery={"headers": {"expires": "2020-01-01T00:00:00+00:00"}})
    message = message_of("job", call, None)
    message.channel = Mock(Delivery, is_in_pool=False, is_valid=True, recording=nullcontext)
    with pytest.raises(ConnectionError):
        delivered(Request)(message, app=app, task=task).revoked()
    message.channel.end.assert_called_once_with()
