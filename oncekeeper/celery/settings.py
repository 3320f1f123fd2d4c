"""What becomes of each of Celery's settings, task options and signals. None is ignored in silence.

`celery worker` is Celery's own, so only what asks something of the broker matters to it: ``check_worker`` applies
the tables that end in BY_BROKER. Where Oncekeeper's processes host the tasks, ``check`` applies all tables:

    WORKS       Celery's own code or this adapter does what the setting says
    HARMLESS    it tunes something that does not exist here, and no task behaves differently without it
    WARNED      it has no effect, and a person may miss that; each node logs a warning when it starts
    REFUSED     tasks would not run as it says; the nodes do not start

The last two apply only to values that ask for something. tests/unit/oncekeeper/test_celery_settings.py fails if
Celery has a name that these tables lack.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Final

from celery import Celery, Task, signals
from celery.app.defaults import DEFAULTS
from celery.utils.imports import symbol_by_name

from oncekeeper import ApplicationError
from oncekeeper.celery import versions
from oncekeeper.celery.clients import SCHEME

WORKS: Final = {
    "result backends": """
        arangodb_* azureblockblob_* cache_* cassandra_* cosmosdbsql_* couchbase_* database_* elasticsearch_* gcs_*
        mongodb_* redis_* s3_* result_accept_content result_backend_* result_cache_max result_chord_*
        result_compression result_expires result_extended result_failure_expires result_serializer""",
    "the sender": """
        broker_url broker_host broker_pool_limit broker_pool_acquire_timeout enable_utc timezone
        security_* task_always_eager task_annotations task_compression task_create_missing_queues
        task_default_exchange task_default_priority task_default_queue task_default_routing_key
        task_eager_propagates task_inherit_parent_priority task_publish_retry task_publish_retry_policy
        task_repr_maxlevels task_routes task_serializer task_store_eager_result""",
    "the worker": """
        accept_content imports include task_acks_late task_allow_error_cb_on_chord_header task_default_rate_limit
        task_ignore_result task_remote_tracebacks task_retry_on_worker_lost task_soft_time_limit
        task_store_errors_even_if_ignored task_time_limit task_track_started worker_concurrency
        worker_deduplicate_successful_tasks worker_disable_rate_limits""",
    "beat.py, which refuses the schedulers and schedules that it cannot keep": """
        beat_cron_starting_deadline beat_max_loop_interval beat_schedule beat_scheduler""",
}
"""By who reads them."""

HARMLESS: Final = {
    "the URL names the cluster, and its client finds a node, uses TLS and connects again": """
        broker_channel_error_retry broker_connection_max_retries broker_connection_retry
        broker_connection_retry_on_startup broker_connection_timeout broker_failover_strategy broker_heartbeat
        broker_heartbeat_checkrate broker_login_method broker_password broker_port broker_use_ssl broker_user
        broker_vhost worker_cancel_long_running_tasks_on_connection_loss""",
    "they tune the former broker, as visibility_timeout does; only Redis's options for priorities are read": """
        broker_transport_options""",
    "every queue is durable, and has priorities and delays": """
        broker_native_delayed_delivery_queue_type task_create_missing_queue_type task_default_delivery_mode
        task_default_queue_type task_queue_max_priority worker_detect_quorum_queues""",
    "a node claims only the tasks that it is about to start, and delayed tasks wait in the log": """
        worker_disable_prefetch worker_enable_prefetch_count_reduction worker_eta_task_limit
        worker_prefetch_multiplier worker_timer_precision""",
    "a task that fails is a dead letter, and one with acks_late runs again if its process dies": """
        task_acks_on_failure task_reject_on_worker_lost""",
    "the cluster remembers revokes, and when each schedule has fired": """
        beat_schedule_filename beat_sync_every worker_state_db""",
    "the program that asks answers remote control itself, without queues": """
        beat_enable_remote_control beat_remote_control_max_tick_age control_* worker_enable_remote_control""",
    "they describe the queues of events and of rpc://, which do not exist": """
        event_* result_exchange result_exchange_type result_persistent""",
    "a node starts, watches and stops its processes, and lets running tasks finish": """
        worker_enable_soft_shutdown_on_idle worker_lost_wait worker_pool_putlocks worker_pool_restarts
        worker_pool_start_method worker_proc_alive_timeout worker_soft_shutdown_timeout""",
    "what tasks log or print goes to the node's log, in its format": """
        worker_hijack_root_logger worker_log_color worker_log_datefmt worker_log_format worker_redirect_stdouts
        worker_redirect_stdouts_level worker_task_log_datefmt worker_task_log_format""",
}
"""By the reason."""


@dataclass(frozen=True)
class SettingRule:
    """``text`` says what happens instead, or what to do. It applies to the values for which ``asks`` is true."""

    text: str
    asks: Callable[[Any], object] = bool


def _name(value: Any) -> str:
    """Returns a class, or its name in either of Celery's forms, as "module.Class"."""
    return f"{value.__module__}.{value.__name__}" if isinstance(value, type) else str(value).replace(":", ".")


