"""Tries deployed code in a process of its own, before any worker runs it.

Imports the application, and looks for what its wheels require."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import PackageNotFoundError, distributions, version
from typing import Final

import msgspec

import oncekeeper
from oncekeeper import foreign
from oncekeeper.text.cutting import cut
from oncekeeper.worker.messages import HandlerInfo
from oncekeeper.worker.start import LOAD

LIMIT_S: Final = 60
START: Final = f"""{LOAD}
load("oncekeeper", sys.argv[1])
from oncekeeper.node.code.trial import main
main(*sys.argv[2:])
"""


class Tried(msgspec.Struct, frozen=True):
    handlers: tuple[HandlerInfo, ...] = ()
    error: str = ""


def try_code(app_ref: str, app_dir: str, code_dir: str) -> Tried:
    """Blocks until the code was imported, LIMIT_S at most. Call it in a thread."""
    command = [sys.executable, "-P", "-c", START, oncekeeper.__file__, app_ref, app_dir, code_dir]
    try:
        done = subprocess.run(
            command,
            capture_output=True,
            cwd=app_dir,
            timeout=LIMIT_S,
            check=False,
            stdin=subprocess.DEVNULL,
        )
        return msgspec.json.decode(done.stdout, type=Tried)
    except subprocess.TimeoutExpired:
        return Tried(error=f"importing the application takes more than {LIMIT_S} s")
    except OSError as error:
        return Tried(error=f"the application cannot be tried: {error}")
    except msgspec.DecodeError:
        last = done.stderr.decode("utf-8", "replace").strip().splitlines()[-1:]
        said = f": {cut(last[0], 300)}" if last else ""
        return Tried(error=f"the process that imported the application ended with {done.returncode}{said}")


def main(app_ref: str, app_dir: str, code_dir: str) -> None:
    # Not at the top, or each node would keep the code of the worker and the client in its memory.
    from oncekeeper.worker.handlers import calls_of_app
    from oncekeeper.worker.main import load_deployed, why_not_loaded

    signal.alarm(LIMIT_S + 5)  # in case the node has died, and cannot kill this process
    answer = os.dup(1)
    os.dup2(2, 1)  # keep the application's output out of our answer
    try:
        if missing := sorted(_missing(app_dir, code_dir)):
            tried = Tried(error=f"{'; '.join(missing)}. Install it on the nodes, or deploy its wheel, too")
        else:
            app = load_deployed(app_ref, app_dir, code_dir)
            foreign.load(handler.function for handler in app.handlers.values())
            tried = Tried(tuple(calls.info for calls in calls_of_app(app).values()))
    except BaseException as error:  # noqa: BLE001 - the modules of an application may raise anything
        tried = Tried(error=why_not_loaded(error))
    left = msgspec.json.encode(tried)
    while left:
        left = left[os.write(answer, left) :]
    os._exit(0)


def _missing(app_dir: str, code_dir: str) -> Iterator[str]:
    """Yields what the wheels require and this machine does not have."""
    from packaging.requirements import Requirement

    if not code_dir:
        return
    sys.path[:0] = [code_dir, app_dir]
    try:
        for wheel in list(distributions(path=[code_dir])):
            for text in wheel.requires or ():
                needed = Requirement(text)
                if needed.marker is not None and not needed.marker.evaluate({"extra": ""}):
                    continue
                try:
                    found = version(needed.name)
                except PackageNotFoundError:
                    yield f"{wheel.name} needs {needed.name}{needed.specifier}, and it is missing"
                    continue
                if not needed.specifier.contains(found, prereleases=True):
                    yield f"{wheel.name} needs {needed.name}{needed.specifier}, and {found} is installed"
    finally:
        del sys.path[:2]
