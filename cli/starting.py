"""Starts, restarts and stops the nodes of this machine."""

from __future__ import annotations

import re
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Container, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from oncekeeper.cli.api import Api, connect_directory
from oncekeeper.cli.changed_code import keep_loaded
from oncekeeper.cli.logs import TailedLog, parsed
from oncekeeper.cli.output import BAD_USAGE, CliError, note, print_json
from oncekeeper.cli.preparing import OUTPUT_LINES, check_application, have_deployed_code
from oncekeeper.cli.status import print_nodes
from oncekeeper.cli.turns import keeps_majority, restart_turn
from oncekeeper.node.cluster.config import load_config
from oncekeeper.node.cluster.directory import ClusterDirectory, open_cluster, refuse_nodeless, was_removed
from oncekeeper.node.cluster.locks import Locked, is_held, lock_holder, signal_holder
from oncekeeper.node.cluster.supervisor import (
    BACKOFF_S_MAX,
    EXIT_LOCKED,
    StopTime,
    drain_s,
    start_node,
    start_supervisor,
)
from oncekeeper.node.cluster.tls import load_tls
from oncekeeper.text.words import counted, with_and

POLL_S = 0.05
ELSEWHERE_S = 15.0
"""How long commands wait for nodes of other machines. Those may be started much later."""
DOWN_S = 2 * BACKOFF_S_MAX
"""If a node is down for this long, we conclude that its supervisor will not start it again."""
EXITS_MAX = 3
"""If a node ends this often while the cluster starts, we conclude that it will go on failing."""
SUPERVISOR_END_S = 3.0
RETURN_S = 60.0
"""How long a restart waits for a node of another machine whose vote is needed."""
OTHERS_GO_ON = "The other nodes go on if they can. When this is fixed: oncekeeper cluster start"
ALL_STOP = "Too few nodes are left, so all nodes of this machine are stopped."
_FIRST_LINE = re.compile(r"node \S+, pid \d+, of cluster ")
"""With this message a node begins each run in its log."""
_TIME = r"\d{4}-\d\d-\d\dT\S+"

# --- up -------------------------------------------------------------------------------------------


def node_rows(api: Api) -> list[dict[str, Any]]:
    """Returns a row for each node, as it describes itself.
    The row of a node that does not answer has an "error"."""
    return list(api.get("/v1/nodes")["nodes"])


def own_status(cluster: ClusterDirectory, node: str) -> dict[str, Any]:
    """Returns the node's status, or {} if it does not answer. Asks no other node, which might hang."""
    api = connect_directory(cluster.dir)
    api.keep_only([cluster.peers[node].http])
    return next(api.ask_each("/v1/node"))[1] or {}


def is_ready(rows: Iterable[dict[str, Any]], names: Container[str] | None = None) -> bool:
    """Whether a leader is elected, and every node that has an application takes work.
    ``names``: only these nodes must take work; the others are on other machines."""
    rows = list(rows)
    awaited = [row for row in rows if names is None or row.get("node") in names]
    return any(row.get("role") == "leader" for row in rows) and all(map(_is_up, awaited))


def has_started(rows: Iterable[dict[str, Any]], names: Container[str]) -> bool:
    """Whether these nodes answer. They may still wait for the nodes of other machines."""
    return any(row.get("up") and row.get("node") in names for row in rows)


def _is_up(row: dict[str, Any]) -> bool:
    """Whether the node has started. That includes a node that cannot reach its task log: it takes work when the
    log is back."""
    has_joined = row.get("session") and row.get("app") == ""
    return bool(row.get("takes_work") or has_joined or row.get("lacks") == "log")


def _takes_part(row: dict[str, Any]) -> bool:
    """Whether the node is up, or at least votes. A node that can start no worker still votes, and must not
    prevent a restart, which may repair it."""
    return _is_up(row) or bool(row.get("session") and row.get("lacks"))


def wait_ready(
    api: Api,
    timeout_s: float,
    check: Callable[[], None],
    is_enough: Callable[[list[dict[str, Any]]], bool] = is_ready,
) -> list[dict[str, Any]]:
    """Waits until the cluster takes work, and returns its nodes. ``check`` is called again and again, and raises
    an error if the cluster cannot start."""
    deadline = time.monotonic() + timeout_s
    said = "no node answers"
    while True:
        check()
        try:
            rows = node_rows(api)
            if is_enough(rows):
                return rows
            said = _lacking(rows)
        except CliError as error:
            said = str(error)
        if time.monotonic() > deadline:
            raise CliError(f"the cluster does not take work after {timeout_s:g} s: {said}")
        time.sleep(POLL_S)