def _pool(value: Any) -> str:
    """Returns "prefork" for each way to name that pool, and so on."""
    return _name(value).removeprefix("celery.concurrency.").removesuffix(".TaskPool")


def _queues(value: Any) -> list[Any]:
    return list(value.values() if isinstance(value, Mapping) else value or ())


def _is_broadcast(kind: str | None) -> bool:
    return kind not in (None, "direct", "topic")


def _has_broadcast(queues: Any) -> bool:
    return any(
        _is_broadcast(
            each.get("exchange_type") if isinstance(each, Mapping) else getattr(each.exchange, "type", None)
        )
        for each in _queues(queues)
    )


def _has_broker_rules(queues: Any) -> bool:
    harmless = {"x-max-priority", "x-queue-type", "x-queue-mode", "x-ha-policy"}
    for each in _queues(queues):
        fields = each if isinstance(each, Mapping) else each.as_dict()
        if set(fields.get("queue_arguments") or ()) - harmless or any(
            fields.get(name) for name in ("expires", "message_ttl", "max_length", "max_length_bytes")
        ):
            return True
    return False


_NO_EVENTS = SettingRule("no events are sent, so Flower shows nothing; use `celery worker`")
_BY_MEMORY = SettingRule(
    "a node replaces a process when it grows too large; see the node's setting memory_bytes_max"
)
_NO_REQUEUE = SettingRule(
    "a task that exceeds its time limit becomes a dead letter", lambda value: value is False
)
_TO_A_QUEUE = "use direct or topic exchanges; every task runs on one worker"
_NO_WORKER = "it is a part of Celery's worker; use `celery worker`, or remove it"

WARNED_BY_BROKER: Final = {
    "task_queues": SettingRule(
        "a queue has no expiry, greatest length or dead letter exchange", _has_broker_rules
    ),
}
WARNED: Final = WARNED_BY_BROKER | {
    "task_acks_on_failure_or_timeout": _NO_REQUEUE,
    "task_acks_on_timeout": _NO_REQUEUE,
    "task_send_sent_event": _NO_EVENTS,
    "worker_max_memory_per_child": _BY_MEMORY,
    "worker_max_tasks_per_child": _BY_MEMORY,
    "worker_pool": SettingRule(
        "tasks run in processes; for tasks that mostly wait, set worker_pool='threads'",
        lambda value: _pool(value) in ("gevent", "eventlet"),
    ),
    "worker_send_task_events": _NO_EVENTS,
}

REFUSED_BY_BROKER: Final = {
    "broker_read_url": SettingRule(
        f"workers read only from {SCHEME}; remove it",
        lambda value: value and not str(value).startswith(SCHEME),
    ),
    "broker_transport": SettingRule(
        "it overrides broker_url; remove it", lambda value: value not in (None, "oncekeeper")
    ),
    "broker_write_url": SettingRule(
        f"what follows a task is stored together with its end, so it must go to {SCHEME}; remove it",
        lambda value: value and not str(value).startswith(SCHEME),
    ),
    "result_backend": SettingRule(
        "rpc:// sends results through the broker; use a backend that stores them, such as a database or Redis",
        lambda value: _name(value).startswith(("rpc", "amqp", "celery.backends.rpc")),
    ),
    "task_create_missing_queue_exchange_type": SettingRule(_TO_A_QUEUE, _is_broadcast),
    "task_default_exchange_type": SettingRule(_TO_A_QUEUE, _is_broadcast),
    "task_protocol": SettingRule("remove it; Celery's default is 2", lambda value: int(value) != 2),
    "task_queues": SettingRule(_TO_A_QUEUE, _has_broadcast),
}
REFUSED: Final = REFUSED_BY_BROKER | {
    "worker_agent": SettingRule(_NO_WORKER),
    "worker_autoscaler": SettingRule(
        _NO_WORKER, lambda value: _name(value) != _name(DEFAULTS["worker_autoscaler"])
    ),
    "worker_consumer": SettingRule(
        _NO_WORKER, lambda value: _name(value) != _name(DEFAULTS["worker_consumer"])
    ),
    "worker_direct": SettingRule(
        "name a queue in the node's setting `queues`, and send the tasks to that queue"
    ),
    "worker_max_tasks_per_child": SettingRule(
        "a process runs many tasks; use `celery worker`", lambda value: value == 1
    ),
    "worker_pool": SettingRule(
        "use 'prefork' or 'threads'",
        lambda value: (
            _pool(value) not in ("prefork", "processes", "threads", "thread", "gevent", "eventlet", "solo")
        ),
    ),
    "worker_timer": SettingRule(_NO_WORKER),
}

OPTIONS_THAT_WORK: Final = """
    Request abstract acks_late backend default_retry_delay expires ignore_result max_retries name priority
    rate_limit request_stack resultrepr_maxsize retry_on_worker_lost serializer soft_time_limit store_eager_result
    store_errors_even_if_ignored throws time_limit track_started trail typing"""
