"""Scenario 52: one node has read more long tasks than it can run, and a node that has borrowed some is killed."""

from __future__ import annotations

import time

from oncekeeper.chaos.harness.set_ups import ANYWHERE
from oncekeeper.chaos.scenarios.crashes import LAPSE_S
from oncekeeper.chaos.scenarios.pauses import CHECKED
from oncekeeper.chaos.scenarios.run import scenario
from oncekeeper.chaos.scenarios.stage import Stage

THREADS = 4
LONG_TASKS = 9
"""They are one row of the log. All three nodes must run some."""
IDLE_S_MAX = 0.5


@scenario(
    52,
    "one partition has long tasks for the slots of all nodes, and then a node is killed",
    "no task waits beside a free slot; borrowed tasks are in doubt like a node's own, and take effect once",
    settings={"io_threads": THREADS},
    set_ups=ANYWHERE,
)
def borrower_killed(stage: Stage) -> None:
    nodes = stage.nodes
    if nodes.is_own:  # the tasks of a user's application do not wait for us
        stage.load.submit(CHECKED, LONG_TASKS)
        submitted = time.monotonic()
        stage.within(
            "all long tasks run",
            IDLE_S_MAX,
            lambda: len([*nodes.home.glob("lasts-*")]) == LONG_TASKS,
            submitted,
        )
    for follower in nodes.followers():  # at most one of them has read the tasks
        with stage.during(nodes.killed(follower)):
            stage.hold(LAPSE_S)
        nodes.wait_up()
    for mark in nodes.home.glob("lasts-*"):
        mark.unlink()
