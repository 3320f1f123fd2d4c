"""`access`, `token`, `metrics` and `cluster env`: access for other people and programs."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime, timedelta
from typing import Annotated
from urllib.parse import urlencode

import msgspec
from typer import Argument, Option, Typer

from oncekeeper.cli.api import cluster_of_nodes, connect, quoted
from oncekeeper.cli.options import ClusterOption, JsonOption
from oncekeeper.cli.output import BadUsage, note, print_json, print_table, tell
from oncekeeper.connection.discovery import (
    CA_VARIABLE,
    CLUSTER_VARIABLE,
    ROLES,
    TOKEN_VARIABLE,
    WORKER,
    inline_ca,
    role_text,
    role_token,
)
from oncekeeper.message.envelope import NAME
from oncekeeper.text.lists import items_with_gaps

access_app = Typer(no_args_is_help=True)
NameArgument = Annotated[str, Argument(help="A person or program, such as ann, or ci.")]
QueuesOption = Annotated[
    str | None, Option(help="Limit the role worker to these queues, such as mail,video.", show_default=False)
]


def _queues(role: str, given: str | None) -> list[str]:
    """Returns the names in ``--queues``. Raises BadUsage, also for an empty text: that would allow all queues."""
    if given is None:
        return []
    if role != WORKER:
        raise BadUsage(f"--queues is only for the role {WORKER}, not for {role}")
    names = items_with_gaps(given)
    for name in names:
        if not NAME.fullmatch(name):
            raise BadUsage(f"--queues has the name {name!r}, but each must match {NAME.pattern}")
    return names


@access_app.command("add")
def add(
    name: NameArgument,
    role: Annotated[
        str, Option(help="What it may do: view, operate, admin, submit, pull, worker, deploy, or metrics.")
    ] = "operate",
    queues: QueuesOption = None,
    days: Annotated[int, Option(min=0, help="The key expires after this many days; 0: never.")] = 0,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Let a person or program use the cluster, and print its key. A known name gets a new role and key.

    People sign in to the web console with the key. Programs read it from ONCEKEEPER_TOKEN.
    """
    end = {"expires": (datetime.now(UTC) + timedelta(days=days)).isoformat()} if days else {}
    only = {"queues": names} if (names := _queues(role, queues)) else {}  # older nodes refuse the field
    made = connect(cluster).put(f"/v1/access/{quoted(name)}", role=role, **end, **only)
    tell(made, json, made["key"])
    if not json:
        may = "run a worker" if role == WORKER else role
        note(f"{name} may {may}. The key is stored nowhere: give it to {name} now.")


@access_app.command("list")
def list_access(cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """List the people and programs that have an access key."""
    answer = connect(cluster).get("/v1/access")
    if json:
        print_json(answer)
        return
    rows = [
        (row["name"], role_text(row["role"], row.get("queues", ())), row["by"], row["expires"] or "never")
        for row in answer["access"]
    ]
    print_table(("name", "role", "added by", "ends"), rows)


@access_app.command("remove")
def remove(name: NameArgument, cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """Revoke an access key, at once and on all nodes."""
    answer = connect(cluster).delete(f"/v1/access/{quoted(name)}")
    tell(answer, json, f"{name} has no access any more")


def token(
    role: Annotated[str, Argument(help="metrics, submit, pull, worker, view, operate, or deploy.")],
    queues: QueuesOption = None,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Print a token for ONCEKEEPER_TOKEN, with the rights of one role. It is valid until the secret changes."""
    if role not in ROLES:
        raise BadUsage(f"role={role} must be one of {', '.join(ROLES)}")
    made = role_token(cluster_of_nodes(cluster).token, role, _queues(role, queues))
    tell({"role": role, "token": made}, json, made)


def environment(
    role: Annotated[
        str, Option(help="What it may do: submit, pull, worker, view, operate, or deploy.")
    ] = "submit",
    queues: QueuesOption = None,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Print the variables that a client on another machine, or under another account, needs to submit tasks."""
    roles = ("submit", "pull", WORKER, "view", "operate", "deploy")
    if role not in roles:
        raise BadUsage(f"role={role} must be one of {', '.join(roles)}")
    found = cluster_of_nodes(cluster)
    made = role_token(found.token, role, _queues(role, queues))
    variables = {CLUSTER_VARIABLE: ",".join(found.urls), TOKEN_VARIABLE: made}
    if found.ca:
        variables[CA_VARIABLE] = inline_ca(found.ca)
    if json:
        print_json(variables)
    else:
        for name, value in variables.items():
            print(f"{name}={shlex.quote(value)}")


def metrics(
    name: Annotated[str, Option(help="The value of the label `cluster`.")] = "",
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Print the part of prometheus.yml that scrapes this cluster, with a token that may read metrics only."""
    found = cluster_of_nodes(cluster)
    access: dict[str, object] = {"authorization": {"credentials": role_token(found.token, "metrics")}}
    if found.ca:
        access["tls_config"] = {"ca_file": found.ca}
    query = "?" + urlencode({"cluster": name}) if name else ""
    sources = [{"url": f"{url}/v1/metrics/targets{query}", **access} for url in found.urls]
    config = {"scrape_configs": [{"job_name": "oncekeeper", **access, "http_sd_configs": sources}]}
    # JSON is YAML.
    print(msgspec.json.format(msgspec.json.encode(config), indent=0 if json else 2).decode())
