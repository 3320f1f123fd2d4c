"""A plugin of pytest that keeps the temporary folder of a failed run, with the logs of its nodes.

Each run of pytest deletes all but the three newest folders `pytest-N`. A higher `tmp_path_retention_count` does
not prevent that, because some tests start a pytest of their own. So the folder gets another name.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest

_FOLDER = pytest.StashKey[Path]()


@pytest.fixture(scope="session", autouse=True)
def _note_folder(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> None:
    pytestconfig.stash[_FOLDER] = tmp_path_factory.getbasetemp()


def pytest_terminal_summary(terminalreporter, exitstatus: int, config: pytest.Config) -> None:
    if exitstatus == pytest.ExitCode.TESTS_FAILED and (folder := config.stash.get(_FOLDER, None)):
        kept = folder.rename(tempfile.mkdtemp(prefix="failed-", dir=folder.parent))
        terminalreporter.write_line(f"the files of {folder} are now in {kept}")
