"""Each of Celery's settings works, is harmless, is warned of, or is refused by name."""

from __future__ import annotations

from collections import Counter
from fnmatch import filter as matching
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, Task, bootsteps, signals
from celery.app.defaults import DEFAULTS
from kombu import Queue
from kombu.common import Broadcast

from oncekeeper import ApplicationError
from oncekeeper.celery import settings

SENT_SIGNALS = """
    after_setup_logger after_setup_task_logger after_task_publish before_task_publish celeryd_after_setup
    celeryd_init import_modules setup_logging task_failure task_internal_error task_postrun task_prerun
    task_received task_retry task_revoked task_sent task_success worker_init worker_process_init
    worker_process_shutdown worker_ready worker_shutdown worker_shutting_down"""


def celery_with(**conf: Any) -> Celery:
    celery = Celery(set_as_current=False, broker="oncekeeper://")
    celery.conf.update(conf)
    return celery


def test_every_setting_of_celery_has_one_verdict() -> None:
    patterns = " ".join((*settings.WORKS.values(), *settings.HARMLESS.values())).split()
    verdicts = Counter(name for pattern in patterns for name in matching(DEFAULTS, pattern))
    verdicts.update({*settings.WARNED, *settings.REFUSED})
    assert verdicts == dict.fromkeys(DEFAULTS, 1)
    assert [pattern for pattern in patterns if not matching(DEFAULTS, pattern)] == []


def test_every_option_of_a_task_has_one_verdict() -> None:
    attributes = {
        name
        for name, value in vars(Task).items()
        if not (name.startswith("_") or callable(value) or hasattr(value, "__get__"))
    }
    options = attributes - {"from_config"} | {"backend"} | {name for name, _ in Task.from_config}
    known = f"{settings.OPTIONS_THAT_WORK} {settings.HARMLESS_OPTIONS}".split()
    assert sorted([*known, *settings.WARNED_OPTIONS, *settings.REFUSED_OPTIONS]) == sorted(options)


def test_every_signal_of_celery_is_sent_or_warned_of() -> None:
    known = [name for name, value in vars(signals).items() if isinstance(value, signals.Signal)]
    assert sorted([*SENT_SIGNALS.split(), *settings.UNSENT_SIGNALS]) == sorted(known)


def test_celerys_defaults_start_without_a_word() -> None:
    assert settings.check(celery_with()) == []


def test_the_settings_of_an_ordinary_django_project_start_and_what_they_lose_is_named() -> None:
    celery = Celery(set_as_current=False)
    written = SimpleNamespace(
        CELERY_BROKER_URL="oncekeeper://",
        CELERY_BROKER_TRANSPORT_OPTIONS={"visibility_timeout": 43_200},
        CELERY_BROKER_CONNECTION_RETRY_ON_STARTUP=True,
        CELERY_BROKER_USE_SSL={"ssl_cert_reqs": 0},
        CELERY_RESULT_BACKEND="redis://localhost",
        CELERY_TASK_ACKS_LATE=True,
        CELERY_TASK_REJECT_ON_WORKER_LOST=True,
        CELERY_TASK_TRACK_STARTED=True,
        CELERY_TASK_QUEUES=[Queue("mail", queue_arguments={"x-max-priority": 10})],
        CELERY_TASK_SEND_SENT_EVENT=True,
        CELERY_WORKER_HIJACK_ROOT_LOGGER=False,
        CELERY_WORKER_PREFETCH_MULTIPLIER=1,
        CELERY_WORKER_MAX_TASKS_PER_CHILD=1000,
    )
    celery.config_from_object(written, namespace="CELERY")
    assert settings.check(celery) == [
        "this value of task_send_sent_event has no effect: no events are sent, so Flower shows nothing; use "
        "`celery worker`",
        "this value of worker_max_tasks_per_child has no effect: a node replaces a process when it grows too "
        "large; see the node's setting memory_bytes_max",
    ]


