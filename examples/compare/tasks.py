"""What the tasks do, the same in each system, and the program that submits them.

Each effect is a record in a file outside of the systems. So a task that was lost is missing there, and one that
took effect twice is there twice.
"""

from __future__ import annotations

import os
import struct
import sys
import time
from collections.abc import Callable
from pathlib import Path

RECORD = struct.Struct("<QQQ")
"""The task's number, and when it was submitted and started, in ns of CLOCK_MONOTONIC. A step of an order has the
id of its process in place of the first time."""
EFFECTS = Path(os.environ.get("COMPARE_DIR", ".")) / "effects"
READY = EFFECTS.with_name("ready")
"""A worker on PostgreSQL makes this file when it has made its tables."""
SERVER = os.environ.get("COMPARE_SERVER", "")
"""The URL of Redis or PostgreSQL."""
DIES = bool(os.environ.get("COMPARE_DIES"))
"""Whether workers are killed. Then their tasks are delivered again after REDELIVER_S. The defaults are an hour
(Celery), ten minutes (taskiq) and a minute (Dramatiq)."""
REDELIVER_S = 10
STEPS = 4
CHAIN_STEPS = 50

_files: dict[int, int] = {}


def effect(number: int, sent_ns: int) -> None:
    started_ns = time.monotonic_ns()
    file = _files.get(os.getpid())
    if file is None:
        file = _files[os.getpid()] = os.open(EFFECTS, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    os.write(file, RECORD.pack(number, sent_ns, started_ns))


def noop(number: int, sent_ns: int) -> None:
    effect(number, sent_ns)


def live(number: int, sent_ns: int, note: str) -> None:
    effect(number, sent_ns)


def blocking(number: int, sent_ns: int) -> None:
    time.sleep(0.05)
    effect(number, sent_ns)


def slow(number: int, sent_ns: int, seconds: float) -> None:
    """Stands in for a report, or for a call to a service that does not answer. It is in a queue of its own."""
    time.sleep(seconds)


def urgent(number: int, sent_ns: int) -> None:
    effect(number, sent_ns)


def charge(number: int, sent_ns: int) -> None:
    time.sleep(0.05)
    effect(number, sent_ns)
    time.sleep(0.05)


def step(number: int, place: int) -> None:
    """One of the STEPS of an order: the first one, two beside each other, and the last one."""
    time.sleep(0.01)
    effect(number * STEPS + place, os.getpid())
    time.sleep(0.01)


def link(number: int) -> int:
    """One of the CHAIN_STEPS of a chain. Its result is stored."""
    effect(number, 0)
    return number


def links_of(chain: float) -> range:
    return range(int(chain) * CHAIN_STEPS, int(chain + 1) * CHAIN_STEPS)


def was_step(number: int, place: int) -> bool:
    return any(each == number * STEPS + place for each, _, _ in RECORD.iter_unpack(EFFECTS.read_bytes()))


def wait_for_tables() -> None:
    while not READY.exists():
        time.sleep(0.02)


def submit_all(submit: Callable[[str, list[tuple[float, ...]]], None]) -> None:
    """Submits ``COUNT`` tasks ``NAME``, at once or ``PER_S`` a second, and prints how many seconds that took."""
    name, count, per_s, *more = sys.argv[1:]
    began = time.monotonic()
    rest = tuple(map(float, more))
    if not int(per_s):
        submit(name, [(number, time.monotonic_ns(), *rest) for number in range(int(count))])
    for number in range(int(count) if int(per_s) else 0):
        time.sleep(max(0.0, began + number / int(per_s) - time.monotonic()))
        submit(name, [(number, time.monotonic_ns(), *rest)])
    print(time.monotonic() - began)
