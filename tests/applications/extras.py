"""Tasks in the states that drawn applications pass through too quickly for a look, or never reach."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from types import ModuleType

from tests.applications.audit import Audited
from tests.applications.cluster import Cluster
from tests.applications.plan import World

RATED = 120
SOURCE = """\
@app.task(on_doubt="rerun", queue="extra", ttr="1h")
def extra_runs(has_time: bool):
    print("it has begun")
    outside.wait_for("release")


@app.task(on_doubt="rerun", queue="extra", retry_delay="1d", retry_delay_max="1d")
def extra_retries():
    raise ValueError("as planned")


@app.task(on_doubt="hold", queue="extra")
def extra_doubts():
    raise InDoubt("as planned")


@app.task(on_doubt="hold")
def extra_doubts_too():
    raise InDoubt("as planned")


@app.task(on_doubt="rerun", rate="1/1d")
def extra_rated():
    pass
"""
HANDLERS = {f"drawn.extra_{name}" for name in ("runs", "retries", "doubts", "doubts_too", "rated")}


class Extras:
    def __init__(self, cluster: Cluster, module: ModuleType, world: World) -> None:
        """Submits the tasks. ``extra_runs`` runs until the witness has the line "release"."""
        self._cluster = cluster
        self.runs = [
            module.extra_runs.submit(False).id,
            module.extra_runs.options(delay=2.2).submit(True).id,  # it runs from the store of delayed tasks
        ]
        unwritten = module.app.client.submit("drawn.unwritten", {}, queue="default")
        self._tasks = [
            *(Audited(task_id, "running", "extra", "drawn.extra_runs") for task_id in self.runs),
            Audited(unwritten.id, "waiting", "default", "drawn.unwritten")  # the next worker may have it
            if world.is_remote or world.log == "diskless"
            else Audited(unwritten.id, "dead", "default", "drawn.unwritten", errors=("not registered",)),
        ]
        for name, state, queue, error in (
            ("retries", "delayed", "extra", "ValueError"),
            ("doubts", "suspect", "extra", "InDoubt"),
            ("doubts_too", "suspect", "default", "InDoubt"),
        ):
            for handle in getattr(module, f"extra_{name}").submit_many([(), ()]):
                self._tasks.append(Audited(handle.id, state, queue, f"drawn.extra_{name}", errors=(error,)))
        self._rated = [handle.id for handle in module.extra_rated.submit_many([()] * RATED)]

    def release(self) -> None:
        """The running tasks were let go."""
        self._tasks = [
            Audited(task.id, "executed", task.queue, task.handler, errors=("",))
            if task.id in self.runs
            else task
            for task in self._tasks
        ]

    def audited(self, has_losses: bool) -> list[Audited] | None:
        """Returns None while the ledger does not have the tasks in their planned states. ``has_losses``: whether
        a process was killed since they were submitted, as a task of a resumed queue may ask for."""
        states = self._cluster.states([[task.id for task in self._tasks], self._rated])
        is_rated = Counter(states[task_id] for task_id in self._rated) == {
            "executed": 1,
            "waiting": RATED - 1,
        }
        if not is_rated or any(states[task.id] != task.state for task in self._tasks):
            return None
        tasks = [
            replace(task, is_recorded=False, is_forgettable=True)
            if has_losses and task.id in self.runs
            else task
            for task in self._tasks
        ]
        return tasks + [
            Audited(
                each,
                states[each],
                "default",
                "drawn.extra_rated",
                errors=("",) * (states[each] == "executed"),
            )
            for each in self._rated
        ]
