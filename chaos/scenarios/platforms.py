"""What a platform does to containers without disks, and to their database. The timeouts are the default ones."""

from __future__ import annotations

import time
from collections import Counter
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, cast
from urllib.parse import urlsplit

from oncekeeper.chaos.harness.set_ups import ON_CONTAINERS
from oncekeeper.chaos.harness.toxiproxy import DOWN, UP, NoToxiproxy, Toxiproxy, find_server
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.scenarios.pauses import CHECKED, DEFAULTS, HELD, HOLDS, each_for, long_tasks
from oncekeeper.chaos.scenarios.run import scenario
from oncekeeper.chaos.scenarios.stage import Stage
from oncekeeper.chaos.strike_and_heal import Fault
from oncekeeper.chaos.workload.load import OWN, Kind
from oncekeeper.connection.discovery import CLUSTER_VARIABLE
from oncekeeper.dedup.ids import id_text

if TYPE_CHECKING:
    from oncekeeper.chaos.harness.containers import Containers

SLOW = Kind("chaos.slow", "check", tuple(b'{"ms": %d}' % ms for ms in (5, 20, 50, 200, 2000)))
KINDS = (*(each for each in OWN if each.policy == "check"), SLOW)
PAUSE_S_MAX = 15.0


@scenario(27, "PostgreSQL is stopped, and crashes", HOLDS, settings=DEFAULTS, set_ups=ON_CONTAINERS)
def database_restarted(stage: Stage) -> None:
    nodes = cast("Containers", stage.nodes)
    with long_tasks(stage, HELD, CHECKED):
        each_for(stage, nodes.database_down(has_crashed=False), 1)
        each_for(stage, nodes.database_down(has_crashed=True), 10)


def _no_toxiproxy() -> str:
    try:
        find_server()
    except NoToxiproxy as error:
        return str(error)
    return ""


@scenario(
    3,
    "a container's requests to PostgreSQL are dropped, and then the answers",
    HOLDS,
    settings=DEFAULTS,
    set_ups=ON_CONTAINERS,
    needs=_no_toxiproxy,
)
def database_cut_off(stage: Stage) -> None:
    nodes = cast("Containers", stage.nodes)
    node = stage.random.choice(nodes.names)
    url = nodes.containers.url
    with closing(Toxiproxy(find_server(), nodes.folder / "toxiproxy.log")) as server:
        proxy = server.proxy("database", f"127.0.0.1:{urlsplit(url).port}")
        nodes.stop(node)
        nodes.start(node, env={CLUSTER_VARIABLE: url.replace(proxy.upstream, proxy.listen)})
        nodes.wait_up()
        with long_tasks(stage, HELD, CHECKED):
            for stream, seconds in ((UP, 10), (DOWN, 25)):
                drop = partial(proxy.add, "cut", "timeout", stream, {"timeout": 0})
                each_for(stage, Fault(f"no bytes {stream}", (node,), drop, proxy.heal), seconds)
        nodes.stop(node)
    nodes.start(node)


@scenario(
    51,
    "containers are replaced, killed and paused, and PostgreSQL restarts, for --duration",
    "0 lost, 0 twice; only tasks of killed containers are in doubt",
    settings=DEFAULTS,
    set_ups=ON_CONTAINERS,
    kinds=KINDS,
)
def containers_churn(stage: Stage) -> None:
    """Plays each fault once in a round, in a drawn order, and ends the last round."""
    platform = _Platform(stage)
    until = time.monotonic() + stage.duration_s
    faults = [platform.replace, platform.kill, platform.pause, platform.restart_database]
    while not platform.killed or time.monotonic() < until:
        for fault in stage.random.sample(faults, len(faults)):
            fault(stage.random.choice(stage.nodes.names))
            stage.nodes.wait_up(*stage.nodes.names)  # fails if a container has ended by itself
            stage.flow()
            stage.hold(stage.random.uniform(0, 2))
    stage.afterwards.append(platform.count)


class _Platform:
    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._nodes = cast("Containers", stage.nodes)
        self._started = len(self._nodes.names)
        self.killed: list[str] = []

    def replace(self, node: str) -> None:
        """The new container starts first. Then each process of the old one gets SIGTERM, and ten seconds."""
        nodes = self._nodes
        self._started += 1
        nodes.start(new := f"n{self._started}")
        nodes.names = (*nodes.others(node), new)
        nodes.wait_up(new)
        (code,) = nodes.containers.stop(node)
        self._stage.expect(code == 0, f"{node} has exited with {code} after SIGTERM")

    def kill(self, node: str) -> None:
        self.killed.append(self._nodes.containers.node_of(node))
        with self._nodes.faults.standing(self._nodes.killed(node)):
            self._stage.hold(self._stage.random.uniform(0, 2))

    def pause(self, node: str) -> None:
        with self._nodes.faults.standing(self._nodes.asleep(node)):
            self._stage.hold(self._stage.random.uniform(1, PAUSE_S_MAX))

    def restart_database(self, _: str) -> None:
        draw = self._stage.random
        with self._nodes.faults.standing(self._nodes.database_down(has_crashed=draw.random() < 0.5)):
            self._stage.hold(draw.uniform(0, 5))

    def count(self, history: h.History) -> list[str]:
        """Adds the totals to the notes. The invariants name each task that was lost or doubled."""
        effects = Counter(each.id for each in history.effects)
        acknowledged = [each.id for each in history.submitted.values() if each.acknowledged]
        doubts = [each for each in history.decisions if isinstance(each, h.Suspected)]
        claims = {(each.id, each.fence) for each in doubts}
        started = claims & {(each.id, each.fence) for each in history.starts}
        acted = claims & {(each.id, each.fence) for each in history.effects}
        answered = {(each.id, each.fence) for each in history.operations if each.kind == "CLAIM"}
        self._stage.notes += [
            f"rounds, each with a replacement, a kill, a pause and a restart of PostgreSQL: {len(self.killed)}",
            f"{len(acknowledged):,} tasks were acknowledged: {sum(not effects[each] for each in acknowledged)} "
            f"lost, {sum(count > 1 for count in effects.values())} twice",
            f"{len(claims)} were in doubt: {len(started - acted)} were running, {len(acted)} had taken effect, "
            f"and {len(claims - started)} had not started. For {len(claims - started - answered)} of these, "
            "the kill came before the database's answer to their claim",
        ]
        return [
            f"{id_text(each.id)} was in doubt ({each.why}), although {each.node} was not killed"
            for each in doubts
            if each.node not in self.killed
        ]
