"""The application of tests/cluster/test_diskless_questions.py. Each effect is a line in the file EFFECTS."""

from __future__ import annotations

import os

from oncekeeper import App

app = App("asked")


@app.task
def echo(text: str) -> str:
    with open(os.environ["EFFECTS"], "a", encoding="utf-8") as effects:
        effects.write(f"{text[:40]}\n")
    return text


@app.task
def relay(text: str) -> str:
    return echo.submit(text).id


@app.task(retries=0)
def fail(text: str) -> str:
    print(f"about {text}")
    raise ValueError(f"no {text}")
