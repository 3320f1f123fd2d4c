"""Nodes, networks and disks that stand still while long tasks run, with the default timeouts. Nothing dies, so no
task may be killed or in doubt."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import combinations

from oncekeeper.chaos.harness.nodes import TIMEOUTS, WAIT_S, Nodes
from oncekeeper.chaos.harness.process_trees import freeze, signal_all
from oncekeeper.chaos.harness.set_ups import ANYWHERE
from oncekeeper.chaos.harness.shim import no_compiler
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.scenarios.disks import shimmed, slow_syncs
from oncekeeper.chaos.scenarios.run import scenario
from oncekeeper.chaos.scenarios.stage import Stage
from oncekeeper.chaos.strike_and_heal import Fault
from oncekeeper.chaos.workload.load import Kind

DEFAULTS = dict.fromkeys(TIMEOUTS) | {"io_threads": 32}
HOLDS = "no task is killed, in doubt, or for a person"
LONG_TASKS = 12
HELD = Kind("chaos.lasting", "hold")
CHECKED = Kind("chaos.lasting_checked", "check")


@contextmanager
def long_tasks(stage: Stage, *kinds: Kind) -> Iterator[None]:
    """Lets tasks run during the whole block, and expects that no task of the cluster is ever in doubt."""
    home = stage.nodes.home
    since = len(stage.nodes.history.submitted)
    if stage.nodes.is_own:
        for number in range(LONG_TASKS):
            stage.load.submit(kinds[number % len(kinds)])
        eventually("the long tasks run", lambda: len(list(home.glob("lasts-*"))) == LONG_TASKS, WAIT_S)
    yield
    for mark in home.glob("lasts-*"):
        mark.unlink()

    def count(history: h.History) -> list[str]:
        ours = set(list(history.submitted)[since:])
        decisions = [each for each in history.decisions if each.id in ours]
        suspects = sum(isinstance(each, h.Suspected) for each in decisions)
        held = sum(isinstance(each, h.Ruled) and each.by == "policy:hold" for each in decisions)
        stage.notes.append(f"of {len(ours)} tasks, {suspects} were in doubt, and {held} needed a person")
        return stage.notes[-1:] if suspects else []

    stage.afterwards.append(count)


def asleep(nodes: Nodes) -> Fault:
    """Suspends all nodes, with their workers and reapers."""
    pids: list[int] = []

    def strike() -> None:
        pids.extend(each for node in nodes.names for each in freeze(nodes.pid(node)))

    return Fault(h.ASLEEP, nodes.names, strike, lambda: signal_all(pids, signal.SIGCONT))


def _away(nodes: Nodes, *names: str) -> Fault:
    pairs = [pair for pair in combinations(nodes.names, 2) if set(pair) & set(names)]
    return nodes.links.cut(f"{', '.join(names)} off the network", pairs)


def each_for(stage: Stage, fault: Fault, *lengths_s: float) -> None:
    for seconds in lengths_s:
        with stage.during(fault):
            stage.hold(seconds)
        stage.nodes.wait_up()
        stage.flow(20)


@scenario(
    14, "a node, and then the machine, stand still for longer than a session", HOLDS,
    settings={"grace_ms": None, "grace_ms_max": None, "io_threads": 32}, set_ups=ANYWHERE,
)  # fmt: skip
def short_pauses(stage: Stage) -> None:
    with long_tasks(stage, HELD, CHECKED):
        each_for(stage, stage.nodes.paused(stage.nodes.leader()), 3.5)
        each_for(stage, asleep(stage.nodes), 2.5)


@scenario(
    14,
    "one node, two, or the whole machine stand still for up to 30 s",
    HOLDS,
    settings=DEFAULTS,
    set_ups=ANYWHERE,
)
def nodes_stand_still(stage: Stage) -> None:
    nodes = stage.nodes
    with long_tasks(stage, HELD, CHECKED):
        each_for(stage, nodes.paused(nodes.leader()), 5, 30)
        each_for(stage, nodes.paused(*nodes.followers()), 2, 5, 30)
        each_for(stage, asleep(nodes), 5, 30)


@scenario(3, "one node, or all, are off the network for up to 30 s", HOLDS, settings=DEFAULTS)
def network_away(stage: Stage) -> None:
    nodes = stage.nodes
    with long_tasks(stage, HELD, CHECKED):
        each_for(stage, _away(nodes, nodes.leader()), 10, 30)
        each_for(stage, _away(nodes, *nodes.names), 3, 10, 30)


@scenario(23, "all disks are slow, or stall for up to 30 s", HOLDS, settings=DEFAULTS, needs=no_compiler)
def disks_stall(stage: Stage) -> None:
    shims = shimmed(stage, *stage.nodes.names)
    with long_tasks(stage, HELD, CHECKED):
        for sync_ms, seconds in ((50, 5), (200, 10), (4_000, 1), (30_000, 1)):
            each_for(stage, slow_syncs(f"syncs of {sync_ms} ms", shims, sync_ms), seconds)


@scenario(3, "a node with hold tasks is off the network for longer than grace_ms", HOLDS, settings=DEFAULTS)
def long_absence(stage: Stage) -> None:
    nodes = stage.nodes
    stage.load.stop()
    nodes.wait_idle()
    with long_tasks(stage, HELD):
        busiest = max(
            nodes.names, key=lambda node: (nodes.ask(node, "/v1/status?local=1") or {}).get("running", 0)
        )
        with stage.during(_away(nodes, busiest)):
            stage.hold(70)
        nodes.wait_up()
    stage.load.start()
