"""The options of ``App.task`` and ``App.workflow``, as types.

oncekeeper/declarations/checked_options.py checks the values.
"""

from __future__ import annotations

from typing import Literal, TypedDict, get_args

from oncekeeper.check_strategy import CheckStrategy
from oncekeeper.raised.error_rule import Exceptions
from oncekeeper.schedules import Every
from oncekeeper.text.units import Duration

Kind = Literal["io", "cpu", "pulled"]
Length = Literal["short", "long"]
Policy = Literal["rerun", "check", "skip", "hold"]
KINDS = get_args(Kind)
LENGTHS = get_args(Length)
POLICIES = get_args(Policy)


class Defaults(TypedDict, total=False):
    """Options that ``App`` takes for all its tasks, and ``App.task`` for one handler. ``App.task`` explains
    them."""

    strict: bool | None
    time_limit: Duration | None
    retries: int | None
    retry_delay: Duration | None
    retry_delay_max: Duration | None
    retry_on: Exceptions | None
    give_up_on: Exceptions | None
    doubt_on: Exceptions | Literal["no_answer"] | None
    absent_after: Duration | None
    on_doubt: Policy | CheckStrategy | None
    queue: str | None
    keep_types: bool | None
    ttr: Duration | None


class TaskOptions(Defaults, total=False):
    """All options of ``App.task``."""

    name: str | None
    kind: Kind | None
    length: Length
    schedule: str | Every | None
    tz: str
    catch_up: Literal["none", "latest", "all"]
    overlap: Literal["allow", "skip"]
    priority: int
    concurrency: int | None
    rate: str | None
    isolate: bool
    memory: str | int | None
    expires: Duration | None
    keep_result: bool
    inline: bool
    per: str | tuple[str, ...] | None
    ordered: bool | str
    if_dead: Literal["wait", "run"] | None
    unique: Literal["waiting", "unfinished"] | None
    debounce: Duration | None
    debounce_max: Duration | None


class WorkflowOptions(TypedDict, total=False):
    """All options of ``App.workflow``."""

    name: str | None
    queue: str | None
    schedule: str | Every | None
    tz: str
    catch_up: Literal["none", "latest", "all"]
    rate: str | None
    expires: Duration | None
    keep_types: bool | None
    strict: bool | None
    if_failed: Literal["undo", "wait"] | None
