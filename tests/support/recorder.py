"""Records what the handlers of test applications do, in files outside of the system under test.

A relative file name means a file in ``home()``. This module imports only the standard library, so that an
application in any folder can use it (``write_module``).
"""

import os
import time
from functools import partial
from pathlib import Path


def home() -> Path:
    """Returns the folder that ``RealCluster`` gives to its application, or else that of ``write_module``."""
    return Path(os.environ.get("ONCE_TEST_HOME") or Path(__file__).parent)


def record(file: str | Path, *words: object) -> None:
    """Appends a line in one write, so that the lines of several processes never mix."""
    with open(home() / file, "ab", buffering=0) as out:
        out.write(" ".join(map(str, words)).encode() + b"\n")


def lines(file: str | Path) -> list[str]:
    """Returns the whole lines of a file, which another process may be writing."""
    path = home() / file
    return path.read_text().split("\n")[:-1] if path.exists() else []


def wait_for_file(file: str | Path) -> None:
    """Holds up a handler until the test makes this file."""
    while not (home() / file).exists():
        time.sleep(0.01)


def write_module(folder: Path, name: str, source: str) -> dict[str, object]:
    """Writes an application that may ``import recorder``. Returns the settings that name it."""
    (folder / f"{name}.py").write_text(source)
    (folder / "recorder.py").write_text(Path(__file__).read_text())
    return {"app": f"{name}:app", "app_dir": folder}


def checked_by(check, app, **defaults):
    """Returns a decorator like ``app.task(...)``, for handlers that all have this check, which is sure."""

    def declare(options, function):
        task = app.task(on_doubt="check", absent_after=0, **defaults | options)(function)
        task.check(check)
        return task

    return lambda **options: partial(declare, options)
