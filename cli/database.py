"""``oncekeeper database``: commands for a cluster that has nothing but PostgreSQL."""

from __future__ import annotations

from typing import Annotated

import typer
from typer import Option

from oncekeeper.cli.options import JsonOption
from oncekeeper.cli.output import DONE, tell
from oncekeeper.cli.run import database_url

database_app = typer.Typer(no_args_is_help=True)


@database_app.command("migrate")
def migrate(
    partitions: Annotated[
        int | None,
        Option(min=1, max=4096, help="Of a new cluster: so many containers get tasks; by default 12."),
    ] = None,
    json: JsonOption = False,
) -> int:
    """Create or update the tables in the database that ONCEKEEPER_CLUSTER names.

    It is optional, because each container does the same when it starts.
    """
    url = database_url()
    from pathlib import Path

    from oncekeeper.diskless.schema import open_cluster

    from oncekeeper.log.postgresql.address import parse_url
    from oncekeeper.node.diskless.config import check_partitions, given_settings, own_config

    settings = given_settings({"partitions": partitions} if partitions else {})
    config = own_config(settings, Path.cwd())
    identity = open_cluster(url, create=True, partitions=config.partitions)
    if "partitions" in settings:
        check_partitions(config.partitions, identity)
    tell(
        {"cluster_id": identity.cluster_id, "partitions": identity.partitions},
        json,
        f"the tables in {parse_url(identity.log.url)} are up to date, with {identity.partitions} partitions",
    )
    return DONE
