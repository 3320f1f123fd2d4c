"""Checks that the installed Celery has the parts that we use, although they are not of its public API."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import import_module
from typing import Final

from oncekeeper import ApplicationError

TESTED: Final = {"celery": (5, 7), "kombu": (5, 7), "billiard": (4, 3)}
"""The newest series of each library that the tests run. A test compares them with requirements.lock."""

PARTS: Final = {
    "celery.app.trace": "build_tracer task_has_custom setup_worker_optimizations send_postrun send_success",
    "celery.app.base": "Celery.set_current Celery.set_default",
    "celery._state": "_set_task_join_will_block",
    "celery.worker.request": (
        "Request._announce_revoked Request._already_revoked Request._already_cancelled Request.revoked "
        "Request.on_accepted Request.on_success Request.on_failure Request.on_timeout Request.reject "
        "Request.request_dict Request.execute_using_pool"
    ),
    "celery.worker.state": "task_ready should_stop should_terminate maybe_shutdown REVOKE_EXPIRES",
    "celery.worker.consumer": (
        "Consumer.update_strategies Consumer.bucket_for_task Consumer.reset_rate_limits "
        "Consumer.cancel_task_queue Mingle.compatible_transports Gossip.compatible_transports"
    ),
    "celery.worker.control": "Panel.data add_consumer nok",
    "celery.concurrency.base": "BasePool.apply_async BasePool.uses_semaphore BasePool.is_green BasePool._pool",
    "celery.beat": "ScheduleEntry._default_now Service.start",
    "kombu.message": "Message._decode",
    "billiard.common": "_should_have_exited",
    "billiard.pool": "soft_timeout_sighandler TimeoutHandler.on_hard_timeout",
}
"""By module: what we call, read or replace. A method that we override would otherwise go unused in silence."""


def check() -> list[str]:
    """Returns a warning for each library that is newer than the tested ones. Raises ApplicationError, which names
    the parts that are missing."""
    found = {name: str(import_module(name).__version__) for name in TESTED}
    if missing := list(_missing()):
        libraries = sorted({part.partition(".")[0] for part in missing})
        has = " and ".join(f"{name} {found[name]}" for name in libraries)
        raise ApplicationError(
            f"this release of Oncekeeper needs {', '.join(missing)}, which it does not find in {has}: "
            f"upgrade Oncekeeper, or {_install(*libraries)}"
        )
    return [
        f"this release of Oncekeeper was not tested with {name} {version}, and uses its private parts: "
        f"upgrade Oncekeeper, or {_install(name)}"
        for name, version in found.items()
        if tuple(map(int, re.findall(r"\d+", version)[:2])) > TESTED[name]
    ]


def _missing() -> Iterator[str]:
    for module, names in PARTS.items():
        for name in names.split():
            try:
                found: object = import_module(module)
                for word in name.split("."):
                    found = getattr(found, word)
            except ImportError, AttributeError:
                yield f"{module}.{name}"


def _install(*libraries: str) -> str:
    return "pip install " + " ".join(
        f'"{name}<{TESTED[name][0]}.{TESTED[name][1] + 1}"' for name in libraries
    )
