"""The command `oncekeeper demo`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from oncekeeper.cli.options import JsonOption
from oncekeeper.cli.output import BAD_USAGE, DONE, FAILED, CliError, print_json
from oncekeeper.host.libraries import require

ORDERS_MIN = 100  # fewer orders would be done before anything could be killed
ORDERS_MAX = 10_000_000


def demo(
    orders: Annotated[int, typer.Option("--orders", help="How many orders are charged.")] = 20_000,
    dir: Annotated[
        Path | None, typer.Option("--dir", help="Keep everything there; by default a temporary directory.")
    ] = None,
    log: Annotated[
        str,
        typer.Option(
            "--log",
            help="The task log: embedded; kafka (a broker of its own, which is killed too); kafka://HOST:PORT; or "
            "postgresql://USER@HOST/DATABASE.",
        ),
    ] = "embedded",
    console: Annotated[
        bool | None,
        typer.Option(
            "--console/--no-console",
            help="Show it in the web console, and keep the cluster until Ctrl-C; by default at a terminal.",
        ),
    ] = None,
    json: JsonOption = False,
) -> int:
    """Charge orders on three nodes, kill the leader and workers, and count the money."""
    require("sqlalchemy", by="oncekeeper demo")
    if not ORDERS_MIN <= orders <= ORDERS_MAX:
        raise CliError(f"orders={orders} must be from {ORDERS_MIN} to {ORDERS_MAX}", BAD_USAGE)
    if dir is not None and dir.exists() and (not dir.is_dir() or any(dir.iterdir())):
        raise CliError(f"dir={dir} must be new or empty: the demo counts what it finds there", BAD_USAGE)
    from oncekeeper.chaos.demo.demo import run_demo
    from oncekeeper.chaos.local_kafka.trial import check_log

    check_log(log)
    if console is None:
        console = sys.stdout.isatty() and sys.stdin.isatty()
    outcome = run_demo(orders, dir, json, log, console and not json)
    if json:
        print_json(outcome.document())
    return DONE if outcome.is_right else FAILED