def _lacking(rows: Iterable[dict[str, Any]]) -> str:
    """Returns why the cluster is not ready."""
    lacks = (
        str(row.get("error") or f"{row.get('node')} does not take work yet")
        for row in rows
        if not _is_up(row)
    )
    return ", ".join(lacks) or "no leader is elected"


class _StartFailure(NamedTuple):
    node: str
    exit_code: object
    output: str


class StartFailures:
    """The nodes that cannot be started, until the person is told.

    Nodes often fail one after the other for the same reason. So a command that starts them all waits until it knows
    whether the others go on. Then it can give each reason once, and the advice that fits."""

    def __init__(self, cluster: ClusterDirectory) -> None:
        self._cluster = cluster
        self._failures: dict[str, _StartFailure] = {}

    def add(self, node: str, exit_code: object) -> None:
        self._failures[node] = _StartFailure(node, exit_code, output_tail(self._cluster, node))

    def discard(self, node: str) -> None:
        self._failures.pop(node, None)

    def take(self) -> str:
        """Returns what the nodes have said, and forgets them; "" if there are none."""
        alike: dict[str, list[_StartFailure]] = {}
        for node, failure in sorted(self._failures.items()):
            reason = re.sub(rf"{_TIME}|\b{re.escape(node)}\b", "", failure.output)
            alike.setdefault(reason, []).append(failure)
        self._failures = {}
        return "\n".join(map(_diagnosis, alike.values()))

    def tell(self, say: Callable[[str], None]) -> None:
        """Tells of the nodes, if there are any, as the cluster goes on without them."""
        if nodes := sorted(self._failures):
            say(f"{self.take()}\n{OTHERS_GO_ON} {nodes[0] if len(nodes) == 1 else 'NODE'}")


def _diagnosis(alike: list[_StartFailure]) -> str:
    first = alike[0]
    names = with_and([each.node for each in alike])
    who = first.node if alike[1:] else "It"
    return f"{names} cannot be started (exit code {first.exit_code}). {who} said:\n{first.output}"


class SupervisorLog:
    """Reads the new lines in ``supervisor.log``, to see whether the supervisor in the background has failures."""

    def __init__(self, cluster: ClusterDirectory) -> None:
        self._cluster = cluster
        self._log = TailedLog(cluster.dir / "supervisor.log")
        self._log.read()  # what former supervisors said
        self._exits: dict[str, int] = {}
        self.hopeless: set[str] = set()
        """The nodes that cannot be started."""
        self.untold = StartFailures(cluster)

    def refuse_failures(self, process: subprocess.Popen[bytes]) -> None:
        """Like ``collect_failures``, but tells at once of the nodes that cannot be started."""
        self.collect_failures(process)
        self.untold.tell(note)

    def collect_failures(self, process: subprocess.Popen[bytes]) -> None:
        """Raises CliError if the supervisor has ended, or if too many nodes cannot be started. Otherwise the nodes
        that cannot be started are left in ``untold``."""
        for event in self._log.read():
            if event.get("supervisor") != process.pid:
                continue  # from another supervisor that was started for this directory at the same time
            node = event.get("node", "")
            if event.get("event") in ("failed", "refused"):
                raise CliError(str(event.get("detail")))
            if event.get("event") == "exited" and not was_removed(self._cluster, node):
                self._exits[node] = self._exits.get(node, 0) + 1
                if event.get("exit_code") == BAD_USAGE or self._exits[node] == EXITS_MAX:
                    self._give_up(node, event.get("exit_code"))
        if process.poll() is not None:
            raise CliError(f"the supervisor ended with {process.returncode}; see {self._log.path}")

    def _give_up(self, node: str, code: object) -> None:
        self.hopeless.add(node)
        self.untold.add(node, code)
        if not do_others_suffice(self._cluster, self.hopeless):
            raise CliError(f"{self.untold.take()}\n{ALL_STOP}")


def do_others_suffice(cluster: ClusterDirectory, hopeless: Container[str]) -> bool:
    """Whether more than half of this machine's nodes remain if the ``hopeless`` ones cannot be started."""
    ours = open_cluster(cluster.dir).staying
    return 2 * sum(node in hopeless for node in ours) < len(ours)


def output_tail(cluster: ClusterDirectory, node: str) -> str:
    """Returns the last lines of the node's log for people: errors, and lines that are no JSON. They are of the last
    run that has any, because a supervisor may have begun the next one."""
    try:
        lines = (cluster.node_dir(node) / "node.log").read_bytes().strip().splitlines()
    except OSError:
        return "  (nothing)"
    runs: list[list[dict[str, Any]]] = [[]]
    for line in map(parsed, lines):
        if line.get("level", "error") in ("error", "critical"):
            runs[-1].append(line)
        elif _FIRST_LINE.match(line.get("message", "")):
            runs.append([])
    errors = next((run for run in reversed(runs) if run), runs[0])
    said = (
        " ".join(line[name] for name in ("time", "message") if name in line)
        for line in errors[-OUTPUT_LINES:]
    )
    return "\n".join(f"  {text}" for text in said) or "  (nothing)"


