"""Runs the scene that has the name of the current folder, and writes what it has seen to seen.json."""

import json
import os
import traceback
from pathlib import Path
from signal import SIGQUIT, SIGTERM

from tests.celery_differential.application import SCENE
from tests.celery_differential.commands import (
    CONTROL,
    answers,
    changes_its_child,
    keeps_order,
    passes_tasks_that_poll,
    runs_beat,
    shuts_down,
    sorts,
)
from tests.celery_differential.endings import IN_A_PROCESS, IN_ANY_POOL, ends
from tests.celery_differential.observer import Observer

ONE_BY_ONE = "-c 1 --prefetch-multiplier 1"
MIXED = [(queue, priority) for priority in (3, 2, 0) for queue in (".a", "", ".b")]
SCENES = {
    "prefork": ("-c 1 -P prefork", IN_ANY_POOL | {"answers": answers}),
    "threads": ("-c 1 -P threads", IN_ANY_POOL | {"answers": answers}),
    "solo": ("-P solo", IN_ANY_POOL | {"answers": answers}),
    "kills": ("-c 1", IN_A_PROCESS),
    "control": ("-c 2 -Q control,control.mail -l INFO -f log --pidfile worker.pid", CONTROL),
    "limits": (
        # Checks, dead letters and prefetched tasks that went back count as tasks of a child, too. So the children
        # of the later cases must stay well below the limit, or timing would decide how many there are.
        "-c 1 --max-tasks-per-child 8 --max-memory-per-child 250000 --time-limit 5",
        {
            "most tasks": changes_its_child(*["pid"] * 9),
            "most memory": changes_its_child("grow", "pid"),
            "time limit": ends("hang in C"),
        },
    ),
    "order": (
        "-c 1",
        {how: keeps_order(how) for how in ("to an idle worker", "to a busy worker", "by a task")}
        | {"passes tasks that poll": passes_tasks_that_poll},
    ),
    "steps": (
        f"{ONE_BY_ONE} -Q steps,steps.a",
        {
            "in one queue": sorts(*(("", each) for each in (9, 5, 4, 2, 1, None, 0, 20))),
            "among queues": sorts(("", 5), ("", 5), (".a", 2), (".a", 2), ("", 0), ("", 0)),
        },
    ),
    "ranks": (f"{ONE_BY_ONE} -Q ranks.b,ranks,ranks.a", {"by the order of -Q": sorts(*MIXED)}),
    "sorted": (f"{ONE_BY_ONE} -Q sorted.b,sorted,sorted.a", {"by name": sorts(*MIXED)}),
    "beat": ("-c 1 -B", {"runs beat": runs_beat}),
    "warm": ("-c 1", {"SIGTERM": shuts_down(SIGTERM)}),
    "told": ("-c 1", {"control shutdown": shuts_down("control", "late")}),
    "cold": ("-c 1", {"SIGQUIT": shuts_down(SIGQUIT)}),
    "cold-late": ("-c 1", {"SIGQUIT late": shuts_down(SIGQUIT, "late")}),
}


def main() -> None:
    options, cases = SCENES[SCENE]
    on = Observer(options)
    try:
        on.start()
        for on.case, case in (cases | {"worker": Observer.stop}).items():
            try:
                case(on)
            except Exception:  # noqa: BLE001 - the test reports it, and the other cases go on
                on.see(error=traceback.format_exc(-3))
    finally:
        on.kill()
    Path("seen.json").write_text(json.dumps(on.collect(), indent=1))
    os._exit(0)  # a thread still listens to events


main()
