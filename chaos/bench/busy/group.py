"""The group ``busy`` of the bench: runs each case on each system, and makes a row of it.

Systems that run side by side still start one after the other, and get their submits in turn. So only their sleeping
tasks overlap.
"""

from __future__ import annotations

import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from oncekeeper.chaos.bench.busy.cases import CASES, CONTAINERS, PEERS, Machines
from oncekeeper.chaos.bench.busy.figures import busy_share, full_at_s, perfect_s, what_is_wrong
from oncekeeper.chaos.bench.busy.notes import SINGLY, Sleep
from oncekeeper.chaos.bench.busy.servers import Servers
from oncekeeper.chaos.bench.busy.set_ups import SystemSetUp, set_up
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, median
from oncekeeper.chaos.harness.waiting import WAIT_S, NotInTime, eventually
from oncekeeper.cli.output import CliError

WARM = "warm"
WARM_S = 0.3
WARM_TASKS = 5  # for each slot: our nodes have measured a handler after five of its tasks
STARTING_MAX = 3  # machines at once; the nodes of a cluster need each other
LOOK_S = 0.25

Figures = dict[str, float]


def busy(plan: BenchPlan, report: Callable[[str], None]) -> Iterator[BenchRow]:
    names = [name for name in CASES if name in (plan.cases or CASES)]
    rounds: dict[str, dict[str, list[Figures]]] = {name: defaultdict(list) for name in names}
    stages = list(dict.fromkeys(CASES[name].machines for name in names))
    with Servers(plan.home) as servers:
        for machines in stages * plan.live_rounds:
            alike = [name for name in names if CASES[name].machines == machines]
            systems = [each for each in plan.systems if each == CONTAINERS or not CASES[alike[0]].is_fleet]
            for together in [systems] if plan.side_by_side and systems else [[each] for each in systems]:
                for name, system, figures in _stage(plan, servers, machines, together, alike, report):
                    rounds[name][system].append(figures)
    for name in (name for name in names if rounds[name]):
        yield from _rows(name, rounds[name])


def _stage(
    plan: BenchPlan,
    servers: Servers,
    machines: Machines,
    systems: Sequence[str],
    names: Sequence[str],
    report: Callable[[str], None],
) -> Iterator[tuple[str, str, Figures]]:
    """Counts the effects again when all machines have ended, so that none can come after the count."""
    early = len(machines.slots) - machines.late
    warm = [Sleep(WARM, number, WARM_S) for number in range(WARM_TASKS * sum(machines.slots[:early]))]
    tasks = {name: CASES[name].tasks(name, plan.sleep_scale) for name in names}
    set_ups: list[SystemSetUp] = []
    began_s: dict[tuple[str, SystemSetUp], float] = {}
    with ExitStack() as running:
        for system in systems:
            report(f"busy: starting {system}")
            home = Path(tempfile.mkdtemp(prefix=f"{system}-", dir=plan.home))
            set_ups.append(one := running.enter_context(set_up(system, machines, home, plan.peers)))
            one.prepare(servers)
            _start(one, range(early))
            one.wait_settled()
            one.submit(SINGLY, warm)
        _wait_for(warm, set_ups)
        for name in names:
            report(f"busy: {name}")
            for one in set_ups:
                began_s[name, one] = one.submit(CASES[name].way, tasks[name])
                _start(one, range(early, len(machines.slots)))
            _wait_for(tasks[name], set_ups)
    for (name, one), at_s in began_s.items():
        _check(tasks[name], one)
        yield name, one.system, _figures(tasks[name], one, at_s)


def _start(one: SystemSetUp, numbers: range) -> None:
    for first in range(0, len(numbers), STARTING_MAX):
        some = numbers[first : first + STARTING_MAX]
        for number in some:
            one.start(number)
        for number in some:
            one.wait_ready(number)


def _wait_for(tasks: Sequence[Sleep], set_ups: Sequence[SystemSetUp]) -> None:
    def have_run() -> bool:
        return all(len({run.number for run in one.runs(tasks[0].case)}) == len(tasks) for one in set_ups)

    with suppress(NotInTime):  # the count says more
        eventually("all tasks have run", have_run, WAIT_S + sum(task.seconds for task in tasks), LOOK_S)
    for one in set_ups:
        _check(tasks, one)


def _check(tasks: Sequence[Sleep], one: SystemSetUp) -> None:
    if wrong := what_is_wrong(tasks, one.runs(tasks[0].case)):
        raise CliError(f"{one.system}, case {tasks[0].case}: {wrong}")


def _figures(tasks: Sequence[Sleep], one: SystemSetUp, began_s: float) -> Figures:
    runs = one.runs(tasks[0].case)
    slots = one.machines.slots
    ended_s = max(run.ended_s for run in runs)
    figures = {
        "effects": len(runs),
        "seconds": ended_s - began_s,
        "ratio": (ended_s - began_s) / perfect_s(tasks, sum(slots)),
        "busy_share": busy_share(runs, sum(slots)),
    }
    for number in range(len(slots) - one.machines.late, len(slots)):
        full_s = full_at_s((run for run in runs if run.machine == one.name_of(number)), slots[number])
        # A machine that was never full has waited until the end, at least.
        waited_s = (full_s or ended_s) - (one.ready_s(number) or began_s)
        figures["full_after_s"] = max(figures.get("full_after_s", 0.0), waited_s)
    return figures


def _rows(name: str, rounds: Mapping[str, list[Figures]]) -> Iterator[BenchRow]:
    case = CASES[name]

    def row(what: str, figure: str, form: str) -> BenchRow:
        found = {system: median([one[figure] for one in each]) for system, each in rounds.items()}
        text = ", ".join(f"{system} {form.format(value)}" for system, value in found.items())
        ours = [value for system, value in found.items() if system not in PEERS]
        peers = [value for system, value in found.items() if system in PEERS]
        if figure == "ratio" and ours and peers:
            text += f"; our worst is {max(ours) / min(peers):.2f} of the best peer"
        samples = {"case": name, "figure": figure, "medians": found, "rounds": dict(rounds)}
        return BenchRow(f"{name}: {what}", text, samples)

    if case.is_fleet:
        yield row(f"busy slots of {case.what}", "busy_share", "{:.1%}")
    else:
        yield row(case.what, "ratio", "{:.2f}")
    if case.machines.late:
        yield row("from a new machine's readiness until its slots are full", "full_after_s", "{:.2f} s")