def give_up(cluster: ClusterDirectory, process: subprocess.Popen[bytes]) -> None:
    """Stops the cluster that our supervisor has started. If another supervisor was faster,
    stops only our supervisor."""
    if lock_holder(cluster.supervisor_lock) == process.pid:
        bring_down(cluster, timeout_s=10)
    elif process.poll() is None:
        process.terminate()
    process.wait()


def start_detached(
    cluster: ClusterDirectory,
    *,
    restart: bool = True,
    console: bool = False,
    timeout_s: float = 300.0,
    is_enough: Callable[[Iterable[dict[str, Any]], Container[str]], bool] = is_ready,
) -> list[dict[str, Any]]:
    """Starts this machine's nodes in the background. Returns all nodes, as soon as ours take work."""
    watched = SupervisorLog(cluster)
    process = start_supervisor(cluster, restart=restart, console=console)
    try:
        api = connect_directory(cluster.dir)
        rows = wait_ready(
            api,
            timeout_s,
            lambda: watched.collect_failures(process),
            lambda rows: is_enough(rows, set(open_cluster(cluster.dir).staying) - watched.hopeless),
        )
    except BaseException:
        if diagnosis := watched.untold.take():
            note(diagnosis)
        # Stop the nodes that were started. Otherwise half a cluster would be left in the background.
        give_up(cluster, process)
        raise
    watched.untold.tell(note)
    return rows


def print_up(cluster: ClusterDirectory, rows: list[dict[str, Any]], as_json: bool) -> None:
    if as_json:
        print_json({"dir": str(cluster.dir), "app": cluster.app, "nodes": rows})
        return
    print_nodes(rows)
    what = cluster.app or "for remote workers"
    print(f"\n{counted(sum(map(_is_up, rows)), 'node runs', 'nodes run')} {what}; data in {cluster.dir}")


def report_running(cluster: ClusterDirectory, as_json: bool) -> None:
    """Says that this machine's nodes take work, or for which nodes of other machines they wait."""
    ours = cluster.staying
    try:
        rows = wait_ready(
            connect_directory(cluster.dir), ELSEWHERE_S, lambda: None, lambda rows: is_ready(rows, ours)
        )
    except CliError as error:
        note(f"{', '.join(ours)} runs, and takes work when enough nodes of the other machines run ({error})")
        rows = []
    if rows or as_json:
        print_up(cluster, rows, as_json)


def refuse_trouble(nodes: Collection[str], rows: list[dict[str, Any]]) -> None:
    """Raises CliError if a node is not well. The cluster might lose its majority if ``nodes`` stopped then."""
    absent = [row for row in rows if not _takes_part(row)]
    if absent or not is_ready(rows, ()):
        raise CliError(f"{', '.join(nodes)} cannot be restarted while tasks run: {_lacking(absent)}")


def check_restart(cluster: ClusterDirectory) -> None:
    """Raises an error if this machine's nodes could not start again."""
    refuse_nodeless(cluster)
    if not is_held(cluster.supervisor_lock):
        raise CliError(f"no supervisor of {cluster.dir} would start the nodes again: oncekeeper cluster up")
    for node in cluster.here:
        load_tls(load_config(cluster.config_path(node)))
    if not have_deployed_code(cluster):
        keep_loaded(cluster.dir, check_application(cluster.app, cluster.app_dir))


class RestartWatch:
    """Starts the nodes that their supervisor leaves down: because of ``--no-restart``, or of their exit code."""

    def __init__(self, cluster: ClusterDirectory, nodes: Iterable[str]) -> None:
        self._cluster = cluster
        self._seen_s = dict.fromkeys(nodes, time.monotonic())
        self._started: dict[str, subprocess.Popen[bytes]] = {}

    def check(self) -> None:
        """Raises CliError if a node cannot start."""
        for node, seen_s in self._seen_s.items():
            process = self._started.get(node)
            code = process.poll() if process is not None else None
            if code is not None and code != EXIT_LOCKED:  # locked: the supervisor has started the node
                raise CliError(f"{node} ended with {code}. It said:\n{output_tail(self._cluster, node)}")
            if is_held(self._cluster.node_lock(node)):
                self._seen_s[node] = time.monotonic()
            elif process is None and time.monotonic() - seen_s > DOWN_S:
                with suppress(Locked):  # the supervisor was faster
                    self._started[node] = start_node(self._cluster, node)


