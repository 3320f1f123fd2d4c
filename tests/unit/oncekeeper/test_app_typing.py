"""What a type checker sees of an application: submit has the signature of the function."""

from __future__ import annotations

import re
from pathlib import Path

from mypy import api

SNIPPET = """
from oncekeeper import App, Handle, checks, workflows

app = App("shop")

@app.task(time_limit=30, on_doubt="check")
def charge(order_id: int, amount_cents: int = 5) -> str:
    return ""

@charge.check
def was_charged(order_id: int, amount_cents: int = 5) -> bool | None:
    return None

@app.task
async def fetch(url: str) -> bytes:
    return b""

@app.task(on_doubt=checks.file("out/{n}"))
def plain(n: int) -> None: ...

async def use() -> None:
    reveal_type(charge(1))
    reveal_type(charge.submit(1, amount_cents=2))
    reveal_type(charge.submit(1).result(timeout=5))
    reveal_type(await charge.submit_async(order_id=1))
    reveal_type(charge.submit_many([(1, 2)])[0].result())
    reveal_type(charge.options(key="k", ttr=5, when_due="run").submit(1).result())
    reveal_type(await fetch("x"))
    reveal_type(fetch.submit("x").result())
    reveal_type(was_charged(1))
    charge.submit("1")            # error
    charge.submit()               # error
    charge.submit(1, colour=2)    # error
    charge.options(key="k").submit(1, key="k")  # error
    charge.options(colour="red")  # error
    charge.options(if_fails="skip")  # error
    charge.submit(1).status() == "done"  # error
    app.task(on_doubt="retry")    # error
    app.task(kind="thread")       # error
    fetch.submit(5)               # error
    plain.submit(n="x")           # error
    wider: Handle[object] = charge.submit(1)
    other: Handle[int] = charge.submit(1)  # error

PAID = workflows.MessageKind("paid", int)

@app.workflow
def sign_up(order_id: int) -> float:
    reveal_type(workflows.receive(PAID))
    reveal_type(workflows.receive("name", str, timeout="1d"))
    reveal_type(workflows.first([charge.submit(1)]).result())
    sign_up.restart("1")          # error

@app.workflow(queue="slow")
async def crawl(url: str) -> bytes:
    reveal_type(sign_up(1))
    return await fetch(url)

async def steer() -> None:
    reveal_type(sign_up.options(key="k").submit(1).result())
    reveal_type(await crawl.run(key="k").result_async())
    sign_up.run(key="k").send(PAID, 1)
    sign_up.run(key="k").send(PAID, "1")  # error
    sign_up.submit("1")           # error
    app.workflow(retries=3)       # error

@charge.undo(retries=3)
def refund(order_id: int, result: str) -> int:
    with workflows.shield(), workflows.saga():
        return 1

@fetch.undo
async def forget(url: str) -> None:
    reveal_type(refund.submit(1, "paid"))
    refund.submit("1", "paid")    # error
    charge.undo(retries="3")      # error

@charge.check                     # error
def wrong(order: str) -> bool:
    return True
"""

REVEALED = ["str", "Handle[str]", "str", "Handle[str]", "str", "str", "bytes", "bytes", "bool | None"]
REVEALED += ["int", "str | None", "str", "float", "float", "bytes", "Handle[int]"]


def test_submit_is_checked_against_the_function(tmp_path: Path) -> None:
    file = tmp_path / "snippet.py"
    file.write_text(SNIPPET)
    root = Path(__file__).parents[3]
    output, problems, _ = api.run(
        [
            "--strict",
            "--no-error-summary",
            f"--config-file={root / 'pyproject.toml'}",
            f"--cache-dir={root / '.mypy_cache'}",  # `make lint` has filled it
            str(file),
        ]
    )
    assert not problems
    lines = SNIPPET.splitlines()
    wanted = {number for number, line in enumerate(lines, 1) if line.endswith("# error")}
    found = {int(match[1]) for match in re.finditer(r"snippet\.py:(\d+): error", output)}
    assert found == wanted, output
    revealed = re.findall(r'Revealed type is "(.*?)"', output)
    assert [re.sub(r"\b(?:builtins|oncekeeper\.handle)\.", "", text) for text in revealed] == REVEALED
