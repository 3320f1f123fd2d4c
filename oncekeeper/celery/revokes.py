"""Stores revokes, and looks them up.

Celery revokes an id, whose message may not exist yet: a retry, or a later step of a chain. So a revoke cannot
cancel a task. It is a task of its own, with the id in its key, and workers look for that key before they start a
task.

An application may use an id again, so a revoke counts only for what was sent before it. But the cluster keeps only
keys for long enough, and tells only whether it has one. So a revoke also stores *stamps*: a key for each of the
nested spans of time in which it came, from hours down to a millisecond. Releases up to 0.3 store no stamps, and
ignore them. Stamps and messages get their times from two programs, so a wrong clock moves that boundary.

A revoke by Celery's *stamped headers*, which have nothing to do with those stamps, has keys of its own kinds. In
place of an id, they have a name for a header and its value.
"""

from __future__ import annotations

import signal as os_signal
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from hashlib import blake2b
from typing import Any

import msgspec
from celery.platforms import signals
from kombu.utils.functional import maybe_list

from oncekeeper import Client
from oncekeeper.celery import stamped_headers
from oncekeeper.celery.names import APP, OWN, OWN_QUEUE, id_text_of

HANDLER = f"{OWN}revoke"
REVOKE = "revoke"
TERMINATE = "terminate"
INTERRUPT = "interrupt"
_OVERDUE = "overdue"
_STAMP = "stamp"
_BY_HEADER = "header-"  # before a kind
_SPAN_BITS = (24, 16, 8, 0)
"""A span has 2**bits milliseconds."""
_KEPT_MS = 35 * 86_400_000
_AHEAD_MS = 60_000  # how far the clock of a program that revokes may be ahead of a worker's
_AT_ONCE = 32  # keys in one look-up
_HARMLESS = ("CHLD", "CONT", "URG", "WINCH", "STOP", "TSTP", "TTIN", "TTOU")
"""The signals that do not end a process (signal(7))."""


def revoke(client: Client, task_ids: Any, terminate: bool, signal: str | int | None) -> list[str]:
    """Stores the revoke durably, and returns the ids."""
    ids = ids_in(task_ids)
    _store_revokes(client, ids, _kinds(terminate, signal), tells_backend=True)
    return ids


def revoke_by_headers(
    client: Client, names: Sequence[str], terminate: bool, signal: str | int | None
) -> None:
    """Stores the revoke durably. ``names``: from ``stamped_headers.names_in_revoke``."""
    kinds = [_BY_HEADER + each for each in _kinds(terminate, signal)]
    _store_revokes(client, names, kinds, tells_backend=False)


def _store_revokes(client: Client, ids: Sequence[str], kinds: Sequence[str], tells_backend: bool) -> None:
    now_ms = time.time_ns() // 1_000_000
    tasks: dict[str, dict[str, str]] = {}  # by their keys
    for each in ids:
        for kind in kinds:
            stamp = {"id": each, "kind": _STAMP}
            body = {"id": each, "kind": kind} if tells_backend else stamp
            tasks[_key(kind, each)] = body
            tasks[_key(f"{kind}-stamped", each)] = stamp
            for bits in _SPAN_BITS:
                # The last one runs also if the id was revoked before, and tells the result backend.
                tasks[_stamp(kind, each, bits, now_ms >> bits)] = stamp if bits else body
    _store(client, tasks)


def _kinds(terminate: bool, signal: str | int | None) -> list[str]:
    return [REVOKE, *(_kinds_of(signal) if terminate else ())]


def ids_in(given: Any) -> list[str]:
    """Returns the texts of the ids in an argument of remote control."""
    return [id_text_of(each) for each in maybe_list(given, scalars=(str, bytes)) or ()]


