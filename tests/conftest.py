"""Where the Makefile runs a suite on several processes: which tests stay together, and which go first.

Tests of a file that share something (a cluster, made once) follow each other on one process, and so do all tests of
Kafka: each process would start brokers of its own. Every other test goes wherever there is room, the slow ones
first: else the last one would be waited for alone.
"""

from __future__ import annotations

import asyncio
import fcntl
import functools
import gc
import inspect
import itertools
import os
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from oncekeeper.node.cluster.free_ports import PORTS_VARIABLE, port_range
from oncekeeper.node.coordinator.base.slices import TaskSlice
from tests.support.searches import IS_WHOLE, tries

TaskSlice.checks_moves = True

# A process of pytest has millions of objects that stay. At Python's pace, the garbage collector would look at them
# again and again.
gc.set_threshold(50_000, 20, 20)

# A machine that is slow, or has other work, is no fault of what is tested.
# `make test` draws its examples from a fixed seed, as the simulation does, and `make search` from new ones.
settings.register_profile(
    "any machine",
    deadline=None,
    max_examples=tries(100),
    suppress_health_check=[HealthCheck.too_slow],
    derandomize=not IS_WHOLE,
)
settings.load_profile("any machine")

# Suites that modules take by "from … import *": without this a failing assertion there shows no values.
pytest.register_assert_rewrite(*(f"tests.support.{name}_suite" for name in ("log", "delayed")))

ROOT = Path(__file__).resolve().parents[1]
SHARES = re.compile(r'scope="(module|class|package)"|import \*')
CASE_NUMBERS: defaultdict[tuple[Path, str], Iterator[int]] = defaultdict(itertools.count)
"""Counts the cases of each test, which is named by its file and its function."""


def pytest_configure(config: pytest.Config) -> None:
    """Gives each process of a test run ports of its own: else two clusters could choose the same one at once."""
    worker = getattr(config, "workerinput", None)
    if worker is not None:
        first, after = port_range()
        share = (after - first) // worker["workercount"]
        first += share * (int(worker["workerid"].removeprefix("gw")) % worker["workercount"])
        os.environ[PORTS_VARIABLE] = f"{first}-{first + share - 1}"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite",
        action="store_true",
        help="write the answers of tests/unit/traces anew, for you to review",
    )


@functools.cache
def stays_with(file: str) -> str:
    """Returns a name that is the same for all tests that stay together; empty if each test goes its own way."""
    if file.startswith("tests/kafka/"):
        return "brokers"
    return file if SHARES.search((ROOT / file).read_text("utf-8")) else ""


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> object:
    from xdist.scheduler import LoadScopeScheduling

    class ByWhatIsShared(LoadScopeScheduling):
        def _split_scope(self, nodeid: str) -> str:
            return stays_with(nodeid.partition("::")[0]) or nodeid

    return ByWhatIsShared(config, log)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Lets one process at a time import a file of tests. The others then find it and its imports compiled."""
    if not (isinstance(collector, pytest.Module) and hasattr(collector.config, "workerinput")):
        return (yield)
    with collector.path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_itemcollected(item: pytest.Function) -> None:
    mark_for_search(item)
    mark_thinned_case(item)


def mark_thinned_case(item: pytest.Function) -> None:
    """Leaves all cases of a test with the mark ``thinned(n)`` to `make nightly`, except for every n-th."""
    thinned = item.get_closest_marker("thinned")
    if thinned and not (item.get_closest_marker("nightly") or item.get_closest_marker("search")):
        (step,) = thinned.args
        if next(CASE_NUMBERS[item.path, item.originalname]) % step:
            item.add_marker(pytest.mark.nightly)


def mark_for_search(item: pytest.Function) -> None:
    """Marks the nightly cases that a file leaves to `make search`: it has ``is_for_search(test, **params)``.

    A mark on a parameter cannot choose among the tests that share a fixture, or those imported from a suite."""
    decide = getattr(item.module, "is_for_search", None)
    params = item.callspec.params if hasattr(item, "callspec") else {}
    if decide and item.get_closest_marker("nightly") and decide(item.function, **params):
        item.add_marker(pytest.mark.search)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if hasattr(config, "workerinput"):
        items.sort(key=goes_later)


def pytest_collection_finish() -> None:
    gc.freeze()


def goes_later(item: pytest.Item) -> bool:
    return bool(stays_with(item.nodeid.partition("::")[0])) or item.get_closest_marker("slow") is None


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[[Callable[[], Awaitable[None]]], None]:
    """Runs a scenario on both kinds of event loop. Nodes run on uvloop, which differs from asyncio in details."""
    start: Any = asyncio.run if request.param == "asyncio" else pytest.importorskip("uvloop").run
    return lambda scenario: start(asyncio.wait_for(scenario(), 240))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs tests that are coroutines: on both kinds of event loop if their file uses the fixture ``run``, or on the
    loop of the fixture ``loop``."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    given = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}
    start = pyfuncitem.funcargs["loop"].run if "loop" in pyfuncitem.funcargs else asyncio.run
    run = pyfuncitem.funcargs.get("run", lambda scenario: start(scenario()))
    run(lambda: pyfuncitem.obj(**given))
    return True
