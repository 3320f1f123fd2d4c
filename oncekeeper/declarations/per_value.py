"""Makes a ``ValueRule`` of the options ``per``, ``ordered``, ``unique`` and ``debounce``, or refuses them."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from oncekeeper.conversion.parameters import hints_of
from oncekeeper.declarations.limits import rate_text
from oncekeeper.declarations.value_fields import (
    call_text,
    check_parameter,
    default_digests,
    forms_of,
    value_field,
)
from oncekeeper.dedup.value_rules import ALL_ARGUMENTS, RULE_CHARS_MAX, WAIT_MS_MAX, ValueRule
from oncekeeper.errors import InvalidHandler

_DEBOUNCES = 10  # debounce_max is so many times debounce, unless it is given


CALLS = "oncekeeper_calls"
"""An adapter's handler takes ``args`` and ``kwargs``, and calls the user's function with them. This attribute of
the handler has that function, whose parameters ``per`` then names."""


class OrderMember(NamedTuple):
    handler: str
    queue: str
    rule: ValueRule


def declared_rule(
    function: Callable[..., Any],
    per: object,
    ordered: object,
    if_dead: Any,
    unique: Any,
    debounce_ms: int,
    debounce_max_ms: int,
    limits: tuple[int, int, int],
    expires_ms: int,
) -> ValueRule | None:
    """Returns the rule with the names that the user gave; None if the options ask for none. Raises ValueError.

    ``limits``: the handler's concurrency, starts and window_ms. With ``per`` they go into the rule."""
    names = _names(per, getattr(function, CALLS, function))
    if not isinstance(ordered, bool | str) or ordered == "":
        raise ValueError(f"ordered={ordered!r} must be True, False, or the name of an order")
    if ordered and not names:
        raise ValueError(
            'ordered needs per, which names whose tasks keep their order, as in per="account_id"'
        )
    if if_dead not in (None, "wait", "run"):
        raise ValueError(f"if_dead={if_dead!r} must be one of wait, run")
    if if_dead and not ordered:
        raise ValueError(
            "if_dead says what the tasks behind a dead letter do: add ordered=True, or leave it out"
        )
    if unique not in (None, "waiting", "unfinished"):
        raise ValueError(f"unique={unique!r} must be one of waiting, unfinished")
    if debounce_max_ms and not debounce_ms:
        raise ValueError("debounce_max limits how long debounce waits: add debounce, or leave it out")
    if not (names or unique or debounce_ms):
        return None
    rule = ValueRule(
        ",".join(names) or ALL_ARGUMENTS,
        *(limits if names else (0, 0, 0)),
        ordered=",".join(names) if ordered is True else ordered or "",
        if_dead=if_dead or "wait",
        unique=unique or "",
        debounce_ms=debounce_ms,
        debounce_max_ms=debounce_max_ms or min(_DEBOUNCES * debounce_ms, WAIT_MS_MAX),
    )
    if rule.problem:
        raise ValueError(rule.problem)
    if 0 < expires_ms <= rule.debounce_max_ms:
        raise ValueError(
            f"expires must be longer than debounce_max, which is {rule.debounce_max_ms / 1000:g} seconds: "
            "otherwise a task is cancelled while debounce holds it back"
        )
    return rule


def _names(per: object, function: Callable[..., Any]) -> tuple[str, ...]:
    if per is None:
        return ()
    names = tuple(per) if isinstance(per, tuple | list) else (per,)
    if not names or not all(isinstance(each, str) and re.fullmatch(r"\w+(\.\w+)*", each) for each in names):
        raise ValueError(
            f'per={per!r} must name a parameter, a field of one such as "order.customer_id", or be a tuple of these'
        )
    for name in names:
        check_parameter(name, function)
    return names


def rule_for_bodies(declared: ValueRule, name: str, function: Callable[..., Any]) -> ValueRule:
    """Returns the rule as logs and nodes need it: with the names that the fields have in JSON, and with their
    defaults. ``name`` is the handler's. Raises ValueError if a name cannot be a value, and InvalidHandler if a type
    hint cannot be resolved."""
    call = ""
    hints = {}
    if (called := getattr(function, CALLS, None)) is None:
        hints = hints_of(name, function)
    else:
        function = called
        call = call_text(called, declared.per)
        # Celery and Django need no hints, so these may be only for type checkers.
        with suppress(InvalidHandler):
            hints = hints_of(name, function)
    defaults: Mapping[str, object]
    if declared.per == ALL_ARGUMENTS:
        per = ALL_ARGUMENTS
        defaults = default_digests(function, {} if call else forms_of(function, hints))
        if len(_rule(declared, per, defaults, call).text) > RULE_CHARS_MAX:
            defaults = default_digests(function, {})  # then the JSON of the arguments is compared
    else:
        fields = [value_field(each, function, hints) for each in declared.per.split(",")]
        per = ",".join(field.path for field in fields)
        defaults = {field.path: field.default for field in fields if field.default is not None}
    rule = _rule(declared, per, defaults, call)
    if len(rule.text) > RULE_CHARS_MAX:
        raise ValueError(
            f"the names and defaults that make up the value need more than {RULE_CHARS_MAX} characters: "
            "name a few parameters with per="
        )
    return rule


def _rule(declared: ValueRule, per: str, defaults: Mapping[str, object], call: str) -> ValueRule:
    text = json.dumps(defaults, separators=(",", ":")).replace(" ", "\\u0020") if defaults else ""
    return msgspec.structs.replace(declared, per=per, defaults=text, call=call)


def check_same_order(one: OrderMember, other: OrderMember) -> None:
    """Raises ValueError if the two handlers share an order, but cannot."""
    if not one.rule.ordered or one.rule.ordered != other.rule.ordered:
        return
    sides = [
        (each.queue, each.rule.per.count(",") + 1, rate_text(each.rule.starts, each.rule.window_ms) or "none")
        for each in (one, other)
    ]
    for what, here, there in zip(("queue", "number of names in per", "rate"), *sides, strict=True):
        if here != there:
            raise ValueError(
                f"it shares the order {one.rule.ordered!r} with {other.handler}, so both need the same {what}, "
                f'not {here} and {there}. For an order of its own, give it a name: ordered="name"'
            )
