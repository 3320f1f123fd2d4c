"""Runs many applications at the same time on one new cluster, until all have come to rest, and judges them.

If counts and lists are checked, the run has an *intermission*: nobody resumes a queue or rules on a suspect
until all else has come to rest, and the cluster was compared with the audit. It is compared again at the end.
"""

from __future__ import annotations

import importlib.util
import json
import os
import pwd
import random
import threading
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import psycopg

from tests.applications.audit import audit
from tests.applications.cluster import NODES_USER, Cluster, NoAnswer, RemoteCluster
from tests.applications.drawing import draw
from tests.applications.extras import HANDLERS, Extras
from tests.applications.facts import ENDED, LOOK_S, Facts
from tests.applications.model import Verdict, Wait, judge
from tests.applications.partner import running_partner
from tests.applications.people import (
    Over,
    User,
    cancel_stuck,
    close_holders,
    pull,
    repeat_failed_submits,
    rule_on_held,
)
from tests.applications.plan import FORGETS_S, Application, World
from tests.applications.shown import COMPLAINTS_MAX, wrongly_shown
from tests.applications.source import PULLED_TTR_S, module_text, text_of
from tests.applications.unseen import shown_by_attention, unseen
from tests.applications.witness import TABLES, Witness

if TYPE_CHECKING:
    from tests.support.broker_kills import BrokerKills

MODULE = "drawn"
PROGRAMS_PER_S = 15
QUIET_S = 3.0  # if all is right for so long, no task is still on its way that should not exist
PATIENCE_S = max(PULLED_TTR_S, 2 * FORGETS_S) + 10  # if nothing happens for so long, nothing will
NOTICE_S = 20.0  # how long the nodes may take to notice that a task is stuck
ROUND_S_MAX = 600
EVENTS_MAX = 300  # in the report of a failure, which shows the last ones
CUT = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database() AND usename = %s"


@dataclass(frozen=True)
class Failure:
    app: Application
    wrong: list[str]
    seen: list[str]

    def __str__(self) -> str:
        app = self.app
        return "\n".join(
            [
                f"=== application {app.seed} in the world {app.world.name!r}",
                *(f"WRONG: {text}" for text in self.wrong),
                f"\n{text_of(app)}",
                *self.seen,
                f"again: python -m tests.applications --world {app.world.name} --log {app.world.log} "
                f"{'--by-addresses ' * app.world.is_by_addresses}--seed {app.seed} --apps 1\n",
            ]
        )


@dataclass(frozen=True)
class Outcome:
    failures: list[Failure]
    effects: int
    errors: int
    """How many runs have raised."""
    rulings: int
    """How many tasks a person has resolved."""
    node_faults: int
    broker_kills: int
    repeated_submits: int
    crashes: int
    wrongly_shown: list[str]
    audited: Counter[str]
    """How many tasks the audits had, by their state or by what they waited for."""


def play(
    seeds: Sequence[int],
    world: World,
    folder: Path,
    port: int,
    searches: int = 0,
    log_url: str = "",
    brokers: BrokerKills | None = None,
) -> Outcome:
    """``folder``: a new one, for all files. ``port``: of a PostgreSQL server, in which this makes a database.

    ``searches``: how many filtered lists each audit checks; 0: there are no audits. A ledger that forgets has none,
    because its counts are meant to shrink, nor has the world with a deploy.
    ``log_url``: of the task log, if it is not in that database. ``brokers``: of that log. A world with kills
    kills them, too."""
    database = f"{world.name}_{seeds[0]}".replace("-", "_")
    url = f"postgresql://127.0.0.1:{port}/"  # it names no user, because the nodes have one of their own
    with ExitStack() as stack:
        server = stack.enter_context(psycopg.connect(url + "postgres", user="postgres", autocommit=True))
        for user in (NODES_USER, os.environ.get("PGUSER") or pwd.getpwuid(os.geteuid()).pw_name):
            with suppress(psycopg.errors.DuplicateObject):
                server.execute(f'CREATE USER "{user}" SUPERUSER')
        server.execute(f"CREATE DATABASE {database}")
        stack.callback(server.execute, f"DROP DATABASE {database} WITH (FORCE)")
        apps = [draw(seed, world) for seed in seeds]
        searches *= not (world.forgets or world.has_values)
        return _Stage(apps, folder, url + database, log_url, searches, stack).play(
            brokers if world.kills else None
        )


