"""`cluster up` without --detach: runs the supervisor in this process, and shows what happens."""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal
import sys
import time
from collections import Counter
from typing import Any

from oncekeeper.cli.api import Api, connect_directory
from oncekeeper.cli.changed_code import changed_code
from oncekeeper.cli.console import link_or_address
from oncekeeper.cli.output import DONE, FAILED, CliError, note, print_json, table_of
from oncekeeper.cli.output import console as screen
from oncekeeper.cli.starting import (
    ALL_STOP,
    ELSEWHERE_S,
    EXITS_MAX,
    StartFailures,
    do_others_suffice,
    is_ready,
    node_rows,
    output_tail,
)
from oncekeeper.cli.status import STATES
from oncekeeper.node.cluster.directory import ClusterDirectory, open_cluster, was_removed
from oncekeeper.node.cluster.supervisor import EXIT_BAD_CONFIG, Event, Supervisor
from oncekeeper.text.words import counted, state_name

LOOK_S = 0.5
LOOK_AT_CODE_S = 2.0


class Foreground:
    def __init__(self, cluster: ClusterDirectory, restart: bool, console: bool, as_json: bool) -> None:
        self._cluster = cluster
        self._has_console = console and not as_json
        self._as_json = as_json
        self._api: Api = connect_directory(cluster.dir)
        self._supervisor = Supervisor(cluster, restart=restart, console=console, on_event=self._on_event)
        self._console: Any = None if as_json else screen(for_errors=True)
        self._live: Any = None
        self._failure = ""
        self._hopeless: set[str] = set()
        """The nodes for which another start would not help."""
        self._untold = StartFailures(cluster)
        self._early_exits = Counter[str]()
        """How often each node has failed before the cluster took work, and was to be started again."""
        self._ready = False
        self._is_interrupted = False
        self._is_terminated = False

    async def run(self, timeout_s: float) -> int:
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGINT, self._interrupted)
        for number in (signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._terminated)
        with self._display():
            watching = asyncio.create_task(self._watch(timeout_s))
            try:
                await self._supervisor.run()
            finally:
                watching.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await watching
        if diagnosis := self._untold.take():
            self._say(diagnosis)
        if self._failure:
            raise CliError(self._failure)
        # SIGTERM counts as success. After a failure, a service manager would start us again, and so undo `cluster
        # down`.
        return DONE if self._ready or self._is_terminated else FAILED

    def _terminated(self) -> None:
        self._is_terminated = True
        self._supervisor.stop()

    def _interrupted(self) -> None:
        if self._is_interrupted:
            self._say("killing the nodes")
            self._supervisor.kill()
        else:
            self._say("stopping: the nodes drain; Ctrl-C once more kills them")
            self._supervisor.stop()
        self._is_interrupted = True

    def _on_event(self, event: Event) -> None:
        code = "" if event.exit_code is None else f" with {event.exit_code}"
        self._say(
            f"{event.node} {event.what}{code}" + (f": {event.detail}" if event.detail else f" ({event.pid})")
        )
        if event.what in ("started", "adopted"):
            self._hopeless.discard(event.node)
            self._untold.discard(event.node)
        if event.what != "exited" or not event.exit_code:
            return
        if event.exit_code != EXIT_BAD_CONFIG:
            self._explain_early_exit(event.node)
            return
        if was_removed(self._cluster, event.node):
            self._say(f"{event.node} was removed from the cluster, and stays down")
            return
        if self._failure:
            return  # all nodes are being stopped, and the reason is known
        self._hopeless.add(event.node)
        self._untold.add(event.node, event.exit_code)
        # Let the others go on if they suffice. Otherwise a service manager would start and stop them forever.
        if not do_others_suffice(self._cluster, self._hopeless):
            self._fail(f"{self._untold.take()}\n{ALL_STOP}")
        elif self._ready:
            self._untold.tell(self._say)

    def _explain_early_exit(self, node: str) -> None:
        """Shows the errors of the first node that fails again and again. Its supervisor goes on trying."""
        if self._ready or EXITS_MAX in self._early_exits.values():
            return
        self._early_exits[node] += 1
        if self._early_exits[node] == EXITS_MAX:
            self._say(f"{node} fails again and again. It said:\n{output_tail(self._cluster, node)}")

    def _fail(self, why: str) -> None:
        self._failure = self._failure or why
        self._supervisor.stop()

    async def _watch(self, timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        tell_s = time.monotonic() + ELSEWHERE_S  # the cluster may wait much longer for other machines
        look_at_code_s = 0.0
        warning = ""
        while True:
            # Ask the cluster in a thread, because that blocks, and the supervisor must go on.
            rows, counts = await asyncio.to_thread(self._poll)
            awaited = set(open_cluster(self._cluster.dir).staying) - self._hopeless
            if not self._ready and is_ready(rows, awaited):
                self._ready = True
                self._announce(rows)
                if self._has_console:
                    await self._say_link()
            elif not self._ready and time.monotonic() > deadline:
                why = f"the cluster does not take work after {timeout_s:g} s; see {self._cluster.dir}/nodes"
                if self._cluster.has_other_machines:
                    # They may be started much later, and then this node must run.
                    self._say(f"{why}. Waiting for nodes of the other machines")
                    deadline = math.inf
                else:
                    self._fail(why)
            if not self._failure and (self._ready or time.monotonic() > tell_s):
                self._untold.tell(self._say)
            if self._ready and time.monotonic() > look_at_code_s:
                look_at_code_s = time.monotonic() + LOOK_AT_CODE_S
                before = warning
                warning = await asyncio.to_thread(changed_code, self._api)
                if warning and not before:
                    self._say(warning)
            if self._live is not None:
                self._live.update(_picture(rows, counts))
            await asyncio.sleep(LOOK_S)

    async def _say_link(self) -> None:
        try:
            self._say(f"console  {await asyncio.to_thread(link_or_address, self._cluster.dir, sys.stderr)}")
        except CliError as error:
            self._say(str(error))  # the nodes work without it

    def _poll(self) -> tuple[list[dict[str, Any]], dict[str, int]]:
        try:
            return node_rows(self._api), self._api.get("/v1/status")["tasks"]
        except CliError:
            return [], {}  # no node answers now; the next poll may find one

    def _announce(self, rows: list[dict[str, Any]]) -> None:
        if self._as_json:
            print_json({"dir": str(self._cluster.dir), "app": self._cluster.app, "nodes": rows})
        up = counted(sum(bool(row.get("up")) for row in rows), "node runs", "nodes run")
        self._say(f"{up} {self._cluster.app}; data in {self._cluster.dir}; Ctrl-C stops the cluster")

    def _say(self, text: str) -> None:
        if self._as_json:
            return
        if self._live is not None:
            self._live.console.print(text, markup=False, soft_wrap=True)
        else:
            note(text)

    @contextlib.contextmanager
    def _display(self) -> Any:
        if self._as_json or not sys.stderr.isatty():
            yield
            return
        from rich.live import Live

        with Live(console=self._console, transient=True, refresh_per_second=4) as self._live:
            yield
        self._live = None


def _picture(rows: list[dict[str, Any]], counts: dict[str, int]) -> Any:
    cells = [
        (
            row["node"],
            str(row["pid"]),
            *(row[name] for name in ("role", "takes_work", "running", "tasks_settled")),
        )
        if row.get("up")
        else (row["node"], None, "down", None, None, None)
        for row in rows
    ]
    table = table_of(("node", "pid", "role", "takes work", "running#", "settled#"), cells)
    table.caption = "  ".join(
        f"{state_name(state)} {counts[state]:,}" for state in STATES if counts.get(state)
    )
    return table
