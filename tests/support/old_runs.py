"""What releases store since 0.3.0, for the archives: runs of workflows in each state, a task that came as a message
of version 5, a schedule of the code, and the tables of ledger version 7.

The release runs ``write``, and today's code runs ``go_on``. Each effect is a line in runs.txt."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from oncekeeper.chaos.harness.shim import Shim
from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.releases import Installation

APP = """

from oncekeeper import GiveUp, workflows


@app.task
def step(name: str) -> str:
    if name == "flaky" and not Path("repaired").exists():
        print("for the table of outputs")
        raise GiveUp("not repaired")
    with Path("runs.txt").open("a") as effects:
        print(name, file=effects)
    return name.upper()


@app.task(queue="steps", per="account", unique="waiting")
def held_step(name: str, account: str = "ann") -> str:
    return step(name)


@app.task(per="name", ordered=True)
def in_turn(name: str) -> None:
    '''Its rows in the outbox carry the rule.'''
    Path(f"{name}.done").touch(exist_ok=False)


@app.task(schedule="0 0 1 4 *")
def april() -> None: ...


@app.workflow
def branch() -> str:
    return step(workflows.receive("name", str))


@app.workflow
def trip(waits_for: str, is_first: bool = True) -> list:
    if is_first:
        workflows.emit(step(f"{waits_for}-before"))
        trip.restart(waits_for, False)
    workflows.publish("stage", waits_for)
    seen = [workflows.changed("second"), workflows.now().year > 2000]
    if waits_for == "time":
        workflows.sleep("2h")
    if waits_for == "message":
        seen.append(workflows.receive("answer", int, timeout="2h"))
    if waits_for == "step":
        seen.append(held_step("held"))
    if waits_for == "person":
        seen.append(step("flaky"))
    if waits_for == "child":
        seen.append(branch())
    return [*seen, step(f"{waits_for}-after")]
"""
RESULTS = {
    "nothing": [True, True, "NOTHING-AFTER"],
    "time": [True, True, "TIME-AFTER"],
    "message": [True, True, 7, "MESSAGE-AFTER"],
    "step": [True, True, "HELD", "STEP-AFTER"],
    "person": [True, True, "FLAKY", "PERSON-AFTER"],
    "child": [True, True, "BRANCH", "CHILD-AFTER"],
}
"""The result of each run, by its key. That says what the run waits for while it is in the archive."""
SUBMIT = f"""
import shop
for key in {[*RESULTS]}:
    shop.trip.options(key=key).submit(key)
shop.trip.run(key="nothing").result(60)
print(shop.held_step.handler.per)
"""
EFFECTS_THEN = sorted(["nothing-after", *(f"{key}-before" for key in RESULTS)])
EFFECTS = sorted(
    [
        "branch",
        "flaky",
        "held",
        "version-5",
        *(f"{key}-{end}" for key in RESULTS for end in ("before", "after")),
    ]
)
SETTINGS = {"ONCEKEEPER_KEYS_KEEP_MS": str(40 * 86_400_000), "ONCEKEEPER_QUEUES": "default,paused,steps"}
COMPARED = ("id", "workflow", "state", "arguments", "started", "restarts", "result", "error", "values")


def write(shop: Installation, produce: Callable[[bytes], object] | None = None) -> dict[str, Any]:
    """Returns what the release says of each run, and how many tasks in each state it has added.

    ``produce`` puts a message into the log as it is. A node would store it in the form that each release reads."""
    before = shop.ask("status")["tasks"]
    shop.says("queue", "pause", "steps")
    rule = shop.run(shop.python, "-c", SUBMIT).strip()
    message = {"v": 5, "handler": "shop.held_step", "queue": "steps", "key": "five", "per": rule}
    five = json.dumps(message | {"body": {"name": "version-5", "account": "bob"}})
    if produce:
        produce(five.encode())
    else:
        (shop.project / "five.json").write_text(five)
        shop.says("submit", "--file", "five.json")
    eventually("the runs wait", lambda: _effects(shop.project) == EFFECTS_THEN)
    eventually("one has failed", lambda: shop.ask("workflow", "show", "person")["state"] == "failed")
    time.sleep(10)  # The node stores the waiting tasks, and commits its positions.
    (child,) = shop.ask("workflow", "list", "--workflow", "shop.branch")["runs"]
    return {
        "runs": {key: shop.ask("workflow", "show", key) for key in RESULTS},
        "child": child["id"],
        "added": {state: count - before[state] for state, count in shop.ask("status")["tasks"].items()},
    }


def go_on(folder: Path, told: Mapping[str, Any], clock: Shim, written_s: float) -> None:
    """Compares the runs of ``write`` with what the release told, lets them end, and counts their effects."""

    def show(key: str) -> Any:
        return oncekeeper(folder, "workflow", "show", key)

    assert {key: _lasting(show(key)) for key in RESULTS} == {
        key: _lasting(run) for key, run in told["runs"].items()
    }
    assert _effects(folder) == EFFECTS_THEN
    assert oncekeeper(folder, "schedule", "show", "shop.april")["owner"] == "code"

    (folder / "repaired").touch()
    oncekeeper(folder, "workflow", "retry", "person")
    oncekeeper(folder, "workflow", "send", "message", "answer", "7")
    oncekeeper(folder, "workflow", "send", told["child"], "name", '"branch"')
    oncekeeper(folder, "queue", "resume", "steps")
    clock.tell(wall_ns=int((written_s + 3 * 3600) * 1e9) - time.time_ns())
    eventually("the runs end", lambda: {key: show(key)["result"] for key in RESULTS} == RESULTS)
    eventually("all steps have run", lambda: len(_effects(folder)) >= len(EFFECTS))
    assert _effects(folder) == EFFECTS


def _lasting(run: Mapping[str, Any]) -> dict[str, Any]:
    return {field: run[field] for field in COMPARED} | {"timeline": len(run["timeline"])}


def _effects(folder: Path) -> list[str]:
    return sorted((folder / "runs.txt").read_text().split())
