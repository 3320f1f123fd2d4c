"""An application with each kind of rule for values. Its handlers write their runs into a file of the test.

A task's ``mishap``: its first attempt fails ("fail"); or, until the file ``open-VALUE`` exists, it gives up ("die")
or waits ("wait"). ``changing`` takes its options from the file rule.json, so a restart brings new code."""

from __future__ import annotations

import asyncio
import json
import os
import time

from sqlalchemy import create_engine

from oncekeeper import App, GiveUp, current_task
from tests.support.recorder import checked_by, home, record

HOME = home()
RUNS = HOME / "runs.jsonl"
RULE = HOME / "rule.json"
AT_ONCE = 2
STARTS = 10
WINDOW_S = 2
DEBOUNCE_S = 1
DEBOUNCE_S_MAX = 4

engine = create_engine(f"sqlite:///{HOME / 'bank.db'}", connect_args={"timeout": 60})
app = App("bank", cluster=os.environ.get("ONCE_TEST_CLUSTER"), outbox=engine, ttr=600, retry_delay=0.05)


def note(what: str, name: str) -> None:
    record(RUNS, json.dumps([what, name, time.time()]))


def work(value: str, name: str, mishap: str, seconds: float = 0.002) -> None:
    assert not current_task().due_ms, "no task is delayed, even if it has waited in the store"
    note("start", name)
    gate = HOME / f"open-{value}"
    while mishap == "wait" and not gate.exists():
        time.sleep(0.02)
    time.sleep(seconds)
    if mishap == "die" and not gate.exists():
        note("fail", name)
        raise GiveUp("as planned")
    if mishap == "fail" and current_task().attempt == 1:
        note("fail", name)
        raise ValueError("as planned")
    note("effect", name)


def has_effect(value: str, name: str, mishap: str = "") -> bool:
    return f'["effect", "{name}",'.encode() in RUNS.read_bytes()


checked = checked_by(has_effect, app, retries=20, retry_delay_max=0.2)


@checked(per="value", ordered=True)
def deposit(value: str, name: str, mishap: str = "") -> None:
    work(value, name, mishap)


@checked(per="value", ordered=True)
async def withdraw(value: str, name: str, mishap: str = "") -> None:
    await asyncio.to_thread(work, value, name, mishap)


@checked(per="value", ordered="letters", if_dead="run")
def notify(value: str, name: str, mishap: str = "") -> None:
    work(value, name, mishap)


@checked(per="value", concurrency=AT_ONCE)
def export(value: str, name: str, mishap: str = "") -> None:
    work(value, name, mishap, 0.01)


@checked(per="value", rate=f"{STARTS}/{WINDOW_S}s")
def call(value: str, name: str, mishap: str = "") -> None:
    work(value, name, mishap)


@checked(per="value", unique="waiting")
def refresh(value: str, name: str, mishap: str = "") -> None:
    work(value, name, mishap, 0.3)


@checked(per="value", unique="unfinished")
def rebuild(value: str, name: str, mishap: str = "") -> None:
    work(value, name, mishap, 0.3)


@checked(per="value", debounce=DEBOUNCE_S, debounce_max=DEBOUNCE_S_MAX)
def index(value: str, name: str, mishap: str = "") -> None:
    work(value, name, mishap)


@checked(**(json.loads(RULE.read_text()) if RULE.exists() else {}))
def changing(value: str, name: str, mishap: str = "") -> None:
    work(value, name, mishap, 0.01)
