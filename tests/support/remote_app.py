"""An application for remote workers. Each effect is a line in a file, outside of the system."""

import os
import time
from pathlib import Path

from oncekeeper import App, current_task

app = App("remote")
HOME = "REMOTE_APP_HOME"


def _file(name):
    return Path(os.environ[HOME], name)


def _note(name, number):
    with _file(name).open("a") as file:
        file.write(f"{number}\n")


def noted(home, name):
    file = home / name
    return sorted(map(int, file.read_text().split())) if file.exists() else []


@app.task
def quick(number: int) -> int:
    _note("effects", number)
    return 2 * number


@app.task(queue="mail")
def mail(number: int) -> None:
    _note("effects", number)


@app.task(length="long", ttr="5m", on_doubt="check")
def gated(number: int) -> int:
    """Takes effect when the file "open-NUMBER" is there."""
    _note("starts", number)
    current_task().progress(1, 2)
    while not _file(f"open-{number}").exists():
        time.sleep(0.02)
    _note("effects", number)
    return 2 * number


@gated.check
def has_passed(number: int) -> bool:
    _note("checks", number)
    return number in noted(_file(""), "effects")
