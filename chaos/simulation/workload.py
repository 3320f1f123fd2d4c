"""The application of the simulated clusters, and what each run of its handlers does."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

import msgspec

from oncekeeper.declarations.limits import QueueLimit
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.worker.messages import HandlerInfo, Work

OTHER_QUEUE = "letters"
"""A queue that the application names. Clients submit no tasks to it."""


def _handler(name: str, kind: str, on_doubt: str, retries: int = 3, ttr_ms: int = 3000) -> HandlerInfo:
    queue = OTHER_QUEUE if name == "mail" else "default"
    return HandlerInfo(name, kind, "short", False, ttr_ms, retries, 60, 400, on_doubt, queue)


HANDLERS = (
    _handler("pay", "cpu", "check"),
    _handler("mail", "io", "check"),
    _handler("slow", "io", "check", ttr_ms=1200),
    _handler("count", "cpu", "rerun"),
    _handler("crunch", "io", "rerun", ttr_ms=6000),
    _handler("post", "io", "skip"),
    _handler("wire", "io", "hold", ttr_ms=6000),
    _handler("bad", "cpu", "check", retries=1),
    _handler("toxic", "io", "rerun", retries=1),
    _handler("venom", "io", "check"),
    _handler("frail", "io", "rerun", retries=1, ttr_ms=0),
    msgspec.structs.replace(_handler("toil", "io", "check"), length="long"),
)
TOIL = "toil"
"""Only chaos/simulation/users/crowder.py submits its tasks. They outlast the time in which all must start."""

# Only chaos/simulation/users/poisoner.py submits tasks of these handlers. "toxic" always kills its process, and
# "venom" does so in its first three attempts. "frail" never does, but raises once.
POISON = ("toxic", "venom")
FRAIL = "frail"

PARTNER_QUEUE = "partner"
HOURLY = "digest"
PARTNER_HANDLERS = (
    _handler("order", "io", "check"),
    _handler("quote", "cpu", "check"),
    _handler(HOURLY, "io", "check"),
)
"""These handlers exist only in runs with a limited queue (chaos/simulation/users/partner.py)."""
VALUE_HANDLERS = (
    _handler("debit", "cpu", "check", retries=1),
    _handler("credit", "io", "hold", retries=1),
    _handler("export", "io", "rerun", retries=1),
    _handler("ping", "io", "check", retries=1),
    _handler("report", "io", "check", retries=1),
    _handler("index", "io", "check", retries=1),
    _handler("refresh", "io", "rerun", retries=1),
    _handler("save", "io", "check", retries=1),
)
"""These handlers have rules for values. See chaos/simulation/users/customers.py."""
VALUE_NAMES = frozenset(info.name for info in VALUE_HANDLERS)
AIMED_VALUE = 9
"""Its tasks are slow and often fail, so that a client can act while they have their turn."""
HOUR_MS = 3_600_000
POLICY = {info.name: info.on_doubt for info in (*HANDLERS, *PARTNER_HANDLERS, *VALUE_HANDLERS)}
RETRIES = {info.name: info.retries for info in (*HANDLERS, *PARTNER_HANDLERS, *VALUE_HANDLERS)}
CODED = "count"
"""The handler for which the code may declare a schedule."""
EVERY_MS = (300, 700, 1100, 1900)
HASTY_MS = (100, 130)
CATCH_UPS = ("none", "latest", "all")


def with_limits(seed: int) -> tuple[HandlerInfo, ...]:
    """Returns the handlers with a limit for one of them, which is the same during the whole run."""
    if seed % 8:
        name = "post"
        limit = {"concurrency": 2}
    else:
        name = "pay"
        limit = {"starts": 4 + seed % 3, "window_ms": 700}
    return tuple(msgspec.structs.replace(info, **limit) if info.name == name else info for info in HANDLERS)


def with_partner(seed: int) -> tuple[HandlerInfo, ...]:
    """Returns the handlers with a limited queue. Some of the handlers in it have limits of their own."""
    draw = random.Random(seed)
    replace = msgspec.structs.replace
    queue = draw.choice(
        (
            QueueLimit(PARTNER_QUEUE, concurrency=1),
            QueueLimit(PARTNER_QUEUE, concurrency=2),
            QueueLimit(PARTNER_QUEUE, concurrency=2),
            QueueLimit(PARTNER_QUEUE, starts=12, window_ms=300, concurrency=3),
        )
    )
    order, quote, hourly = PARTNER_HANDLERS
    limited = (
        replace(order, concurrency=1) if draw.random() < 0.75 else replace(order, starts=6, window_ms=300),
        replace(quote, expires_ms=draw.choice((0, 0, 700))),
        replace(hourly, starts=1, window_ms=3_600_000),
    )
    return tuple(replace(info, queues=(queue,)) for info in (*HANDLERS, *limited))


def overlap_of(when: str, catch_up: str) -> str:
    """Returns "skip" for short intervals, because their tasks overlap most often."""
    is_short = when in (f"every {ms}ms" for ms in (*HASTY_MS, *EVERY_MS[:2]))
    return "skip" if is_short and catch_up != "all" else "allow"


def with_values(
    handlers: tuple[HandlerInfo, ...], seed: int, only_ordered: bool, only_handler: str
) -> tuple[HandlerInfo, ...]:
    """Returns the handlers, and a few more that have rules for values."""
    draw = random.Random(f"rules {seed}")

    def some_rate(share: float) -> dict[str, Any]:
        rate = {"starts": draw.choice((2, 3, 5)), "window_ms": draw.choice((150, 300))}
        return rate if draw.random() < share else {}

    def some_limits() -> dict[str, Any]:
        return {"concurrency": draw.choice((0, 1)), **some_rate(0.2)}

    def ordered(per: str) -> ValueRule:
        return ValueRule(per, ordered="account", if_dead=draw.choice(("wait", "run")), **some_rate(0.1))

    debounce_ms = draw.choice((40, 150, 400))
    groups = (
        {"debit": ordered("customer")},
        {"debit": ordered("customer"), "credit": ordered("payee.id")},
        {"debit": ordered("customer"), "credit": ordered("payee.id")},
        {"export": ValueRule("customer", concurrency=draw.choice((1, 2)), **some_rate(0.3))},
        {"ping": ValueRule("customer", **some_rate(1.0))},
        {"report": ValueRule("customer", starts=2, window_ms=HOUR_MS)},
        {"index": ValueRule("customer", unique="waiting", **some_limits())},
        {"refresh": ValueRule("customer", unique="unfinished", **some_rate(0.2))},
        {
            "save": ValueRule(
                "customer", debounce_ms=debounce_ms, debounce_max_ms=3 * debounce_ms, **some_limits()
            )
        },
    )
    chosen = groups[:2] if only_ordered else draw.sample(groups, draw.choice((1, 2, 3)))
    rules = {name: rule for group in chosen for name, rule in group.items()}
    if only_handler:
        rules = {only_handler: next(group[only_handler] for group in groups if only_handler in group)}
    # In some runs a handler also has a limit for all values together.
    shared = {"queues": handlers[0].queues, "concurrency": draw.choice((0, 0, 0, 2))}
    shared["expires_ms"] = draw.choice((0, 0, 0, 1500))
    return handlers + tuple(
        msgspec.structs.replace(info, per=rules[info.name].text, **shared)
        for info in VALUE_HANDLERS
        if info.name in rules
    )


def body_of(value: int) -> bytes:
    return msgspec.json.encode({"customer": value, "payee": {"id": str(value)}})


def with_schedule(handlers: tuple[HandlerInfo, ...], draw: random.Random) -> tuple[HandlerInfo, ...]:
    """Returns the handlers of a version of the application that declares a schedule."""
    when = f"every {draw.choice(EVERY_MS)}ms"
    catch_up = draw.choice(CATCH_UPS)
    options = {"schedule": when, "catch_up": catch_up, "overlap": overlap_of(when, catch_up)}
    return tuple(
        msgspec.structs.replace(info, **options) if info.name == CODED else info for info in handlers
    )


@dataclass(frozen=True)
class HandlerPlan:
    """What a handler does in one run."""

    before_s: float
    after_s: float
    tell_s: float
    raises: bool = False
    crash: str = ""


def plan(
    work: Work, draw: random.Random, crash_rate: float, takes_long: bool, faults_s: float
) -> HandlerPlan:
    """Decides what the handler does in this run. ``crash_rate``: how often a handler kills its worker.
    ``takes_long``: long tasks run longer than a session lasts. ``faults_s``: how long faults may still
    strike. No task takes much longer than that, because the end of the run would wait for it."""
    if work.handler == TOIL:
        return HandlerPlan(0.6, 0.001, 0.0002)
    slow = work.handler in ("slow", "crunch", FRAIL)
    before = (0.1 + 0.4 * draw.random()) if slow else 0.0005 + 0.004 * draw.random()
    if work.handler in ("order", "quote"):
        before *= 8  # long enough for other nodes to be refused meanwhile
    if work.handler == "crunch" and draw.random() < 0.3:
        before = 1.0 + 2.0 * draw.random()  # longer than the rest of the lease
    if work.handler in ("crunch", "wire") and takes_long:
        before = 2.5 + 3.0 * draw.random()  # longer than the rest of the session
    raises = work.handler == "bad" or (work.handler in ("mail", "quote") and draw.random() < 0.15)
    if work.handler in VALUE_NAMES:
        before *= draw.choice((1, 10, 40))  # often long enough for further submits of the value to come
        raises = draw.random() < (0.2 if work.attempt == 1 else 0.5)
        if work.attempt == 1 and work.bodies[0] == body_of(AIMED_VALUE):
            before = 0.06
            raises = draw.random() < 0.6
    crash = ""
    # Tasks about which a person must decide crash more often than others, and even more often after the first
    # ruling.
    rate = crash_rate if work.handler != "wire" else 0.6 if work.attempt > 1 else 0.15
    if draw.random() < rate and work.handler != FRAIL:
        crash = draw.choice(("before", "after", "finished"))
    if work.handler == "toxic" or (work.handler == "venom" and work.attempt <= 3):
        crash = "before"
    if work.handler == "slow" and draw.random() < 0.02:
        before = 1.5  # longer than its time to run
    before = min(before, max(0.0, faults_s) + 0.2)
    return HandlerPlan(before, 0.0003 + 0.002 * draw.random(), 0.0002, raises, crash)
