"""`access`, `token`, `metrics` and `cluster env`: access for other people and programs."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime, timedelta
from typing import Annotated
from urllib.parse import urlencode

import msgspec
from typer import Argument, Option, Typer

from oncekeeper.cli.api import connect, quoted
from oncekeeper.cli.options import ClusterOption, JsonOption
from oncekeeper.cli.output import BadUsage, note, print_json, print_table, tell
from oncekeeper.connection.discovery import (
    CA_VARIABLE,
    CLUSTER_VARIABLE,
    ROLES,
    TOKEN_VARIABLE,
    find_cluster,
    inline_ca,
    role_token,
)

access_app = Typer(no_args_is_help=True)
NameArgument = Annotated[str, Argument(help="A person or program, such as ann, or ci.")]


@access_app.command("add")
def add(
    name: NameArgument,
    role: Annotated[
        str, Option(help="What it may do: view, operate, admin, submit, pull, deploy, or metrics.")
    ] = "operate",
    days: Annotated[int, Option(min=0, help="The key expires after this many days; 0: never.")] = 0,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Let a person or program use the cluster, and print its key. A known name gets a new role and key.

    People sign in to the web console with the key. Programs read it from ONCEKEEPER_TOKEN.
    """
    end = {"expires": (datetime.now(UTC) + timedelta(days=days)).isoformat()} if days else {}
    made = connect(cluster).put(f"/v1/access/{quoted(name)}", role=role, **end)
    tell(made, json, made["key"])
    if not json:
        note(f"{name} may {role}. The key is stored nowhere: give it to {name} now.")


@access_app.command("list")
def list_access(cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """List the people and programs that have an access key."""
    answer = connect(cluster).get("/v1/access")
    if json:
        print_json(answer)
        return
    rows = [(row["name"], row["role"], row["by"], row["expires"] or "never") for row in answer["access"]]
    print_table(("name", "role", "added by", "ends"), rows)


@access_app.command("remove")
def remove(name: NameArgument, cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """Take access away, at once and on all nodes."""
    answer = connect(cluster).delete(f"/v1/access/{quoted(name)}")
    tell(answer, json, f"{name} has no access any more")


def token(
    role: Annotated[str, Argument(help="metrics, submit, pull, view, operate, or deploy.")],
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Print a token for ONCEKEEPER_TOKEN. It is valid as long as the cluster's secret.

    metrics: only metrics. submit: submit tasks, and read their results. pull: run tasks of handlers with
    kind="pulled", and say how they ended. view: see everything, and change nothing.
    operate: also cancel, retry, rule on suspects, and change queues and schedules.
    deploy: deploy code that is signed with an accepted key.
    """
    if role not in ROLES:
        raise BadUsage(f"role={role} must be one of {', '.join(ROLES)}")
    made = role_token(find_cluster(cluster).token, role)
    tell({"role": role, "token": made}, json, made)


def environment(
    role: Annotated[str, Option(help="What it may do: submit, pull, view, operate, or deploy.")] = "submit",
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Print the variables that a program on another machine, or under another account, needs to submit tasks."""
    roles = ("submit", "pull", "view", "operate", "deploy")
    if role not in roles:
        raise BadUsage(f"role={role} must be one of {', '.join(roles)}")
    found = find_cluster(cluster)
    variables = {CLUSTER_VARIABLE: ",".join(found.urls), TOKEN_VARIABLE: role_token(found.token, role)}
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
    found = find_cluster(cluster)
    access: dict[str, object] = {"authorization": {"credentials": role_token(found.token, "metrics")}}
    if found.ca:
        access["tls_config"] = {"ca_file": found.ca}
    query = "?" + urlencode({"cluster": name}) if name else ""
    sources = [{"url": f"{url}/v1/metrics/targets{query}", **access} for url in found.urls]
    config = {"scrape_configs": [{"job_name": "oncekeeper", **access, "http_sd_configs": sources}]}
    # JSON is YAML.
    print(msgspec.json.format(msgspec.json.encode(config), indent=0 if json else 2).decode())
