"""``oncekeeper tables``: creates the tables that an application needs in its own database, and trims them."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from oncekeeper.app import App
from oncekeeper.cli.options import AppDirOption, JsonOption, seconds
from oncekeeper.cli.output import DONE, CliError, tell
from oncekeeper.cli.preparing import app_named
from oncekeeper.loading import load_app
from oncekeeper.sql import trimming
from oncekeeper.sql.database import Execute
from oncekeeper.sql.mark_table import MarkTable
from oncekeeper.sql.outbox_look import first_line

AGE_MS_MAX = 3650 * 86_400_000


def tables(
    app: Annotated[str, Argument(metavar="MODULE:APP", help="The application.")],
    app_dir: AppDirOption = None,
    trim: Annotated[
        float | None,
        Option(
            parser=seconds,
            metavar="AGE",
            help="Delete the marks that are older than this, such as 90d. At least 31d.",
        ),
    ] = None,
    json: JsonOption = False,
) -> int:
    """Create the tables of the outbox and of checks.sql, or trim old marks. It needs no cluster."""
    app, app_dir = app_named(app, app_dir)
    loaded = load_app(app, app_dir or Path.cwd())
    if trim is not None:
        return _trim(app, loaded, int(trim * 1000), json)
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


def _trim(name: str, app: App, age_ms: int, json: bool) -> int:
    if not trimming.AGE_MS_MIN <= age_ms <= AGE_MS_MAX:
        raise CliError(
            "--trim must be from 31d to 3650d: a task that waits for a retry may need its mark for 30 days"
        )
    done: dict[str, trimming.Trimmed] = {}

    def trim(execute: Execute, marks: MarkTable, database: str) -> None:
        if (table := f"{marks.name} in {database}") not in done:
            done[table] = trimming.trim(execute, marks, age_ms)

    try:
        for handler in app.handlers.values():
            if (with_marks := getattr(handler.strategy, "with_marks", None)) is not None:
                with_marks(trim)
    except Exception as error:  # noqa: BLE001 - whatever the application's driver raises
        raise CliError(f"the marks of {name} cannot be trimmed: {first_line(str(error))}") from None
    if not done:
        raise CliError(f"{name} has no marks: no handler has checks.sql or checks.django")
    lines = (f"{table}: {each.deleted:,} deleted, {each.kept:,} kept" for table, each in done.items())
    tell(
        {"app": name, "marks": {table: each._asdict() for table, each in done.items()}},
        json,
        "\n".join(lines),
    )
    return DONE
