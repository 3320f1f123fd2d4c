"""A plugin for pytest that runs a few of the chosen tests, drawn by a seed. `make search` uses it for those with
the mark ``search``. They are all of one file, because its tests may share a cluster."""

from __future__ import annotations

import random
import shlex

import pytest

TESTS_OF_A_SAMPLE = 8


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample", type=int, metavar="SEED", default=0)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not items:
        return
    chance = random.Random(config.getoption("--sample"))
    file = chance.choice(sorted({item.path for item in items}))
    of_file = [item for item in items if item.path == file]
    drawn = chance.sample(of_file, min(len(of_file), TESTS_OF_A_SAMPLE))
    items[:] = [item for item in of_file if item in drawn]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for outcome in ("failed", "error"):
        for report in terminalreporter.stats.get(outcome, ()):
            terminalreporter.write_line(f"again: python -m pytest -q -m '' {shlex.quote(report.nodeid)}")