def _kinds_of(signal: str | int | None) -> list[str]:
    """Returns what the signal does to a hosted task. Celery's own worker sends the signal itself."""
    try:
        name = os_signal.Signals(signals.signum(signal or "TERM")).name.removeprefix("SIG")
    except TypeError, AttributeError, ValueError:
        return []  # Celery's worker logs that there is no such signal, and only revokes the id
    if name == "USR1":
        return [INTERRUPT]
    return [] if name in _HARMLESS else [TERMINATE]


def is_stamp(handler: str, body: bytes) -> bool:
    """Whether the task exists only for its key, so that nothing needs to run it."""
    return handler == f"{APP}.{HANDLER}" and body.endswith(b'"kind":%s}' % msgspec.json.encode(_STAMP))


def exists(client: Client, kind: str, task_id: str, since: datetime | None, before_s: float = 0) -> bool:
    """Returns whether the id was revoked at ``since`` or later; without ``since``, at any time. A revoke in the
    ``before_s`` before that counts while the log has it, so that a new task needs no question to a node."""
    unstamped = _key(kind, task_id)
    if since is None:
        return _has_any(client, [unstamped], None)
    now_ms = time.time_ns() // 1_000_000
    first_ms = max(round((since.timestamp() - before_s) * 1000), now_ms - _KEPT_MS)
    last_ms = max(first_ms, now_ms) + _AHEAD_MS

    def has_any(bits: int, spans: Iterable[int]) -> bool:
        keys = [_stamp(kind, task_id, bits, span) for span in spans]
        return any(_has_any(client, keys[at : at + _AT_ONCE], since) for at in range(0, len(keys), _AT_ONCE))

    def is_stamped(levels: Sequence[int], until_ms: int) -> bool:
        """Only the span that has ``first_ms`` needs a closer look. A stamp in any later span counts."""
        bits, *finer = levels
        span = first_ms >> bits
        if has_any(bits, [span]) and (
            not finer or is_stamped(finer, min(until_ms, ((span + 1) << bits) - 1))
        ):
            return True
        return has_any(bits, range(span + 1, (until_ms >> bits) + 1))

    # Nearly all ids were never revoked, and need only this look-up.
    widest = _SPAN_BITS[0]
    spans = range(first_ms >> widest, (last_ms >> widest) + 1)
    if not _has_any(client, [unstamped, *(_stamp(kind, task_id, widest, each) for each in spans)], since):
        return False
    return is_stamped(_SPAN_BITS, last_ms) or not _has_any(client, [_key(f"{kind}-stamped", task_id)], None)


def exists_by_headers(
    client: Client, kind: str, headers: Mapping[str, Any], since: datetime | None, before_s: float = 0
) -> bool:
    """Like ``exists``, for the stamped ones among a message's ``headers``. Without any, it looks nothing up."""
    names = stamped_headers.names_of_task(headers)
    return any(exists(client, _BY_HEADER + kind, each, since, before_s) for each in names)


def store_overdue(client: Client, attempt: str) -> None:
    """Revokes only the attempt after this one, which was killed at its hard time limit."""
    _store(client, {_key(_OVERDUE, attempt): {"id": attempt, "kind": _OVERDUE}})


def was_overdue(client: Client, attempt: str, since: datetime | None) -> bool:
    return _has_any(client, [_key(_OVERDUE, attempt)], since)


def _store(client: Client, tasks: dict[str, dict[str, str]]) -> None:
    client.submit_many(f"{APP}.{HANDLER}", tasks.values(), keys=list(tasks), queue=OWN_QUEUE, submit_now=True)


def _has_any(client: Client, keys: Sequence[str], since: datetime | None) -> bool:
    return client._has_any_key(keys, OWN_QUEUE, since)


def _stamp(kind: str, task_id: str, bits: int, span: int) -> str:
    return _key(f"{kind}-{bits}-{span}", task_id)


def _key(kind: str, task_id: str) -> str:
    return f"{kind}/{task_id if len(task_id) <= 100 else blake2b(task_id.encode()).hexdigest()}"