def _kind_of_cluster(world: World) -> type[Cluster]:
    if world.log == "diskless":
        from tests.applications.containers import ContainerCluster  # another tree may lack its parts

        return ContainerCluster
    return RemoteCluster if world.is_remote else Cluster


def _imported(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(MODULE, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False


class _Stage:
    def __init__(
        self, apps: list[Application], folder: Path, url: str, log_url: str, searches: int, stack: ExitStack
    ) -> None:
        self.apps = apps
        self.world = apps[0].world
        self.jobs = {job.name: job for app in apps for job in app.jobs()}
        self.facts = Facts()
        self.witness = Witness(folder)
        self.over = threading.Event()
        self.trouble: BaseException | None = None
        self.lock = threading.Lock()  # of the facts
        self.news_at = time.time()
        self.history_at = 0.0
        self.has_rested = False
        self.searches = searches
        self.goes_on = threading.Event()
        if not searches:
            self.goes_on.set()
        self.extras: Extras | None = None
        self.losses_before_extras = 0
        self.wrongly_shown: list[str] = []
        self.audited = Counter[str]()
        self.repeated_submits: list[str] = []
        self.has_all_brokers = True

        folder.mkdir(parents=True)
        (folder / "tests").symlink_to(Path(__file__).parents[1])
        self.partner = stack.enter_context(running_partner(self.witness))
        path = folder / f"{MODULE}.py"
        engine_url = url.replace("postgresql:", "postgresql+psycopg:")
        path.write_text(module_text(apps, self.world, engine_url, self.partner.urls))
        self.witness.path.touch()
        self.file = stack.enter_context(self.witness.path.open("rb"))
        self.rest = b""
        self.database = stack.enter_context(psycopg.connect(url, autocommit=True))
        self.database.execute(TABLES)
        self.cluster = _kind_of_cluster(self.world)(folder, MODULE, log_url or url, self.world)
        if self.world.log == "kafka":
            self.cluster.create_topics({job.queue for job in self.jobs.values() if job.queue})
        self.facts.lost_workers = self.cluster.lost_workers
        stack.callback(self.cluster.close)
        self.module = _imported(path)
        stack.callback(self.module.engine.dispose)
        stack.callback(self.module.app.client.close)
        if self.world.has_outbox:
            self.module.app.outbox.create()
        self.threads: list[threading.Thread] = []
        stack.callback(self._end_threads)

    def _beside(self, work: Callable[..., None], *arguments: object) -> None:
        def guarded() -> None:
            try:
                work(*arguments)
            except Exception as error:  # noqa: BLE001 - the main thread raises it
                self.trouble = error

        self.threads.append(threading.Thread(target=guarded, daemon=True))
        self.threads[-1].start()

    def _end_threads(self) -> None:
        self.over.set()
        for thread in self.threads:
            thread.join(30)

    def play(self, brokers: BrokerKills | None) -> Outcome:
        for app in self.apps:
            if app.is_early:
                self._run_program(app)
        time.sleep(0.6)  # tasks with expires=0.5 have expired now
        self.cluster.tend()
        self._beside(self._watch)
        until = time.time() + ROUND_S_MAX
        while not self.cluster.is_whole():
            self._pause(until)
        jobs = [job.name for app in self.apps for job in app.jobs() if job.worker == "pulled"]
        for node in self.cluster.names:
            for at in range(0, len(jobs), 100):
                self._beside(pull, self.cluster, node, self.module, jobs[at : at + 100], self.over)
        if brokers is not None:
            repeat_failed_submits(self.module.app.client, self.over, self.repeated_submits)
            self.has_all_brokers = False
            self._beside(self._kill_brokers, brokers)
        self._beside(self._start_programs)
        while True:
            self._pause(until)
            with suppress(NoAnswer):
                if self.cluster.old_code:
                    self._deploy()
                elif not self.goes_on.is_set():
                    self._intermission()
                elif (failures := self._turn()) is not None and self._compare("at the end"):
                    return self._outcome(failures)

    def _outcome(self, failures: list[Failure]) -> Outcome:
        if self.world.forgets and not self.cluster.renewals():
            raise AssertionError("no leader has renewed: FORGETFUL in cluster.py no longer fits the nodes")
        tasks = list(self.facts.tasks.values())
        return Outcome(
            failures,
            effects=sum(len(task.effects) for task in tasks),
            errors=sum(run.how == "raised" for task in tasks for run in task.runs),
            rulings=sum(any(each["act"] == "rule" for each in task.acts) for task in tasks),
            node_faults=len(self.facts.kills),
            broker_kills=len(self.facts.broker_kills),
            repeated_submits=len(self.repeated_submits),
            crashes=len(self.facts.crashes),
            wrongly_shown=self.wrongly_shown,
            audited=self.audited,
        )

    def _kill_brokers(self, brokers: BrokerKills) -> None:
        kills = self.facts.broker_kills
        while len(kills) < len(brokers.kafka.brokers) and not self.over.wait(random.uniform(1, 5)):
            kills.append(time.time())
            brokers.strike()
        self.has_all_brokers = True

    def _deploy(self) -> None:
        """Restarts the next node with the new code, once half of the programs have begun."""
        if 2 * len(self.facts.began) >= len(self.apps) and self.cluster.is_whole():
            with self.lock:
                self.cluster.strike(self.cluster.old_code.pop(), "stop")

    def _pause(self, until: float) -> None:
        time.sleep(0.5)
        if self.trouble is not None:
            raise self.trouble
        if time.time() > until:
            raise TimeoutError(
                f"the cluster in {self.witness.folder} has not come to rest in {ROUND_S_MAX} s"
            )

    def _start_programs(self) -> None:
        for app in self.apps:
            if not app.is_early and not self.over.wait(1 / PROGRAMS_PER_S):
                self._beside(self._run_program, app)

    def _run_program(self, app: Application) -> None:
        self.facts.began[app.seed] = time.time()
        try:
            getattr(self.module, f"program{app.seed}")(
                User(self.cluster, self.witness, self.over, self.goes_on)
            )
        except Over:
            return
        except Exception:  # noqa: BLE001 - the model reports it
            self.facts.finished[app.seed] = traceback.format_exc(limit=-3)
        self.facts.finished.setdefault(app.seed, "")

    # --- looking ------------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        """Reads the witness's lines, kills the nodes that handlers ask for, and notes which processes live."""
        while not self.over.wait(LOOK_S):
            with self.lock:
                self._read_lines()
                self.facts.looks.append(now := time.time())
                for pid in self.facts.alive.keys() - self.facts.dead:
                    if _is_alive(pid):
                        self.facts.alive[pid] = now
                    else:
                        self.facts.dead.add(pid)
                ended = self.cluster.tend()
                self.facts.kills += [time.time()] * ended
                self.facts.is_struck = self.cluster.is_struck

    def _read_lines(self) -> None:
        *lines, self.rest = (self.rest + self.file.read()).split(b"\n")
        for line in map(json.loads, lines):
            self.news_at = time.time()
            self.facts.take(line)
            if line["what"] == "wish":
                if line["fault"] == "cut":
                    self.database.execute(CUT, [NODES_USER])
                    self.facts.kills.append(time.time())
                else:
                    self.cluster.strike(line["node"], line["fault"])
                self.witness.write("granted", line["job"], line["n"])

    def _look(self) -> None:
        rows = self.database.execute("SELECT job, n, token, at FROM effects").fetchall()
        with self.lock:
            self._read_lines()
            for job, n, token, at in rows:
                if token not in self.facts.tasks[job, n].effects:
                    self.facts.tasks[job, n].note_effect(token, at)

    def _ask_states(self) -> None:
        """A ledger that forgets calls old tasks "waiting" again. So the first end that was seen counts there."""
        states = self.facts.states
        final = ENDED if self.world.forgets else ["executed"]
        alike: defaultdict[object, list[str]] = defaultdict(list)
        with self.lock:
            for job, submits in self.facts.ids.items():
                for by, ids in submits.items():
                    for n, task_id in enumerate(ids):
                        if states.get(task_id) not in final and by not in ("undone", "rolled back"):
                            last = [run.how for run in self.facts.tasks[job, n].runs if run.id == task_id][
                                -1:
                            ]
                            alike[states.get(task_id), *last].append(task_id)
            # A handler may have been killed between a submit with ``submit_now`` and its line.
            for (job, _), task in self.facts.tasks.items():
                for run in task.runs[-1:]:
                    if run.by not in self.facts.ids[job] and states.get(run.id) not in final:
                        alike[states.get(run.id), run.how].append(run.id)
        self._note(self.cluster.states(list(alike.values())))

    def _note(self, states: dict[str, str]) -> None:
        if changed := dict(states.items() - self.facts.states.items()):
            self.facts.states |= changed
            self.news_at = time.time()
            self.facts.seen_at |= dict.fromkeys(changed, self.news_at)

    def _is_whole(self) -> bool:
        """The time in which a node or broker is away is no quiet time, because its tasks go on when it is back.
        Nor is the time in which the partner may still book a request."""
        if not (is_whole := self.has_all_brokers and self.cluster.is_whole() and not self.partner.is_busy()):
            self.news_at = time.time()
        return is_whole

    def _losses(self) -> int:
        return len(self.facts.kills) + len(self.facts.dead)

    def _ask_losses(self) -> None:
        """Finds out what was lost with a session. Of crashes, that matters only if their task has crashed again."""
        self.facts.has_lapses = self.cluster.has_lapses()
        crashes = list(self.facts.crashes)
        for at, crash in enumerate(crashes):
            if not self.facts.suspected.get(crash) and any(crash.id == each.id for each in crashes[at + 1 :]):
                self.facts.suspected[crash] = self.cluster.why_suspected(crash.id, crash.fence)

    def _ask_reschedules(self) -> None:
        """Finds out which of the reschedules without a sure answer have taken effect. People act only on the first
        task of a job."""
        with self.lock:
            unsure = [
                self.facts.ids[job]["program"][0]
                for (job, _), task in self.facts.tasks.items()
                if any((act["act"], act["answer"]) == ("reschedule", "unknown") for act in task.acts)
            ]
        for task_id in unsure:
            if self.facts.states.get(task_id) == "waiting":
                self.facts.is_delayed[task_id] = self.cluster.is_delayed(task_id)

    def _behind_forgotten(self, waits: list[Wait]) -> list[Wait]:
        """Returns the tasks that should have gone on, but may wait for a person who is told of them: the leader was
        too slow to renew the end of a task before them, and the ledger has forgotten it."""
        waits = [wait for wait in waits if wait.before and wait.reason == "nothing"]
        if not waits or not self.cluster.renewed_too_slowly():
            return []
        ended = {each for wait in waits for each in wait.before if self.facts.states.get(each) in ENDED}
        now = self.cluster.states([sorted(ended)])
        return [wait for wait in waits if any(now.get(each) == "waiting" for each in wait.before)]

    def _intermission(self) -> None:
        """Waits for a quiet point, compares, and lets people go on."""
        self._look()
        self._ask_states()
        quiet_s = time.time() - self.news_at
        if not self._is_whole() or quiet_s <= QUIET_S or len(self.facts.began) < len(self.apps):
            return
        if self.extras is None:
            # No kill may harm them. On a slow machine, all may be quiet while the worker of a killer starts.
            with self.lock:
                if quiet_s < PATIENCE_S and any(judge(app, self.facts).may_strike for app in self.apps):
                    return
            self.witness.write("extras", "", 0)
            self.losses_before_extras = self._losses()
            self.extras = Extras(self.cluster, self.module, self.world)
        if self._compare("in the middle"):
            self.witness.write("release", "", 0)
            self.extras.release()
            self.goes_on.set()

    def _compare(self, when: str) -> bool:
        """Compares the cluster with the audit. Returns False if it is too early to tell: a task has moved
        meanwhile, or may be about to, such as one that waits for its check."""
        if self.extras is None:
            return True
        if (extras := self.extras.audited(self._losses() > self.losses_before_extras)) is None:
            return False
        self._ask_losses()
        self._ask_reschedules()
        news_at = self.news_at
        began = time.time()
        paused = {app.queue for app in self.apps if app.pauses_queue and not self.goes_on.is_set()}
        with self.lock:
            verdicts = [judge(app, self.facts) for app in self.apps]
            asks = self.cluster.has_task, self.cluster.unstarted, self.cluster.merged_into
            tasks = [*audit(self.apps, verdicts, self.facts, paused, *asks), *extras]
        handlers = HANDLERS | {f"{MODULE}.{job.name}" for app in self.apps for job in app.jobs()}
        # While tasks may still move, the first difference ends the comparison, which is then done again.
        is_final = began - news_at >= PATIENCE_S
        seed = self.apps[0].seed
        most = COMPLAINTS_MAX if is_final else 1
        wrong = wrongly_shown(self.cluster, tasks, paused, handlers, self.searches, seed, most)
        self._look()
        self._ask_states()
        if wrong and (self.news_at != news_at or not is_final):
            return False
        self.wrongly_shown += [f"{when}: {text}" for text in wrong]
        self.audited.update(task.waits_for or task.state for task in tasks)
        return True

    def _turn(self) -> list[Failure] | None:
        """Returns the failures if all has come to rest."""
        rule_on_held(self.cluster, self.witness, self.partner, self.jobs, self.facts, self._look)
        self._look()
        self._ask_states()
        quiet_s = time.time() - self.news_at
        self.has_rested |= quiet_s > QUIET_S and len(self.facts.began) == len(self.apps)
        if not self.has_rested or not self._is_whole():
            return None
        self._ask_losses()
        self._ask_reschedules()
        with self.lock:
            verdicts = [judge(app, self.facts) for app in self.apps]
        shown = shown_by_attention(self.cluster)
        waits = [wait for each in verdicts for wait in each.waits]
        if self.world.forgets and quiet_s > QUIET_S and self.history_at < self.news_at:
            self.history_at = self.news_at  # on a slow machine, the ledger may forget an end before we see it
            self._note({wait.id: end for wait in waits if (end := self.cluster.end_in_history(wait.id))})
            return None
        holders = {each for wait in waits if wait.reason == "value" for each in wait.before} & shown
        if holders and quiet_s > QUIET_S:  # the programs have retried or closed those that they meant to
            close_holders(self.cluster, self.witness, self.facts, holders)
            return None
        excused = self._behind_forgotten(waits)
        listed = shown_by_attention(self.cluster, in_details=True) if excused else set()
        waits = [wait for wait in waits if wait.reason == "tasks"] + excused
        stuck = {wait.job for wait in waits if wait.id in shown}
        if stuck := stuck | {wait.job for wait in excused if wait.id in listed}:
            cancel_stuck(self.cluster, self.witness, [wait for wait in waits if wait.job in stuck])
            return None
        is_settled = len(self.facts.finished) == len(self.apps) and all(each.is_settled for each in verdicts)
        if quiet_s < (QUIET_S if is_settled else PATIENCE_S):
            return None
        shown |= shown_by_attention(self.cluster, in_details=True)
        hidden = [unseen(self.cluster, each.waits, shown) for each in verdicts]
        if any(hidden) and quiet_s < NOTICE_S:
            time.sleep(2)  # these questions are costly
            return None
        return [
            self._failure(app, verdict, more)
            for app, verdict, more in zip(self.apps, verdicts, hidden, strict=True)
            if verdict.wrong or more
        ]

    def _failure(self, app: Application, verdict: Verdict, more: list[str]) -> Failure:
        def text(line: dict[str, Any]) -> str:
            at = line["at"] - self.facts.began[app.seed]
            rest = " ".join(
                f"{k}={v}" for k, v in line.items() if k not in ("what", "job", "n", "at", "asked")
            )
            return f"{at:7.2f} s  {line['job']}[{line['n']}] {line['what']} {rest}"

        lines = sorted(
            (line for job in app.jobs() for line in self.facts.lines[job.name]), key=lambda x: x["at"]
        )
        return Failure(
            app, list(dict.fromkeys(verdict.wrong + more)), [text(line) for line in lines[-EVENTS_MAX:]]
        )
