"""The database, its containers, the web application and the operator, together. It judges after each fault."""

from __future__ import annotations

import os
import random
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.harness.worker_processes import child_command
from oncekeeper.chaos.managed import judge
from oncekeeper.chaos.managed.database import ManagedDatabase
from oncekeeper.chaos.managed.judge import LostTime, WatchedTask
from oncekeeper.chaos.managed.operator import Operator
from oncekeeper.chaos.managed.platform import Platform
from oncekeeper.chaos.managed.shop import KEEP_RESULTS, Shop
from oncekeeper.chaos.strike_and_heal import now_ns
from oncekeeper.errors import OncekeeperError

CONTAINERS = 2
WAIT_S = 240.0  # a recovery alone takes a minute


class Production:
    def __init__(self, stack: ExitStack, folder: Path, seed: int, *, has_pooler: bool) -> None:
        self.folder = folder
        self.draw = random.Random(seed)
        self.wrong: list[str] = []
        self.totals: Counter[str] = Counter()
        """How many tasks a person has resolved ("resolved"), how many a fault may take and took ("excused"), and
        how many results were compared ("results")."""
        self._home = folder / "home"
        self._home.mkdir()
        self.database = ManagedDatabase(stack, has_pooler=has_pooler)
        self.platform = stack.enter_context(closing(Platform(self.database, folder, self._home)))
        url = self.database.programs_url()
        self.shop = stack.enter_context(closing(Shop(url, self._home, random.Random(seed))))
        self._operator = stack.enter_context(closing(Operator(url)))
        self._judged: set[int] = set()  # the tasks that need not be waited for any more
        self._doubted: set[int] = set()  # the tasks that a person has resolved

    def begin(self) -> None:
        self.start_containers()
        self.wait_ready()
        self.shop.start()
        self.hold(3)

    def end(self) -> None:
        self.shop.stop()
        with self.hurried():
            self.settle(None, is_last=True)
        self.wrong += self.shop.failures
        self.wrong += [each for task in self.shop.tasks.values() for each in judge.faults_of_effects(task)]
        self.wrong += judge.missing_firings(self.shop.tasks.values())

    # --- what faults use ------------------------------------------------------------------------------------

    def wait(self, what: str, condition: Callable[[], object], seconds: float = WAIT_S) -> None:
        """Raises NotInTime. The platform goes on with its work meanwhile."""

        def tended() -> object:
            self.platform.tend()
            return condition()

        eventually(what, tended, seconds, 0.3)

    def hold(self, seconds: float, to: float | None = None) -> None:
        """Lets this much time pass, or a drawn time between the two."""
        until = time.monotonic() + self.draw.uniform(seconds, to or seconds)
        self.wait("the time passes", lambda: time.monotonic() >= until)

    def expect(self, is_true: bool, otherwise: str) -> None:
        if not is_true:
            self.wrong.append(otherwise)

    def start_containers(self) -> None:
        while len(self.platform.serving) < CONTAINERS:
            self.platform.start()

    def wait_ready(self) -> None:
        self.wait("all containers are ready", lambda: all(map(self.platform.is_ready, self.platform.serving)))

    def wait_drained(self) -> None:
        with self.hurried():
            self.wait("the stopped containers have exited", lambda: not self.platform.draining)

    def stop_containers(self) -> None:
        for name in list(self.platform.serving):
            self.platform.drain(name)
        self.wait_drained()

    @contextmanager
    def hurried(self) -> Iterator[None]:
        """Lets the long tasks come to their end now."""
        (self._home / "hurry").touch()
        yield
        (self._home / "hurry").unlink()

    def command(self, url: str, *words: str) -> None:
        """Runs `oncekeeper WORDS`, and expects that it succeeds."""
        env = {**os.environ, "ONCEKEEPER_CLUSTER": url}
        ended = subprocess.run(
            child_command(*words), env=env, capture_output=True, text=True, timeout=WAIT_S, check=False
        )
        self.expect(not ended.returncode, f"`{' '.join(words)}` has failed: {ended.stderr}")

    # --- the verdict ----------------------------------------------------------------------------------------

    def lost_since(self, kept_ns: int, *, loses_submits: bool) -> LostTime:
        """Call it when the database keeps its commits again. It returns when clients reach the database."""
        back_ns = now_ns()
        self.wait("clients reach the database", self.database.is_reached)
        return LostTime(kept_ns, back_ns, loses_submits, reached_ns=now_ns())

    def settle(self, lost: LostTime | None, *, is_last: bool = False) -> None:
        """Waits until each task up to now has its effect, or an excuse, and new tasks run again. Raises NotInTime.

        Long tasks that still run are left for the next call."""
        healed_ns = now_ns()
        self.start_containers()
        self.wait_ready()

        def waited_for() -> list[str]:
            self.shop.look()
            is_calm = self._operator.attend(
                self.platform.dead_nodes, lambda n, why: self._look_up(n, why, lost)
            )
            missing = [
                str(task) for task in self._unjudged(healed_ns) if self._is_missing(task, lost, is_last)
            ]
            newest = (task for task in self.shop.tasks.values() if task.asked_ns > healed_ns)
            if not is_last and sum(bool(task.effects_ns) for task in newest) < 10:
                missing.append("the effects of new tasks")
            return missing if is_calm else [self._operator.obstacle, *missing]

        until = time.monotonic() + WAIT_S
        while (missing := waited_for()) and time.monotonic() < until:
            self.hold(1)
        eventually(f"{len(missing)} things come about, such as {missing[:8]}", lambda: not missing, 0)
        self._close_books(healed_ns, lost)

    def _unjudged(self, before_ns: int) -> list[WatchedTask]:
        tasks = self.shop.tasks.values()
        # The receipt of an order counts with that order, however late it comes.
        return [
            task
            for task in tasks
            if task.number not in self._judged and self.shop.tasks[task.number // 2 * 2].asked_ns < before_ns
        ]

    def _is_missing(self, task: WatchedTask, lost: LostTime | None, is_last: bool) -> bool:
        if task.effects_ns:
            return False
        if self._still_runs(task):
            return is_last or task.handler != "export"
        return not judge.may_stay_undone(task, lost)

    def _still_runs(self, task: WatchedTask) -> bool:
        if task.effects_ns or not task.starts_ns:
            return False
        return Path(f"/proc/{self.shop.pids[task.number]}/cwd").exists()  # a zombie has none

    def _look_up(self, number: int, why: str, lost: LostTime | None) -> bool:
        self.shop.look()
        task = self.shop.task(number, now_ns())
        if number not in self._doubted:
            self.expect(
                judge.can_have_run_unseen(task, lost), f"{task} needlessly waited for a person: {why}"
            )
            self.totals["resolved"] += 1
        self._doubted.add(number)
        return bool(task.effects_ns)

    def _close_books(self, healed_ns: int, lost: LostTime | None) -> None:
        for task in self._unjudged(healed_ns):
            if self._still_runs(task) and not judge.may_stay_undone(task, lost):
                continue
            self._judged.add(task.number)
            if not task.effects_ns:
                self.totals["excused"] += task.answered_ns is not None
            elif task.handler in KEEP_RESULTS and not self._may_lack_result(task, lost):
                self._compare_result(task)
        platform = self.platform
        if lost is None:
            self.wrong += platform.deaths
        self.expect(not platform.excess, platform.excess)
        platform.deaths.clear()
        platform.excess = ""

    def _may_lack_result(self, task: WatchedTask, lost: LostTime | None) -> bool:
        if task.answered_ns is None or task.number in self._doubted:
            return True
        return lost is not None and task.starts_ns[0] < lost.back_ns

    def _compare_result(self, task: WatchedTask) -> None:
        self.platform.tend()
        try:
            result = self.shop.handles[task.number].result(timeout=WAIT_S)
        except OncekeeperError as error:
            result = error
        self.expect(result == -task.number, f"the result of {task} is {result!r}")
        self.totals["results"] += 1
