"""The pytest plugin: fixtures for users' tests of their own handlers (docs/guides/testing.md).

The fixtures import what they need when a test uses them. So they do not slow down other test runs.
"""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from oncekeeper.chaos.testing.crashpoints import CrashPoints
    from oncekeeper.chaos.testing.memory_cluster import InMemoryCluster

_SECTION = "Oncekeeper: retries that may repeat an effect"


class _Advice(logging.Handler):
    """Collects the workers' advice on the options of handlers. pytest shows the log of a test only if it fails, and
    a Python warning would fail the tests of a project that turns warnings into errors."""

    def __init__(self) -> None:
        super().__init__()
        self._new: list[str] = []
        self._all: dict[str, None] = {}

    def emit(self, record: logging.LogRecord) -> None:
        if advice := getattr(record, "oncekeeper_advice", ""):  # ADVICE in oncekeeper/raised/error_rule.py
            self._new.append(advice)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        # A report also reaches the terminal from the processes of pytest-xdist.
        report = yield
        report.sections.extend((_SECTION, advice) for advice in self._new)
        self._new.clear()
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._all.update((advice, None) for title, advice in report.sections if title == _SECTION)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._all:
            terminalreporter.section(_SECTION, yellow=True)
        for advice in self._all:
            terminalreporter.line(advice)


def pytest_configure(config: pytest.Config) -> None:
    advice = _Advice()
    if config.pluginmanager.register(advice, "oncekeeper-advice"):  # not with -p no:oncekeeper-advice
        logger = logging.getLogger("oncekeeper.worker")
        logger.addHandler(advice)
        config.add_cleanup(lambda: logger.removeHandler(advice))
    config.addinivalue_line(
        "markers", "oncekeeper(nodes=3): how many nodes the cluster of the fixture oncekeeper_cluster has"
    )


@pytest.fixture
def oncekeeper_cluster(request: pytest.FixtureRequest) -> Iterator[InMemoryCluster]:
    """A cluster in memory with a virtual clock. It has 3 nodes, or as many as the mark ``oncekeeper(nodes=5)``
    says."""
    from oncekeeper.chaos.testing.memory_cluster import InMemoryCluster

    marker = request.node.get_closest_marker("oncekeeper")
    with InMemoryCluster(**(marker.kwargs if marker is not None else {})) as cluster:
        yield cluster


@pytest.fixture
def oncekeeper_crash_points() -> CrashPoints:
    """Kills a handler at each of its steps, and finds out whether its check tells the truth."""
    from oncekeeper.chaos.testing.crashpoints import CrashPoints

    return CrashPoints()