def restart_nodes(
    cluster: ClusterDirectory, nodes: Collection[str], timeout_s: float
) -> list[dict[str, Any]]:
    """Lets these nodes drain and stop, and waits until new ones take work. Returns the rows of all nodes.

    Raises CliError, and stops nothing, if the cluster would lose its majority because other nodes are not well."""
    api = connect_directory(cluster.dir)
    if len(nodes) == len(cluster.peers):
        return _restart(cluster, api, nodes, set(nodes), timeout_s)
    deadline = time.monotonic() + min(timeout_s, RETURN_S)
    has_waited = False
    while True:
        with restart_turn(cluster, nodes, lambda: node_rows(api), timeout_s) as rows:
            well = {row["node"] for row in rows if _takes_part(row)}
            try:
                if not keeps_majority(open_cluster(cluster.dir), nodes, well):
                    # One or two voters never have a majority to spare, so they restart if all are well.
                    absent = {name for name, peer in cluster.peers.items() if peer.observes} - well
                    refuse_trouble(nodes, [row for row in rows if row["node"] not in absent])
            except CliError as error:
                if not cluster.has_other_machines or time.monotonic() > deadline:
                    raise
                if not has_waited:
                    note(f"{error}. Waiting, because another machine may be in the middle of its restart …")
                has_waited = True
            else:
                return _restart(cluster, api, nodes, well.union(nodes), timeout_s)
        time.sleep(10 * POLL_S)


def _restart(
    cluster: ClusterDirectory, api: Api, nodes: Collection[str], awaited: set[str], timeout_s: float
) -> list[dict[str, Any]]:
    former = {node: lock_holder(cluster.node_lock(node)) for node in nodes}
    for node in nodes:
        signal_holder(cluster.node_lock(node), signal.SIGTERM)
    for node, drain in {node: StopTime(cluster, node) for node in nodes if former[node]}.items():
        while lock_holder(cluster.node_lock(node)) == former[node] and not drain.is_over():
            time.sleep(POLL_S)

    def has_changed(rows: list[dict[str, Any]]) -> bool:
        are_back = all(_takes_part(row) for row in rows if row["node"] in awaited)
        are_new = all(row.get("pid") != former.get(row["node"], 0) for row in rows)
        return are_back and are_new and is_ready(rows, nodes)

    return wait_ready(api, timeout_s, RestartWatch(cluster, nodes).check, has_changed)


def restart_groups(
    cluster: ClusterDirectory, groups: Iterable[Collection[str]], timeout_s: float, say: Callable[[str], None]
) -> None:
    """Restarts one group of this machine's nodes after the other.

    Stops nothing if the application or a node's settings have an error."""
    check_restart(cluster)
    for group in groups:
        restart_nodes(cluster, group, timeout_s)
        say(f"{', '.join(group)} restarted")


# --- down -----------------------------------------------------------------------------------------


def held_locks(cluster: ClusterDirectory) -> dict[str, Path]:
    """Returns the lock files that are held, by the names of the nodes, and "supervisor"."""
    locks = {node: cluster.node_lock(node) for node in cluster.here}
    locks["supervisor"] = cluster.supervisor_lock
    return {name: lock for name, lock in locks.items() if is_held(lock)}


def stop_timeout_s(cluster: ClusterDirectory) -> float:
    """Longer than the supervisor waits, so that it kills the nodes, and logs that. It may have no node left."""
    return max((drain_s(cluster, node) for node in cluster.here), default=0) + 10


def bring_down(cluster: ClusterDirectory, timeout_s: float) -> tuple[list[str], list[str]]:
    """Lets all nodes drain, and kills those that are left after the timeout.

    Returns the names of all nodes that were stopped, and of those that were killed.
    """
    held = held_locks(cluster)
    stopped = sorted(held.keys() - {"supervisor"})
    if "supervisor" in held:
        # Stop only the supervisor, which then stops the nodes. If we stopped the nodes, it would start them again.
        signal_holder(held["supervisor"], signal.SIGTERM)
    else:
        for lock in held.values():
            signal_holder(lock, signal.SIGTERM)
    deadline = time.monotonic() + timeout_s
    while held and time.monotonic() < deadline:
        time.sleep(POLL_S)
        held = held_locks(cluster)
    killed = sorted(held.keys() - {"supervisor"})
    for name in killed:
        signal_holder(held[name], signal.SIGKILL)
    while held := held_locks(cluster):
        # The supervisor ends by itself after its nodes, so give it time. If we killed it, a service manager would
        # start it again.
        if time.monotonic() > deadline + SUPERVISOR_END_S:
            for name in sorted(held, key=lambda name: name != "supervisor"):
                signal_holder(held[name], signal.SIGKILL)
        if time.monotonic() > deadline + 10:
            raise CliError(f"still running after SIGKILL: {', '.join(held_locks(cluster))} (a hung disk?)")
        time.sleep(POLL_S)
    return stopped, killed
