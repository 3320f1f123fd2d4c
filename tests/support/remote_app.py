"""An application for remote workers. All that it does is a line in a file, outside of the system.

REMOTE_VERSION chooses between an old and a new version of its code.
"""

import os
import signal
import subprocess
import sys
import time

from oncekeeper import App, current_task, every
from tests.support.recorder import checked_by, home, lines, record

app = App("remote")
HOME = home()
WORKER = os.environ.get("REMOTE_WORKER", "node")
VERSION = os.environ.get("REMOTE_VERSION", "")
CHILDREN_FROM = 1_000_000
_BEAT = """import sys, time
while True:
    with open(sys.argv[1], "a") as file:
        file.write(f"beat {sys.argv[2]} {sys.argv[3]} {time.monotonic_ns()} program\\n")
    time.sleep(0.02)
"""

if os.environ.get("REMOTE_LOADS_FOR_EVER"):
    (HOME / "loading").touch()
    time.sleep(3600)


def note(kind, number):
    record("events", kind, number, current_task().fence, time.monotonic_ns(), WORKER)


def take_effect(number):
    record(f"effect-{number}", WORKER)


def has_taken_effect(number, **_):
    note("check", number)
    return bool(lines(f"effect-{number}"))


def wait_until(number, is_over):
    while not is_over():
        note("beat", number)
        time.sleep(0.05)


def pass_gate(number):
    note("start", number)
    wait_until(number, (HOME / f"open-{number}").exists)
    take_effect(number)
    note("end", number)


checked = checked_by(has_taken_effect, app, ttr="10m", retries=20)


def at_once(number):
    note("start", number)
    take_effect(number)
    note("end", number)


@checked()
def short(number: int) -> int:
    at_once(number)
    return 2 * number


@checked(length="long")
def long(number: int) -> None:
    """Takes effect in the middle of its time, so that a check may find either."""
    note("start", number)
    began = time.monotonic()
    wait_until(number, lambda: time.monotonic() > began + 1)
    take_effect(number)
    wait_until(number, lambda: time.monotonic() > began + 2)
    note("end", number)


@checked()
def parent(number: int) -> None:
    short.submit(CHILDREN_FROM + number)
    at_once(number)


@checked(length="long")
def gated(number: int) -> int:
    """Takes effect when the file "open-NUMBER" is there."""
    current_task().progress(1, 2)
    pass_gate(number)
    return 2 * number


@app.task(length="long", ttr="10m")
def unchecked(number: int) -> None:
    """Like ``gated``, but in doubt it waits for a person."""
    pass_gate(number)


@checked(length="long")
def with_program(number: int) -> None:
    """Like ``gated``, and starts a program in a session of its own."""
    arguments = HOME / "events", str(number), str(current_task().fence)
    program = subprocess.Popen([sys.executable, "-S", "-c", _BEAT, *arguments], start_new_session=True)
    pass_gate(number)
    program.kill()
    program.wait()


@checked(kind="cpu")
def crashing(number: int, crashes: bool = False) -> None:
    if crashes and not (HOME / f"crashed-{number}").exists():
        (HOME / f"crashed-{number}").touch()
        note("start", number)
        os.kill(os.getpid(), signal.SIGKILL)
    at_once(number)


@checked(queue="mail")
def mail(number: int) -> None:
    at_once(number)


if VERSION == "old":

    @checked()
    def changed(number: int, cents: int) -> None:
        at_once(number)

    @checked()
    def removed(number: int) -> None:
        at_once(number)


if VERSION == "new":

    @checked()
    def changed(number: int, amount: str) -> None:
        at_once(number)

    @checked()
    def added(number: int) -> None:
        at_once(number)

    @app.task(schedule=every("1s"), catch_up="all", on_doubt="rerun")
    def tick() -> None:
        note("tick", 0)
