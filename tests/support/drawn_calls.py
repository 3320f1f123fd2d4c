"""Functions and calls of them, drawn from a seed: parameters, types, defaults, decorators and values.

Each function returns a description of all that it and its decorators were called with. So a direct call and a task
can be compared by their results, also if the task runs in another process. This module is also an application.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import threading
from collections import defaultdict
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from random import Random
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
from django.utils.functional import Promise, lazystr
from django.utils.safestring import SafeString
from pydantic import BaseModel

from oncekeeper import App


class Colour(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    HIGH = 2


@dataclasses.dataclass(frozen=True)
class Event:
    order: int
    ratio: float | None = None
    note: str = ""


@dataclasses.dataclass(frozen=True)
class Paid(Event):
    cents: int = 5


@dataclasses.dataclass
class Price:
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


class Line(TypedDict):
    sku: str
    more: NotRequired[dict[str, Any]]


class Pair(NamedTuple):
    name: str
    data: bytes


class Point(msgspec.Struct, rename="camel", omit_defaults=True):
    x_mm: float | None = None
    label: str = ""


class Customer(BaseModel):
    name: str
    score: float | None = None
    more: dict[str, Any] = {}


MISSING = object()
LOCK = threading.Lock()
NAN = float("nan")
INF = float("inf")
WHEN = datetime(2026, 3, 4, 5, 6, 7, 8, UTC)
IN_A_ZONE = WHEN.astimezone(ZoneInfo("Europe/Rome"))
PLAIN: list[Any] = [None, True, 7, 2**70, -0.5, "", "deadbeef", "ü\n", [1, [2]], {"a": {"b": None}}]
RICH: list[Any] = [
    WHEN,
    IN_A_ZONE,
    Decimal("1.10"),
    UUID(int=5),
    b"ana@example.org",
    (1, 2),
    {3},
    {1: 2},
    {"$type": 1},
    NAN,
]
OBJECTS: list[Any] = [
    Colour.RED,
    Level.HIGH,
    Event(1),
    Customer(name="a"),
    defaultdict(int, a=1),
    {1: 2, "1": 3},
]


class Type(NamedTuple):
    hint: Any
    good: list[Any]
    """These must arrive, and without a warning."""
    risky: list[Any]
    """These may be refused or warned of."""
    is_hashable: bool = False


LEAVES = [
    Type(int, [0, -7, 2**70], ["7", 1.5, None, b"7"], True),
    Type(bool, [True, False], [1, "true"], True),
    Type(float, [0.1, -1e300], [NAN, INF], True),
    Type(str, ["", "ü\n", SafeString("<b>"), lazystr("hello")], [b"ana@example.org", "\ud800", 7], True),
    Type(bytes, [b"", b"\xff\x00"], ["deadbeef"], True),
    Type(datetime, [WHEN, WHEN.replace(tzinfo=None)], [WHEN.date(), IN_A_ZONE], True),
    Type(date, [WHEN.date()], [WHEN], True),
    Type(timedelta, [timedelta(days=-1, microseconds=1)], [], True),
    Type(Decimal, [Decimal("1.10"), Decimal("NaN")], [b"\xd7m\xf8"], True),
    Type(UUID, [UUID(int=5)], [b"\x00" * 24], True),
    Type(Colour, [Colour.RED], [Level.HIGH], True),
    Type(Level, [Level.HIGH], [Colour.RED], True),
    Type(Literal["a", 1], ["a", 1], ["b"]),
    Type(int | str, [1, "1"], [b"1"]),
    Type(Event, [Event(1, 0.5, SafeString("a"))], [Paid(1), Event(1, NAN), Event(1, note=b"x")], True),  # type: ignore[arg-type]
    Type(Price, [], [Price(3)]),
    Type(
        Line,
        [{"sku": "a", "more": {"b": [1]}}],
        [{"sku": "a", "gift": 1}, {"sku": "a", "more": {"b": {1: 2}}}],
    ),
    Type(Pair, [Pair("a", b"b")], [Pair("a", "deadbeef")], True),  # type: ignore[arg-type]
    Type(Point, [Point(), Point(1.5, "a")], [Point(INF)]),
    Type(
        Customer,
        [Customer(name="a", score=1.5, more={"a": [1]})],
        [Customer(name="a", score=NAN), Customer(name="a", more={"at": WHEN})],
    ),
    Type(Any, PLAIN, RICH + OBJECTS),
    Type(dict, [{}, {"a": PLAIN}], [{1: 2}, *({"a": each} for each in RICH + OBJECTS)]),
    Type(list, [PLAIN], [[each] for each in RICH + OBJECTS]),
]
UNHINTED = Type(None, PLAIN, RICH + OBJECTS)


def draw_type(random: Random, depth: int = 2) -> Type:
    if depth == 0 or random.random() < 0.55:
        return random.choice(LEAVES)
    inner = draw_type(random, depth - 1)
    hint = inner.hint
    frames: list[tuple[Any, Callable[[Any], Any]]] = [
        (list[hint], lambda value: [value, value]),
        (tuple[hint, ...], lambda value: (value,)),
        (tuple[int, hint], lambda value: (1, value)),
        (dict[str, hint], lambda value: {"k": value}),
        (dict[int, hint], lambda value: {1: value}),
        (dict[UUID, hint], lambda value: {UUID(int=1): value}),
        (hint | None, lambda value: value),
    ]
    if inner.is_hashable:
        frames.append((frozenset[hint], lambda value: frozenset([value])))
    outer, put = random.choice(frames)
    return Type(outer, list(map(put, inner.good)), list(map(put, inner.risky)))


def described(value: Any) -> str:
    """Returns a text that differs for values that a handler can tell apart. All kinds of text count as one."""
    if value is MISSING or value is LOCK:
        return "the sentinel" if value is MISSING else "the lock"
    if isinstance(value, (SafeString, Promise)):
        return ascii("".join(str(value)))
    if isinstance(value, dict):
        parts = sorted(f"{described(key)}: {described(each)}" for key, each in value.items())
    elif isinstance(value, (list, tuple, set, frozenset)):
        parts = list(map(described, value))
    elif dataclasses.is_dataclass(value) or isinstance(value, BaseModel):
        parts = [described(vars(value))]
    else:
        zone = getattr(getattr(value, "tzinfo", None), "key", "")
        return f"{value.isoformat()}{zone} as a time" if isinstance(value, datetime) else ascii(value)
    return f"{type(value).__name__}({', '.join(parts)})"


# --- decorators ---------------------------------------------------------------------------------------------

Function = Callable[..., Any]


def passing(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def supplying(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, db=LOCK, **kwargs)

    return wrapper


def reading_names(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return f"b={described(kwargs.get('b'))} {function(*args, **kwargs)}"

    return wrapper


def reading_both(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return f"{described(args[:1])} b={described(kwargs.get('b'))} {function(*args, **kwargs)}"

    return wrapper


def as_partial(function: Function) -> Function:
    return functools.partial(function)


# --- calls --------------------------------------------------------------------------------------------------


class Call(NamedTuple):
    source: str
    function: Function
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    risky: list[str]
    """The arguments that may be refused or warned of."""
    keep_types: bool


def draw_call(seed: int) -> Call:
    random = Random(seed)
    decorators = random.sample(
        [passing, supplying, reading_names, reading_both, as_partial], random.choice([0, 0, 1, 2])
    )
    scope: dict[str, Any] = {"described": described, "Lock": type(LOCK), "__name__": __name__}
    texts: list[str] = []
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    risky: list[str] = []

    def declare(name: str, stars: str = "", has_default: bool = False) -> Callable[[str], Any]:
        kind = UNHINTED if random.random() < 0.2 else draw_type(random)
        scope[f"{name}_type"] = kind.hint
        # Not a default that can be changed: each task gets a copy of that, also if it is decorated.
        scope[f"{name}_default"] = random.choice([MISSING, LOCK, None, 3, Event(2)])
        hint = "" if kind is UNHINTED else f": {name}_type"
        texts.append(f"{stars}{name}{hint}" + (f" = {name}_default" if has_default else ""))

        def value(field: str) -> Any:
            if kind.good and (not kind.risky or random.random() < 0.75):
                return random.choice(kind.good)
            risky.append(field)
            return random.choice(kind.risky)

        return value

    count = random.randint(0, 3)
    only = random.choice([0, 0, random.randint(0, count)])
    required = random.randint(0, count)
    by_position = random.randint(min(only, required), count)
    for at, name in enumerate("abc"[:count]):
        value = declare(name, has_default=at >= required)
        texts += ["/"] * (at + 1 == only)
        if at < by_position:
            args.append(value(name))
        elif at >= only and (at < required or random.random() < 0.5):
            kwargs[name] = value(name)
    has_rest = random.random() < 0.25
    db = random.choice(["db=None", "db: Lock = None", "db: Lock", "db"]) if supplying in decorators else ""
    if db.endswith("None") and not has_rest:
        texts.append(db)
        db = ""
    if has_rest:
        value = declare("rest", "*")
        args += [value("*rest") for _ in range(random.randint(0, 2) if by_position == count else 0)]
    else:
        texts.append("*")
    has_default = random.random() < 0.7
    value = declare("d", has_default=has_default)
    if not has_default or random.random() < 0.3:
        kwargs["d"] = value("d")
    texts += [db] * bool(db)
    if random.random() < 0.25:
        value = declare("more", "**")
        kwargs |= {name: value(name) for name in random.sample(["x", "rest", "more"], random.randint(0, 2))}
    source = f"def drawn({', '.join(texts)}) -> str: return described(locals())"
    exec(source, scope)  # the only way to get a real function with these parameters
    function = functools.reduce(lambda inner, decorator: decorator(inner), decorators, scope["drawn"])
    shown = {name: each for name, each in scope.items() if name.endswith(("_type", "_default"))}
    told = (
        f"seed {seed}: {[each.__name__ for each in decorators]} {source}; {shown}; given {args!a} {kwargs!a}"
    )
    return Call(told, function, tuple(args), kwargs, risky, keep_types=random.random() < 0.2)


SAMPLE = range(150)
app = App("drawn")
for _seed in SAMPLE:
    _call = draw_call(_seed)
    app.task(name=f"call{_seed}", keep_types=_call.keep_types)(_call.function)
