"""``oncekeeper database apps``: the applications that may use a cluster in PostgreSQL."""

from __future__ import annotations

import re
from typing import Annotated

from typer import Option

from oncekeeper.cli.options import JsonOption
from oncekeeper.cli.output import DONE, BadUsage, tell
from oncekeeper.cli.run import database_url

_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,399}")


def apps(
    add: Annotated[list[str] | None, Option(metavar="NAME", help="Let this application in, too.")] = None,
    remove: Annotated[
        list[str] | None, Option(metavar="NAME", help="Refuse it from its next start on.")
    ] = None,
    json: JsonOption = False,
) -> int:
    """Show or change which applications may use this schema. The first container names its own.

    To rename an application, add the new name, deploy, and remove the old one.
    """
    url = database_url()
    from oncekeeper.diskless.applications import change_names
    from oncekeeper.diskless.schema import open_cluster

    for name in add or ():
        if not _NAME.fullmatch(name):
            raise BadUsage(f"--add {name!r} must be the name of an application, as its refusal shows it")
    try:
        names = change_names(open_cluster(url, create=False).log.url, add or (), remove or ())
    except ValueError as error:
        raise BadUsage(f"--remove {error}") from None
    tell(
        {"applications": list(names)}, json, "\n".join(names) or "none yet: the next container names its own"
    )
    return DONE
