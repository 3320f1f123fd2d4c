"""Handlers that misbehave as their task says, beside innocent ones that a person would be asked about.

Each handler takes ``do``, the name of a deed in hostile_deeds.py, and then takes effect as those of real_app do,
unless the deed ends it. An innocent task has ``do=""``. One that ``waits`` stands in the middle of its run until it
is released.
"""

from __future__ import annotations

import asyncio
import contextlib
import decimal
import functools
import os
from collections.abc import Callable, Iterator
from typing import Any

from tests.support.hostile_deeds import ASYNC_DEEDS, DEEDS, Return, tenant
from tests.support.real_app import HOME, app, effect
from tests.support.recorder import wait_for_file

decimal.getcontext().prec = 20  # the import sets what all tasks shall find


def catch(name: str) -> None:
    note = HOME / "caught" / name
    note.with_suffix(".new").write_text(f"{os.getpid()} {os.getppid()}")
    note.with_suffix(".new").rename(note)


def run(name: str, do: str) -> Any:
    seen = (tenant.get(), decimal.getcontext().prec)
    if seen != ("", 20):
        raise RuntimeError(f"what another task has set is seen here: {seen}")
    with contextlib.suppress(Return):
        answer = DEEDS[do]() if do in DEEDS else None
        effect(name)
        return answer


@app.task(on_doubt="hold", ttr=60, retries=0)
def threaded(name: str, do: str = "") -> Any:
    if do == "waits":
        catch(name)
        wait_for_file(HOME / "released" / name)  # a neighbour may clear the environment
    return run(name, do)


@app.task(on_doubt="hold", ttr=60, retries=0, kind="cpu")
def computed(name: str, do: str = "") -> Any:
    return run(name, do)


@app.task(on_doubt="hold", ttr=60, retries=0)
async def awaited(name: str, do: str = "") -> Any:
    if do == "waits":
        catch(name)
        while not (HOME / "released" / name).exists():
            await asyncio.sleep(0.005)
    if do in ASYNC_DEEDS:
        await ASYNC_DEEDS[do]()
    return run(name, do)


def plainly(function: Callable[..., Any]) -> Callable[..., Any]:
    """A decorator of the usual kind, which hides what kind of function it has."""

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return call


@app.task(on_doubt="hold")
@plainly
async def hidden_async(name: str, do: str = "") -> None:
    effect(name)


@app.task(on_doubt="hold", kind="cpu")
@plainly
def hidden_generator(name: str, do: str = "") -> Iterator[None]:
    yield effect(name)
