"""Arguments that are equal in Python are one value for ``unique``, as they are for a key."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pydantic
import pytest

from oncekeeper import App
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.message.value_keys import value_keys

NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
IN_BERLIN = NOON.astimezone(timezone(timedelta(hours=1)))
# These numbers collide in a small set, so it keeps them in the order in which they were added.
ONE_WAY, OTHER_WAY = set([0, 8, 16]), set([16, 8, 0])  # noqa: C405


@dataclass
class Span:
    times: tuple[datetime, int]
    inner: Span | None = None


class Filter(pydantic.BaseModel):
    tags: set[int]


def keys_of(function, calls, **options):
    task = App("forms").task(unique="waiting", **options)(function)
    signature = task.handler.signature
    bodies = [signature.encode(signature.bind(each, {})) for each in calls]
    return bodies, value_keys(parse_rule(task.handler.per), task.name, bodies)


@pytest.mark.parametrize(
    ("hint", "one", "equal", "other"),
    [
        (set[int] | None, ONE_WAY, OTHER_WAY, {0, 8}),
        (datetime, NOON, IN_BERLIN, NOON.replace(tzinfo=None)),
        (Decimal, Decimal("1.5"), Decimal("1.50"), Decimal("1.5" + "0" * 40 + "1")),
        (list[float], [1, 2], [1.0, 2.0], [2, 1]),
        (dict[str, frozenset[datetime]], {"a": frozenset([NOON])}, {"a": frozenset([IN_BERLIN])}, {}),
        (Span, Span((NOON, 1)), Span((IN_BERLIN, 1)), Span((NOON, 2))),
        (
            Filter,
            Filter.model_construct(tags=ONE_WAY),
            Filter.model_construct(tags=OTHER_WAY),
            Filter(tags={1}),
        ),
        (Any, [ONE_WAY, NOON], [OTHER_WAY, IN_BERLIN], [[0, 8, 16], NOON]),
    ],
)
def test_equal_arguments_are_one_value(hint, one, equal, other):
    def refresh(what): ...

    refresh.__annotations__ = {"what": hint}
    bodies, keys = keys_of(refresh, [(one,), (equal,), (other,)], keep_types=hint is Any)
    assert bodies[0] != bodies[1]
    assert keys[0] == keys[1] != keys[2]


def test_a_default_is_one_value_with_an_equal_argument():
    def refresh(tags: frozenset[int] = frozenset(ONE_WAY)) -> None: ...

    assert len(set(keys_of(refresh, [(), (frozenset(OTHER_WAY),)])[1])) == 1


def test_a_text_is_not_taken_for_a_time_or_a_number():
    def refresh(text: str, **amounts: Decimal) -> None: ...

    texts = [NOON.isoformat(), IN_BERLIN.isoformat(), "1.5", "1.50"]
    assert len(set(keys_of(refresh, [(each,) for each in texts])[1])) == 4


def test_a_dict_that_only_looks_like_a_tagged_value_counts_whole():
    def refresh(what: dict) -> None: ...

    calls = [({"$type": "set", "value": [1], "name": name},) for name in "ab"]
    assert len(set(keys_of(refresh, calls)[1])) == 2


@pytest.mark.parametrize("texts", ["7 7 7", "7 8 7", '7 "7" 7.0', "1 true 1", "[1] [true] null", "7 1e999 7"])
def test_tasks_get_the_same_keys_together_as_alone(texts):
    rule = parse_rule("n concurrency=1")
    bodies = [b'{"n":%b}' % each for each in texts.encode().split()]
    assert value_keys(rule, "h", bodies) == [value_keys(rule, "h", [body])[0] for body in bodies]
