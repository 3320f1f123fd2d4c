"""Plays one scenario: starts the nodes, submits tasks, strikes, heals, waits until all is done, and judges.

1. It starts three nodes with short sessions (2 s), and a proxy in each Raft link. There is no supervisor, so only
   the scenario restarts a dead node. Or it starts PostgreSQL, and three containers without disks.
2. A client submits about 100 tasks a second to four handlers. Three have a sound check, and one has
   ``on_doubt="rerun"``.
3. The scenario injects its faults, and heals them.
4. The cluster must resume running tasks. Then the client stops, and all tasks must end, except for tasks in doubt
   that need a person. All positions must be committed.
5. The history is collected and judged.
"""

from __future__ import annotations

import random
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from oncekeeper.chaos.harness.nodes import Nodes, Target
from oncekeeper.chaos.harness.set_ups import ANYWHERE, ON_RAFT, SetUp
from oncekeeper.chaos.harness.toxiproxy import Toxiproxy, ToxiproxyFailed, find_server
from oncekeeper.chaos.harness.waiting import NotInTime
from oncekeeper.chaos.invariants.check import InvariantResult, judge
from oncekeeper.chaos.invariants.claims import zombies
from oncekeeper.chaos.recording.events import History
from oncekeeper.chaos.scenarios.gather import gather
from oncekeeper.chaos.scenarios.stage import Bound, Stage
from oncekeeper.chaos.workload.load import OWN, Kind, Load

IDLE_S = 120.0


@dataclass(frozen=True)
class OnItsOwn:
    """Plays a scenario that brings its own cluster, tasks and judge. It gets an empty folder, and fills the run."""

    play: Callable[[Run, ScenarioPlan, Path], None]


@dataclass(frozen=True)
class Scenario:
    number: int
    """The number in docs/internals/invariants.md."""
    name: str
    strikes: str
    holds: str
    play: Callable[[Stage], None] | OnItsOwn
    settings: Mapping[str, object] = field(default_factory=dict)
    smoke: bool = False
    needs: Callable[[], str] = lambda: ""
    """Returns why the scenario cannot be played on this machine; empty if it can."""
    set_ups: frozenset[SetUp] = ON_RAFT
    kinds: tuple[Kind, ...] = OWN
    """The load, unless the application is a user's."""


def scenario(
    number: int, strikes: str, holds: str, **options: Any
) -> Callable[[Callable[[Stage], None]], Scenario]:
    """Makes a scenario of the function that plays it. The scenario has the function's name, with hyphens."""
    return lambda play: Scenario(number, play.__name__.replace("_", "-"), strikes, holds, play, **options)


def in_a_row(name: str, scenarios: Sequence[Scenario]) -> Scenario:
    """Returns a scenario that plays these one after the other on the same nodes, which takes far less time. They
    must have no settings of their own."""

    def play_all(stage: Stage) -> None:
        for each in scenarios:
            began = time.monotonic()
            assert not isinstance(each.play, OnItsOwn)
            try:
                each.play(stage)
                stage.nodes.faults.heal_all()
                stage.nodes.wait_up()
                stage.flow(20)
            except NotInTime as error:
                raise NotInTime(f"{each.name}: {error}") from error
            stage.notes.append(f"{each.name} took {time.monotonic() - began:.1f} s")

    names = ", ".join(each.name for each in scenarios)
    return Scenario(
        0,
        name,
        names,
        "what must hold for each of them",
        play_all,
        set_ups=ANYWHERE.intersection(*(each.set_ups for each in scenarios)),
    )


@dataclass(frozen=True)
class ScenarioPlan:
    target: Target = field(default_factory=Target)
    kinds: tuple[Kind, ...] = OWN
    seed: int = 0
    set_up: SetUp = SetUp.RAFT
    duration_s: float = 60.0


