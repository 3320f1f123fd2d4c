"""Makes a case from a seed. A case is plain JSON, and each act is the name of a function in acts.py with its
arguments."""

from __future__ import annotations

from random import Random

VERSIONS = ("5.3", "5.4", "5.5", "5.6", "5.7")
POOLS = ("prefork", "threads", "gevent", "eventlet", "solo")
GREEN = ("gevent", "eventlet")
PLACES = ("folder", "nodes", "postgresql")
SLOTS = {"prefork": (1, 2, 3, 5), "threads": (1, 3, 8), "solo": (1,)} | dict.fromkeys(GREEN, (2, 5, 12))

SHAPES = ("task", "task", "task", "linked", "chain", "group", "chord", "chord in a chain", "odd id")
DEEDS = (
    *("return", "return", "raise", "describe", "send back", "replace", "ignore"),
    *("retry once", "retry later", "retry too often", "autoretry", "requeue"),
)
OPTIONS = {
    "delay": ("whole seconds", "seconds", "time in UTC", "time in a zone", "time as text", "past time"),
    "expires": ("seconds", "whole seconds", "time", "past time"),
    "priority": (0, 3, 5, 9, 20),
    "time_limit": (500, 500.5),
    "soft_time_limit": (400, 400.5),
    "serializer": ("json", "pickle"),
    "compression": ("zlib", "bzip2"),
    "headers": ({"tenant": 7}, {"tenant": ["ü", None]}),
    "shadow": ("other name",),
}
VALUES = ("number", "text", "nested", "large number", "time", "uuid", "decimal", "bytes", "long text")
TEXT_IDS = ("plain", "plain", "text of a uuid", "long", "not ascii")
ODD_IDS = ("uuid", "number")
SIGNALS = ("SIGKILL", "KILL", "TERM", "SIGTERM", 9, None)


def draw(seed: int) -> dict:
    """Any 75 seeds in a row have each combination of a version, a pool and a place."""
    random = Random(seed)
    pool = POOLS[(seed + seed // 5) % 5]
    count = random.choice((1, 1, 1, 1, 1, 2, 2, 3))
    case = {
        "seed": seed,
        "version": VERSIONS[seed % 5],
        "pool": pool,
        "place": PLACES[seed % 3],
        "backend": random.choice(("redis", "redis", "sql")),
        "slots": [random.choice(SLOTS[pool]) for _ in range(count)],
        "prefetch": random.choice((1, 1, 4)),
        # A worker waits only a second for the revokes of the others, so timing would decide what it knows.
        "mingles": count == 1 and random.random() < 0.3,
        "priority_steps": random.choice(([0, 3, 6, 9], [0, 5], list(range(10)))),
    }
    case["backlog"] = _load(random, case, random.choice((0, 0, 3)))
    kinds = [_crowd, _mixed_load, *random.sample((_priorities, _revoke, _revoke, _control), 2)]
    kinds += [_restart] * (random.random() < 0.35)  # it costs as much as all the others
    random.shuffle(kinds)
    case["acts"] = [act for kind in kinds if (act := kind(random, case, random.randrange(count)))]
    return case


def _load(random, case, size):
    queues = ["shared", *(f"{kind}{at}" for at in range(len(case["slots"])) for kind in ("own", "second"))]

    def task():
        names = random.sample(list(OPTIONS), random.choice((0, 1, 1, 2, 3)))
        return {
            "deed": random.choice(DEEDS),
            "value": random.choice(VALUES),
            "id": random.choice(TEXT_IDS),
            "is_late": random.random() < 0.3,
            "queue": random.choice(queues),
            "route": random.choice(("name", "name", "object")),
            "options": {name: random.choice(OPTIONS[name]) for name in names},
        }

    def item(shape):
        if shape == "odd id":
            return [shape, [task() | {"id": random.choice(ODD_IDS), "deed": "return"}]]
        if shape in ("task", "linked"):
            return [shape, [task()]]
        # At most one member fails. Otherwise the first to end would decide the error of a chord.
        members = [
            task() | {"deed": random.choice(("return", "retry once"))} for _ in range(random.randint(2, 3))
        ]
        for each in members:
            each["options"].pop("expires", None)
        # If a chain follows a chord that fails, an older Celery raises in whichever member ends last.
        failing = "return" if shape == "chord in a chain" else "raise"
        random.choice(members)["deed"] = random.choice(("return", "replace", failing, "retry later"))
        return [shape, members]

    return [item(random.choice(SHAPES)) for _ in range(size)]


def _mixed_load(random, case, worker):
    long_tasks = random.randrange(min(case["slots"][worker], 3))
    return [
        "load",
        {"worker": worker, "long_tasks": long_tasks, "items": _load(random, case, random.randint(3, 6))},
    ]


def _crowd(random, case, worker):
    # Only then does no worker on Redis take a task for which it has no slot.
    if case["prefetch"] == 1 and len(case["slots"]) > 1 and random.random() < 0.6:
        return ["crowd_all", {}]
    can_grow = case["pool"] in ("prefork", *GREEN)
    growth = random.choice((0, 0, 1, 2)) if can_grow else 0
    return ["crowd", {"worker": worker, "growth": growth, "sends": random.random() < 0.4}]


def _priorities(random, case, worker):
    if case["prefetch"] != 1:
        return None
    sent = [[random.choice(("own", "second")), random.choice((None, 0, 2, 3, 5, 6, 9))] for _ in range(5)]
    return ["priorities", {"worker": worker, "sent": sent}]


def _revoke(random, case, worker):
    whens = ["unserved", "before it is sent", "in a chain"]
    if case["pool"] == "prefork":
        whens += ["waiting", "running", "running"]
    elif case["pool"] != "solo" and case["prefetch"] == 1:
        # A busy solo hears no command. On Redis, the other pools run what they have prefetched before a revoke.
        whens += ["waiting"]
    return [
        "revoke",
        {
            "worker": worker,
            "when": random.choice(whens),
            "id_kind": random.choice(TEXT_IDS),
            "by": random.choice(("id", "list", "tuple", "result")),
            "signal": random.choice(SIGNALS),
        },
    ]


def _control(random, case, worker):
    commands = random.sample(("questions", "queues", "rate_limit", "time_limit", "purge"), 2)
    return [
        "control",
        {"worker": worker, "commands": commands, "rate": random.choice(("100/s", "6000/m", 100, 99.5))},
    ]


def _restart(random, case, worker):
    ways = ["SIGTERM", "SIGTERM", "SIGKILL"] + ["shutdown"] * (case["pool"] != "solo")
    return [
        "restart",
        {
            "worker": worker,
            "how": random.choice(ways),
            "id_kind": random.choice(TEXT_IDS),
            "meanwhile": _load(random, case, 2),
        },
    ]
