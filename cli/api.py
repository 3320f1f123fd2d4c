"""Sends requests of the command line to the nodes of a cluster, one after the other, until one answers."""

from __future__ import annotations

import getpass
import os
import ssl
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from oncekeeper.cli import digits
from oncekeeper.cli.output import FAILED, UNREACHABLE, BadUsage, CliError, note
from oncekeeper.cli.without_disks import NeedsNodes
from oncekeeper.connection.api_client import ApiClient, NoReply
from oncekeeper.connection.cluster_names import (
    DIRECTORY_DEFAULT,
    DatabasePlace,
    cluster_in_environment,
    place_of,
)
from oncekeeper.connection.discovery import Cluster, directory_above, find_cluster, tls_context
from oncekeeper.errors import ClusterUnreachable, NoCluster, Refused
from oncekeeper.node.cluster.addresses import Address

# The kernel accepts connections for a node that is paused (SIGSTOP). Only a timeout shows that it does not answer.
TIMEOUT_S = 10.0


def directory_of(cluster: str | None) -> Path:
    """Returns the cluster's data directory. Raises CliError if addresses of nodes were given instead."""
    try:
        place = place_of(cluster or None)
    except NoCluster as error:
        raise BadUsage(str(error)) from None
    if isinstance(place, DatabasePlace):
        raise NeedsNodes
    if isinstance(place, tuple):
        raise BadUsage(f"cluster={','.join(place)} names addresses; this command needs a data directory")
    return place or Path(DIRECTORY_DEFAULT).absolute()


def cluster_of_nodes(cluster: str | None) -> Cluster:
    """Finds the cluster for a command that has no meaning for containers without disks."""
    if (found := find_cluster(cluster)).database:
        raise NeedsNodes
    return found


def named_or_above(cluster: str | None) -> str | None:
    """Returns the cluster that the user has named. If there is none, and the current folder has no data directory,
    returns the nearest one in its parents, and says so. Commands that make a cluster must not use this."""
    if cluster or cluster_in_environment() or (above := directory_above()) is None:
        return cluster
    note(f"using the cluster in {above}")
    return str(above)


def user_name() -> str:
    """Returns the name under which this user's changes are recorded. In containers a user often has only a
    number."""
    try:
        return getpass.getuser()
    except OSError:
        return f"uid-{os.getuid()}"


class Unanswered(CliError):
    """No node answered. ``maybe`` is true if a node may still have carried out the request."""

    def __init__(self, message: str, maybe: bool) -> None:
        super().__init__(message, UNREACHABLE)
        self.maybe = maybe


class Api:
    def __init__(
        self,
        targets: Sequence[Address | str],
        token: str,
        name: str,
        tls: ssl.SSLContext | None = None,
        database: str = "",
    ) -> None:
        """``tls``: the context that checks the nodes' certificates. None if they use HTTP without TLS.
        ``database``: the URL through which containers are asked, in place of the others."""
        self.database = database
        self.name = name
        self.directory: Path | None = None  # the cluster's data directory, if it is on this machine
        self.way = ([str(target) for target in targets], token, tls)
        """What the console needs to reach the same nodes: their addresses, the token, and the TLS context."""
        self._nodes = ApiClient(*self.way, name)
        if database:
            from oncekeeper.cli.stand_in_client import StandInClient

            self._nodes = StandInClient(database)
        self._nodes.float_hook = digits.read_number

    def get(self, path: str, **query: object) -> Any:
        asked = {key: value for key, value in query.items() if value is not None}
        return self.ask("GET", f"{path}?{urlencode(asked)}" if asked else path)

    def pages(self, path: str, **query: object) -> Iterator[Any]:
        """Gets one page of a list after the other."""
        after = ""
        while after is not None:
            page = self.get(path, after=after or None, **query)
            yield page
            after = page["next"]

    def post(self, path: str, body: object = None, more_s: float = 0.0) -> Any:
        """``more_s``: how much longer than usual a node may take for the answer."""
        return self.ask("POST", path, digits.encode(body if body is not None else {}), more_s=more_s)

    def act(self, path: str, more_s: float = 0.0, **body: object) -> Any:
        """Posts a change in the name of this user."""
        return self.post(path, {"by": user_name(), **body}, more_s)

    def put(self, path: str, **body: object) -> Any:
        return self.ask("PUT", path, digits.encode({"by": user_name(), **body}))

    def delete(self, path: str) -> Any:
        return self.ask("DELETE", f"{path}?{urlencode({'by': user_name()})}")

    def post_lines(self, path: str, lines: list[bytes]) -> Any:
        return self.ask("POST", path, b"\n".join(lines) + b"\n", "application/x-ndjson")

    def ask(
        self, method: str, path: str, body: bytes = b"", kind: str = "application/json", more_s: float = 0.0
    ) -> Any:
        """Asks one node after the other until one carries out the request, and returns its answer.

        A request may arrive twice. So callers choose the ids of new tasks beforehand.
        """
        timeout_s = TIMEOUT_S + more_s
        try:
            return self._nodes.ask(
                method, path, body or None, kind=kind, timeout_s=timeout_s, connect_s=TIMEOUT_S
            )
        except Refused as error:
            raise _refused(error) from None
        except ClusterUnreachable as error:
            raise Unanswered(str(error), error.maybe) from None

    def keep_only(self, targets: Sequence[Address]) -> None:
        self._nodes.addresses = [str(target) for target in targets]

    def ask_each(self, path: str) -> Iterator[tuple[str, Any]]:
        """Asks every node. Yields each node's address and answer, or None if the node gives no good answer."""
        if self.database:
            self._nodes.addresses = [row["node"] for row in self.get("/v1/nodes")["nodes"] if row["up"]]
        for node in self._nodes.addresses:
            try:
                reply = self._nodes.ask_one(node, "GET", path, timeout_s=TIMEOUT_S, connect_s=TIMEOUT_S)
                yield node, reply.document(digits.read_number) if reply.status == 200 else None
            except NoReply, ValueError:
                yield node, None


def _refused(error: Refused) -> CliError:
    text = str(error)
    field = error.field
    if error.status == 401:
        text = f"{text}: the token is not this cluster's (ONCEKEEPER_TOKEN, or the directory's secret)"
    if field and str(field) not in text:
        text = f"{field}: {text}"
    refusal = CliError(text, FAILED, field=field, status=error.status, outcomes=error.answer.get("outcomes"))
    if error.answer.get("unknown"):  # an earlier try of this request got no answer
        refusal.details["unknown"] = True
    return refusal


def may_be_carried_out(error: CliError) -> bool:
    """Whether a node may have carried out the request that ended with this error."""
    return error.maybe if isinstance(error, Unanswered) else bool(error.details.get("unknown"))


def connect(cluster: str | Path | None) -> Api:
    """Finds the cluster and its token, by name, environment or default. It sends nothing yet."""
    try:
        found = find_cluster(cluster or named_or_above(None))
        tls = tls_context(found.ca) if found.urls and found.urls[0].startswith("https://") else None
    except NoCluster as error:
        raise CliError(str(error), UNREACHABLE) from None
    api = Api(found.addresses, found.token, str(found), tls, found.database)
    api.directory = found.directory
    return api


def connect_nodes(cluster: str | None) -> Api:
    """Does ``connect`` for a command that has no meaning for containers without disks."""
    if (api := connect(cluster)).database:
        raise NeedsNodes
    return api


def connect_directory(directory: Path) -> Api:
    return connect(directory)


def quoted(part: str) -> str:
    return quote(part, safe="")