@dataclass
class Run:
    scenario: Scenario
    seed: int
    history: History = field(default_factory=History)
    found: list[InvariantResult] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    bounds: list[Bound] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    skipped: str = ""
    wall_s: float = 0.0

    @property
    def is_right(self) -> bool:
        return not self.skipped and not self.wrong and not any(each.wrong for each in self.found)

    @property
    def verdict(self) -> str:
        return "skipped" if self.skipped else "holds" if self.is_right else "VIOLATED"

    def document(self) -> dict[str, Any]:
        """Returns the run as JSON values."""
        history = self.history
        return {
            "scenario": self.scenario.name,
            "number": self.scenario.number,
            "seed": self.seed,
            "verdict": self.verdict,
            "skipped": self.skipped or None,
            "invariants": [
                {"number": each.invariant.number, "claim": each.invariant.claim, "wrong": list(each.wrong)}
                for each in self.found
            ],
            "wrong": self.wrong,
            "bounds": [
                {"what": each.what, "took_ms": each.took_ms, "bound_ms": each.bound_ms, "met": each.met}
                for each in self.bounds
            ],
            "notes": self.notes,
            "submitted": len(history.submitted),
            "effects": len(history.effects),
            "suspects": sum(type(each).__name__ == "Suspected" for each in history.decisions),
            "zombie_effects": len(zombies(history)),
            "wall_s": round(self.wall_s, 1),
        }


def play(scenario: Scenario, plan: ScenarioPlan, logs: Path) -> Run:
    """Plays a scenario once. If it fails, the nodes' logs are copied to ``logs``."""
    run = Run(scenario, plan.seed, skipped=scenario.needs())
    if run.skipped:
        return run
    began = time.monotonic()
    prefix = f"oncekeeper-chaos-{scenario.name}-"
    with tempfile.TemporaryDirectory(prefix=prefix, ignore_cleanup_errors=True) as name:
        folder = Path(name)
        if isinstance(scenario.play, OnItsOwn):
            scenario.play.play(run, plan, folder)
        else:
            with _nodes_for(scenario, plan, folder) as nodes:
                run.history = nodes.history
                _play_on(nodes, scenario.play, run, plan)
        if not run.is_right:
            _copy_logs(folder, logs)
    run.wall_s = time.monotonic() - began
    return run


@contextmanager
def _nodes_for(scenario: Scenario, plan: ScenarioPlan, folder: Path) -> Iterator[Nodes]:
    if plan.set_up is SetUp.RAFT:
        with (
            closing(Toxiproxy(find_server(), folder / "toxiproxy.log")) as server,
            closing(Nodes(folder, server, plan.target, scenario.settings)) as nodes,
        ):
            yield nodes
    else:
        from oncekeeper.chaos.harness.containers import containers_on  # it needs psycopg

        with containers_on(plan.set_up, folder, plan.target, scenario.settings) as containers:
            yield containers


def _play_on(nodes: Nodes, strike: Callable[[Stage], None], run: Run, plan: ScenarioPlan) -> None:
    scenario = run.scenario
    kinds = scenario.kinds if plan.kinds == OWN else plan.kinds
    load = Load(nodes.client, nodes.history, kinds)
    stage = Stage(nodes, load, kinds, random.Random(plan.seed), plan.duration_s)
    run.bounds = stage.bounds
    run.notes = stage.notes
    run.wrong = stage.wrong
    try:
        nodes.start()
        nodes.wait_up()
        load.start()
        try:
            stage.flow()
            strike(stage)
            nodes.faults.heal_all()
            nodes.start_dead(*nodes.names)
            stage.promise(20)
            nodes.wait_up()
            stage.flow()
        finally:
            load.stop()
        status = nodes.wait_idle(IDLE_S, committed=True)
    except (NotInTime, ToxiproxyFailed) as error:
        run.wrong.append(str(error))
        return
    gather(nodes, status)
    stage.finish(nodes.history)
    run.found = judge(nodes.history)


def _copy_logs(folder: Path, logs: Path) -> None:
    """Copies each node's log, so that the cause of a failure can be found."""
    logs.mkdir(parents=True, exist_ok=True)
    for log in folder.glob("data/nodes/*/node.log"):
        shutil.copyfile(log, logs / f"{log.parent.name}.log")
    for log in folder.glob("containers/*.log"):
        shutil.copy(log, logs)