"""Of a task. Those that ``Task`` does not declare, such as ``autoretry_for`` and ``queue``, are read by Celery's
decorator or sender, and work too. doubt.py and values.py read the options that Oncekeeper adds."""
HARMLESS_OPTIONS: Final = "acks_on_failure reject_on_worker_lost send_events"
WARNED_OPTIONS: Final = {"acks_on_failure_or_timeout": _NO_REQUEUE, "acks_on_timeout": _NO_REQUEUE}
_ON_THREADS: Final = {"soft_time_limit": SettingRule("as in Celery, it needs worker_pool='prefork'")}
REFUSED_OPTIONS: Final = {
    "Strategy": SettingRule(
        "each message must start one task, so that its end can be recorded; use Celery's own",
        lambda value: symbol_by_name(value) is not symbol_by_name(Task.Strategy),
    )
}

UNSENT_SIGNALS: Final = {
    "beat_embedded_init": "there is no beat process; use on_after_finalize",
    "beat_init": "there is no beat process; use on_after_finalize",
    "eventlet_pool_apply": "tasks do not run in eventlet",
    "eventlet_pool_postshutdown": "tasks do not run in eventlet",
    "eventlet_pool_preshutdown": "tasks do not run in eventlet",
    "eventlet_pool_started": "tasks do not run in eventlet",
    "heartbeat_sent": "ask a node's /v1/health instead",
    "task_rejected": "a message that cannot be read becomes a dead letter",
    "task_unknown": "a task that no node knows becomes a dead letter",
    "user_preload_options": "nodes do not read Celery's command line",
    "worker_before_create_process": "each process imports the application; use worker_process_init",
}
"""A receiver of one of these is warned of."""


def is_known(setting: str) -> bool:
    patterns = " ".join((*WORKS.values(), *HARMLESS.values(), *WARNED, *REFUSED)).split()
    return any(fnmatchcase(setting, pattern) for pattern in patterns)


def check_worker(celery: Celery) -> list[str]:
    """Returns the warnings for `celery worker`. Raises ApplicationError, which names all that is refused."""
    untested = versions.check()
    _refuse(celery, REFUSED_BY_BROKER)
    return [*untested, *_settings(celery.conf, WARNED_BY_BROKER, "has no effect")]


def check(celery: Celery) -> list[str]:
    """The same for an application whose tasks run in Oncekeeper's own processes."""
    conf = celery.conf
    untested = versions.check()
    steps = sorted(_name(step) for steps in celery.steps.values() for step in steps)
    _refuse(celery, REFUSED, *(f"the bootstep {each} is not supported: {_NO_WORKER}" for each in steps))
    unknown = [name for name in DEFAULTS if conf.get(name) != DEFAULTS[name] and not is_known(name)]
    return [
        *untested,
        *_settings(conf, WARNED, "has no effect"),
        *_options(celery, WARNED_OPTIONS, "has no effect"),
        *(_options(celery, _ON_THREADS, "has no effect") if "thread" in _pool(conf.worker_pool) else ()),
        *_receivers(),
        *(f"{name} may have no effect: it is newer than this release of Oncekeeper" for name in unknown),
    ]


def _refuse(celery: Celery, rules: Mapping[str, SettingRule], *others: str) -> None:
    verdict = "is not supported"
    if refused := [
        *_settings(celery.conf, rules, verdict),
        *_options(celery, REFUSED_OPTIONS, verdict),
        *others,
    ]:
        raise ApplicationError("\n".join(refused))


def _settings(conf: Any, rules: Mapping[str, SettingRule], verdict: str) -> Iterator[str]:
    for name, rule in rules.items():
        # By attribute, because Celery reads some of them from the environment. Values may hold passwords.
        if name in DEFAULTS and rule.asks(getattr(conf, name)):
            yield f"this value of {name} {verdict}: {rule.text}"


def _options(celery: Celery, rules: Mapping[str, SettingRule], verdict: str) -> Iterator[str]:
    for name, rule in rules.items():
        tasks = sorted(task.name for task in celery.tasks.values() if rule.asks(getattr(task, name, None)))
        if tasks:
            more = f" and {len(tasks) - 3} more" if len(tasks) > 3 else ""
            yield f"the option {name} of {', '.join(tasks[:3])}{more} {verdict}: {rule.text}"


def _receivers() -> Iterator[str]:
    for name, text in UNSENT_SIGNALS.items():
        for _, receiver in getattr(getattr(signals, name, None), "receivers", ()):
            function = receiver() if isinstance(receiver, weakref.ref) else receiver
            module = getattr(function, "__module__", "")
            if function is not None and not module.startswith(("celery.", "oncekeeper.celery.")):
                yield f"the signal {name} is never sent to {module}.{getattr(function, '__name__', '?')}: {text}"