REFUSED = {
    "broker_read_url": "redis://:secret@localhost",
    "broker_transport": "redis",
    "broker_write_url": "redis://:secret@localhost",
    "result_backend": "rpc://",
    "task_create_missing_queue_exchange_type": "fanout",
    "task_default_exchange_type": "headers",
    "task_protocol": 1,
    "task_queues": [Broadcast("all")],
    "worker_agent": "shop:Agent",
    "worker_autoscaler": "shop:Scaler",
    "worker_consumer": "shop:Consumer",
    "worker_direct": True,
    "worker_max_tasks_per_child": 1,
    "worker_pool": "shop:Pool",
    "worker_timer": "shop:Timer",
}
WARNED = {
    "task_acks_on_failure_or_timeout": False,
    "task_acks_on_timeout": False,
    "task_queues": {"mail": {"queue_arguments": {"x-message-ttl": 1000}}},
    "task_send_sent_event": True,
    "worker_max_memory_per_child": 200_000,
    "worker_max_tasks_per_child": 100,
    "worker_pool": "celery.concurrency.gevent:TaskPool",
    "worker_send_task_events": True,
}


def named(lines: list[str]) -> list[str]:
    return [line.split()[3] for line in lines if line.startswith("this value of ")]


def test_one_error_names_all_refused_settings_and_shows_no_password() -> None:
    with pytest.raises(ApplicationError) as raised:
        settings.check(celery_with(**REFUSED))
    assert named(str(raised.value).splitlines()) == list(settings.REFUSED)
    assert "secret" not in str(raised.value)


def test_each_setting_without_effect_is_warned_of() -> None:
    assert named(settings.check(celery_with(**WARNED))) == list(settings.WARNED)


def test_celerys_own_worker_is_told_only_of_what_the_broker_lacks() -> None:
    with pytest.raises(ApplicationError) as raised:
        settings.check_worker(celery_with(**REFUSED))
    assert named(str(raised.value).splitlines()) == [
        each for each in REFUSED if not each.startswith("worker_")
    ]
    assert named(settings.check_worker(celery_with(**WARNED))) == ["task_queues"]


def test_a_soft_time_limit_is_warned_of_only_on_threads() -> None:
    assert settings.check(celery_with(task_soft_time_limit=10)) == []
    (warning,) = settings.check(celery_with(task_soft_time_limit=10, worker_pool="threads"))
    assert warning.startswith("the option soft_time_limit of celery.")


def test_a_setting_is_also_found_under_its_old_name() -> None:
    celery = Celery(set_as_current=False)
    celery.config_from_object(SimpleNamespace(BROKER_URL="oncekeeper://", CELERY_WORKER_DIRECT=True))
    with pytest.raises(ApplicationError, match="worker_direct is not supported"):
        settings.check(celery)


def test_a_setting_that_the_tables_lack_is_warned_of(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(DEFAULTS, "worker_novelty", False)
    assert settings.check(celery_with()) == []
    assert settings.check(celery_with(worker_novelty=True)) == [
        "worker_novelty may have no effect: it is newer than this release of Oncekeeper"
    ]


def test_a_strategy_and_a_bootstep_are_refused_by_name() -> None:
    class Probe(bootsteps.StartStopStep):
        pass

    celery = celery_with()
    celery.steps["worker"].add(Probe)
    celery.task(name="shop.batch", Strategy="builtins:print", shared=False)(named)
    with pytest.raises(
        ApplicationError, match=r"(?s)option Strategy of shop\.batch is not.*bootstep \S+Probe is not"
    ):
        settings.check(celery)


def test_a_receiver_of_a_signal_that_is_never_sent_is_warned_of() -> None:
    def touch(**_: object) -> None: ...

    signals.heartbeat_sent.connect(touch)
    try:
        assert settings.check(celery_with()) == [
            f"the signal heartbeat_sent is never sent to {__name__}.touch: ask a node's /v1/health instead"
        ]
    finally:
        signals.heartbeat_sent.disconnect(touch)
