"""``oncekeeper tables``: creates the tables that an application needs in its own database."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from typer import Argument

from oncekeeper.cli.options import AppDirOption, JsonOption
from oncekeeper.cli.output import DONE, CliError, tell
from oncekeeper.cli.preparing import app_named
from oncekeeper.loading import load_app
from oncekeeper.sql.outbox_look import first_line


def tables(
    app: Annotated[str, Argument(metavar="MODULE:APP", help="The application.")],
    app_dir: AppDirOption = None,
    json: JsonOption = False,
) -> int:
    """Create the tables of the outbox and of checks.sql, unless they exist. It needs no cluster."""
    app, app_dir = app_named(app, app_dir)
    loaded = load_app(app, app_dir or Path.cwd())
    steps = [getattr(each.strategy, "prepare_marks", None) for each in loaded.handlers.values()]
    steps.append(loaded.outbox.create if loaded.outbox is not None else None)
    if not any(steps):
        raise CliError(f"{app} needs no tables: it has no outbox, and no handler with checks.sql")
    try:
        for step in filter(None, steps):
            step()
    except Exception as error:  # noqa: BLE001 - whatever the application's driver raises
        raise CliError(f"the tables of {app} cannot be created: {first_line(str(error))}") from None
    tell({"app": app}, json, f"the tables of {app} exist")
    return DONE
