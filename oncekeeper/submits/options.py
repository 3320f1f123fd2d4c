"""The options of a submit: as programs give them, and as the tasks are stored."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from datetime import datetime
from typing import Any, Literal, TypedDict

import msgspec

from oncekeeper.conversion.flags import as_flag
from oncekeeper.conversion.warning_level import users_level
from oncekeeper.dedup.ids import NO_IDS, Ids
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.errors import InvalidTask, NoCluster
from oncekeeper.handle import Before, cluster_id_of, ids_before
from oncekeeper.log.fingerprints import ANY_ARGUMENTS
from oncekeeper.message.envelope import Header
from oncekeeper.message.times import Delay, Duration, check_chosen, delay_ms, due_ms, duration_ms, wall_ms
from oncekeeper.message.validation import check_after, check_priority
from oncekeeper.text.hints import either
from oncekeeper.text.units import NO_LIMIT

ONE_KEY = "is one key for many tasks: give keys=[...] to submit_many"


class SubmitOptions(TypedDict, total=False):
    """The options of ``Task.options`` and ``Client.submit``. ``Task.options`` explains them."""

    key: str | None
    time_limit: Duration | None
    queue: str | None
    delay: Delay | None
    due: datetime | str | None
    when_due: Literal["run", "enqueue"] | None
    after: Before | None
    if_fails: Literal["wait", "cancel", "run"] | None
    submit_now: bool
    priority: int | None
    ttr: Duration | None
    then: Literal["run", "enqueue"] | None


class Options(msgspec.Struct, frozen=True):
    """The same, checked. ``queue=None``, ``priority=None`` and ``ttr_ms=0`` mean: as the handler declares it."""

    key: str | None = None
    ttr_ms: int = 0
    queue: str | None = None
    delay_ms: int | None = None
    due_ms: int = 0
    then: str = ""
    after: Ids = NO_IDS
    if_fails: str = ""
    submit_now: bool = False
    priority: int | None = None
    accepts_any_arguments: bool = False
    """Whether it is no mistake if the first submit of the key had other arguments."""

    def header(
        self,
        handler: str,
        queue: str,
        per: str,
        clock_ms: Callable[[], int],
        trace: tuple[str, str] = ("", ""),
    ) -> Header:
        """Returns the header of tasks that are submitted now. Every submit builds its header here. The
        client adds ``submitted_ms``, and its name at the start of ``submitted_by``, when it stores them.
        ``trace``: as ``trace_context``."""
        if self.due_ms and self.due_ms <= clock_ms():
            warnings.warn("due lies in the past: the task runs now", stacklevel=users_level())
        return Header(
            handler,
            queue,
            self.ttr_ms,
            self.due_ms if self.delay_ms is None else clock_ms() + self.delay_ms,
            self.then,
            traceparent=trace[0],
            submitted_by=ANY_ARGUMENTS if self.accepts_any_arguments else "",
            after=self.after,
            if_fails=self.if_fails,
            tracestate=trace[1],
            priority=self.priority,
            per=per,
        )


def store_arguments(header: Header) -> dict[str, Any]:
    """Returns a header as the keyword arguments of ``Client.store``."""
    fields = msgspec.structs.asdict(header)
    del fields["handler"], fields["attempt"], fields["submitted_by"]
    return fields


def checked(
    client: Callable[[], object],
    *,
    key: str | None = None,
    time_limit: Duration | None = None,
    ttr: Duration | None = None,
    queue: str | None = None,
    delay: Delay | None = None,
    due: datetime | str | None = None,
    when_due: str | None = None,
    then: str | None = None,
    after: Before | None = None,
    if_fails: str | None = None,
    submit_now: bool = False,
    priority: int | None = None,
) -> Options:
    """Raises InvalidTask for a wrong option. ``client`` returns the client that submits. It is called only with
    ``after``, whose tasks must belong to the same cluster."""
    limit_name, limit = either("time_limit", time_limit, "ttr", ttr)
    then_name, then = either("when_due", when_due, "then", then)
    check_chosen(delay, due, then, then_name)
    check_after(if_fails, after is not None)
    before = NO_IDS if after is None else ids_before(after, lambda: _cluster_id(client))
    return Options(
        key,
        0 if limit is None else _ttr_ms(limit_name, limit),
        queue,
        None if delay is None else delay_ms(delay),
        0 if due is None else due_ms(due, wall_ms()),
        then or "",
        before,
        if_fails or "" if before else "",
        as_flag("submit_now", submit_now),
        check_priority(priority),
    )


def check_queue(rule: ValueRule | None, queue: str, declared: str) -> None:
    """Raises InvalidTask if an ordered task is sent to another queue than its handler declares. Each queue may have
    partitions of its own, and there is no order between partitions."""
    if rule is not None and rule.ordered and queue != declared:
        raise InvalidTask(
            "queue", f"must be {declared!r}, because ordered tasks keep their order only in one queue"
        )


def _cluster_id(client: Callable[[], object]) -> str:
    try:
        return cluster_id_of(client())
    except NoCluster:
        return ""  # the program submits only in transactions


def _ttr_ms(name: str, ttr: Duration) -> int:
    if ttr == NO_LIMIT:  # the format of messages has no value for it
        raise InvalidTask(name, 'can be "none" only for a handler: declare it there, or give up to "7d" here')
    try:
        ms = duration_ms(ttr)
    except ValueError as error:
        raise InvalidTask(name, str(error)) from None
    if ms < 0:
        raise InvalidTask(name, f"must be 0 (the handler's own) or more, not {ttr}")
    return max(1, ms) if isinstance(ttr, float) and ttr > 0 else ms  # a short time is not rounded to 0
