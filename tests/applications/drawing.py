"""Draws an application from a seed. The same seed and world always give the same one."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from tests.applications.drawing_errors import add_errors
from tests.applications.plan import (
    DAY_S,
    DEBOUNCE_S_MAX,
    FORGETS_S,
    HARMLESS,
    Application,
    Job,
    Rule,
    Step,
    World,
    jobs_of,
)

JOBS_MAX = 6
KINDS = ["limits", "ordered", "waiting", "unfinished", "debounce"]


def _has_clear_flow(job: Job) -> bool:
    """Whether runs tell which tasks its flow has. After some doubts, only a run proves that a task was stored."""
    return all(
        not (each.after or each.expires_s or each.delay_s == DAY_S)
        for owner in (job, *jobs_of(job.steps))
        for step in owner.steps
        if owner.on_doubt == "skip" or step.place == "after"
        for each in step.jobs
    )


def draw(seed: int, world: World) -> Application:
    return _Drawing(seed, world).application()


class _Drawing:
    def __init__(self, seed: int, world: World) -> None:
        self.random = Random(f"{world.name} {seed}")
        self.world = world
        self.app = Application(seed, world)
        self.names = [f"{letter}{seed}" for letter in "abcdefghij"[: self.random.randint(2, JOBS_MAX)]]
        self.is_crowded = self.chance(0.06)  # many tasks wait for several limits
        # Each new process costs a second, so few applications kill one.
        self.may_kill = world.kills and not self.is_crowded and self.chance(0.1)

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def one_of[T](self, weights: dict[T, float]) -> T:
        return self.random.choices(list(weights), list(weights.values()))[0]

    def application(self) -> Application:
        app = self.app
        app.is_early = self.chance(0.1) and not self.world.is_by_addresses  # such a program needs a node
        if self.is_crowded or self.chance(0.15):
            app.queue_concurrency = self.one_of({1: 1, 2: 3, 0: 0 if self.is_crowded else 1})
            app.queue_rate = (10, 1) if not app.queue_concurrency or self.chance(0.2) else None
        app.pauses_queue = not app.is_early and self.chance(0.08)
        earlier: list[Job] = []
        while self.names:
            app.steps.append(self.step(None, earlier, 0))
        if any(job.mishap == "poison" for job in app.jobs()):
            neighbours = Job(f"z{app.seed}", concurrency=6, sleep_s=0.7, count=24, one_by_one=True)
            app.steps.append(Step("plain", [neighbours]))
        _add_rules(app)
        add_errors(app, self.is_crowded)
        return app

    def step(self, owner: Job | None, earlier: list[Job], depth: int) -> Step:
        """``earlier``: the jobs whose handles the same function has. Adds the new ones."""
        is_sql = owner is not None and owner.on_doubt == "sql"
        place = "with"
        if owner is not None and owner.on_doubt in ("sql", "rerun"):
            last = owner.steps[-1].place if owner.steps else "before"
            first = 1 if is_sql and last == "before" else 0
            late = 10 if self.world.has_values and owner.steps else 1
            place = self.one_of({"before": first, "with": 0 if last == "after" else 5, "after": late})
        in_transaction = is_sql and place == "with"
        can_put = owner is None or (in_transaction and owner.worker != "async")
        ways = {"plain": 5, "together": 2, "outbox": 2 * (can_put and self.world.has_outbox)}
        step = Step(self.one_of(ways | {"savepoint": 3 * in_transaction, "now": owner is not None}), [])
        step.place = place
        step.is_undone = step.way not in ("plain", "now") and self.chance(0.35)
        if step.way == "outbox" and owner is not None:
            step.is_undone = False  # it shares the fate of the handler's transaction
        if step.way != "outbox":  # a connection is for one thread
            step.thread = self.one_of({"": 4, "thread": 1, "pool": 1})
        known = [] if step.way == "now" else list(earlier)
        for _ in range(1 if step.way in ("plain", "now") else self.random.randint(1, 2)):
            if self.names:
                new = self.jobs(step, owner, known, depth)
                step.jobs += new
                known += new
        # A task may wait for one whose transaction was rolled back: then somebody must be told.
        if not step.is_undone or (step.way == "outbox" and self.chance(0.3)):
            earlier += step.jobs
        return step

    def jobs(self, step: Step, owner: Job | None, known: list[Job], depth: int) -> list[Job]:
        """Returns a new job, and perhaps a second one that reads its result."""
        job = Job(self.names.pop(0))
        is_killer = self.may_kill and not step.is_undone and self.chance(0.7)
        self.may_kill &= not is_killer
        self.choose_handler(job)
        self.choose_submit(job, step, known)
        if is_killer:  # kills are costly, so each one shall have much to break
            job.count = 1
            job.delay_s = 0
            job.then = ""
            job.expires_s = 0
            job.keeps_result = job.worker != "pulled" and self.chance(0.8)
        self.choose_mishap(job, is_killer)
        is_free = not (job.after or job.delay_s == DAY_S or job.expires_s)  # it surely starts
        if owner is None and job.count == 1 and not step.is_undone and not self.app.is_early:
            self.choose_act(job, is_free)
        if job.count == 1 and job.worker != "pulled" and depth < 2 and not step.is_undone:
            earlier: list[Job] = []
            while self.names and self.chance(0.65 if job.on_doubt == "sql" or job.mishap else 0.35):
                job.steps.append(self.step(job, earlier, depth + 1))
        if is_killer and job.keeps_result and step.way != "now":
            reader = Job(f"y{self.app.seed}", on_doubt="check", after=[job], one_by_one=True)
            return [job, reader]
        if job.count > 1 and not job.mishap and not self.is_crowded and self.chance(0.05):
            job.rate = (1, DAY_S)
        return [job]

    def choose_handler(self, job: Job) -> None:
        job.worker = self.one_of({"thread": 10, "async": 5, "cpu": 2, "isolated": 1, "pulled": 1.5})
        is_here = job.worker != "pulled"
        job.on_doubt = self.one_of({"hold": 2, "rerun": 2, "skip": 1, "check": 2, "sql": 4 * is_here})
        job.keeps_result = is_here and self.chance(0.4)
        has_own_queue = self.app.queue_concurrency or self.app.queue_rate or self.app.pauses_queue
        if self.is_crowded or self.chance(0.6 if has_own_queue else 0.05):
            job.queue = self.app.queue
        job.concurrency = self.one_of({0: 2 if self.is_crowded else 20, 1: 2, 2: 1})
        job.rate = (5, 1) if self.chance(0.05) else None
        job.expires_s = self.one_of({0: 20, 3600: 1, 0.5: 8 if self.app.is_early else 1})
        if job.worker in ("thread", "async", "pulled") and not self.is_crowded:
            job.sleep_s = self.one_of({0: 6, 0.05: 2, 0.7: 2})
        if job.on_doubt == "sql":
            job.uses_session, job.writes_first = self.chance(0.5), self.chance(0.5)
            job.rollback = self.one_of({"": 3, "raise": 1, "commit": 1})

    def choose_submit(self, job: Job, step: Step, known: list[Job]) -> None:
        # Numbers of its own, so that the rest of a seed's application does not depend on it.
        job.priority = Random(job.name).choice((None, None, None, None, -100, -1, 0, 3, 100))
        job.count = self.random.randint(8, 16) if self.is_crowded else self.one_of({1: 8, 2: 1, 4: 1})
        job.has_key = step.way == "now" or self.chance(0.25)
        job.one_by_one = job.count == 1 or job.has_key or step.way == "outbox" or self.chance(0.6)
        if self.is_crowded:
            return
        job.again = self.one_of({"": 2, "same": 1, "bare": 1}) if job.has_key else ""
        job.delay_s = self.one_of({0: 15, 0.3: 2, 2.5: 1, DAY_S: 5 if job.again else 1})
        if known and self.chance(0.55):
            job.after = self.random.sample(known, min(len(known), self.one_of({1: 3, 2: 1})))
            may_be_flow = any(each.steps for each in job.after) and all(map(_has_clear_flow, job.after))
            job.with_children = may_be_flow and Random(f"flow {job.name}").random() < 0.7
            job.if_fails = self.one_of({"wait": 2, "cancel": 1, "run": 1})
            if self.world.forgets and self.chance(0.4):
                job.delay_s = 2 * FORGETS_S
        job.then = "enqueue" if job.delay_s and self.chance(0.3) else ""

    def choose_mishap(self, job: Job, is_killer: bool) -> None:
        if self.is_crowded:
            return
        job.mishap = self.one_of({"": 12, "raise": 4, "always raise": 1, "give up": 1, "doubt": 2})
        if is_killer:
            is_here = job.worker != "pulled"
            job.mishap = self.one_of(
                {
                    "crash": 2 * is_here,
                    "crash later": 6 * (is_here and job.worker != "async"),
                    "poison": 1.5 * (is_here and job.on_doubt in ("check", "sql", "rerun")),
                    "kill node": 1.5,
                    "stop node": 1,
                    "cut": 3 * is_here,
                    "freeze node": 1 * is_here,
                    "freeze node, give up": 1 * is_here,
                }
            )
        if job.mishap in ("doubt", "crash", "kill node", "cut") or (job.mishap, job.on_doubt) == (
            "raise",
            "sql",
        ):
            job.mishap_place = "after" if self.chance(0.6) else "before"
        if job.mishap == "poison":
            job.sleep_s = 0.3  # so that its neighbours have begun
        if job.mishap == "crash later":
            job.crash_calls = round(10 ** self.random.uniform(1.5, 3.3))
        if job.mishap == "always raise" or (job.mishap == "raise" and self.chance(0.3)):
            job.retries = self.random.randint(0, 1)

    def choose_act(self, job: Job, is_free: bool) -> None:
        acts: dict[str, float] = {"": 10, "cancel": 1}
        if not self.world.forgets:
            acts["cancel, retry"] = 3 if self.world.has_values else 1
            acts["retry"] = 15 * (is_free and job.mishap == "give up")
        # Stopping a task may cost its process.
        acts["stop"] = 0.7 * (self.world.kills and is_free and not job.mishap and job.worker != "pulled")
        if not job.after:
            acts["hasten"] = 10 * (job.delay_s == DAY_S)
            acts["postpone"] = 10 * (0 < job.delay_s < DAY_S)
        job.act = self.one_of(acts)
        if not job.act and acts.get("retry") and job.name[-1] in "02468":  # names end with the seed
            job.act = "close"


def _add_rules(app: Application) -> None:
    """Gives rules to the jobs of some applications. It has numbers of its own, so it changes nothing else."""
    random = Random(f"rules {app.world.name} {app.seed}")
    kinds = random.choice(
        [["ordered"] * app.world.has_values] * 5
        + [["ordered"], ["ordered"], ["limits"], KINDS, KINDS, KINDS[2:]]
    )
    queue = random.choice([job.queue for job in app.jobs()])
    per = random.choice(("value", "field", "tuple"))
    rate = random.choice((None, None, None, (3, 1)))
    for job in app.jobs() if kinds else ():
        if job.name[0] in "yz" or random.random() < 0.25:
            continue
        kind = random.choice(kinds)
        if (
            job.count == 1
            and not (job.steps or job.act or job.mishap not in HARMLESS)
            and random.random() < 0.7
        ):
            job.count = random.randint(3, 6)
        if kind == "ordered":
            # Handlers of one order must agree in these.
            job.queue = queue
            job.rate = rate
            job.concurrency = 0
            job.rule = Rule(kind, per, random.randint(1, 2), random.choice(("wait", "wait", "run")))
            continue
        if kind == "limits" and not (job.concurrency or job.rate):
            job.concurrency, job.rate = random.choice(((1, None), (2, None), (0, (2, 1)), (1, (2, 1))))
        if kind == "debounce":  # other values are refused
            job.concurrency = min(job.concurrency, 1)
            job.expires_s *= job.expires_s > DEBOUNCE_S_MAX
        pers = ["value", "value", "field", "tuple", *["all"] * (kind != "limits")]
        gap_s = random.choice((0, 0.03, 0.4)) if job.count <= 6 else 0
        job.rule = Rule(kind, random.choice(pers), random.randint(1, 2), gap_s=gap_s)
    if any(job.rule and job.rule.kind == "ordered" for job in app.jobs()):
        last = Job(
            f"x{app.seed}", on_doubt="check", queue=queue, rate=rate, count=4, rule=Rule("ordered", per, 2)
        )
        app.steps.append(Step("plain", [last]))
    if app.world.has_values:
        _add_sequels(app, random)


def _add_sequels(app: Application, random: Random) -> None:
    """Adds a submit right after a retry, a deploy that changes rules, and a task that submits its successor."""
    own = [job for step in app.steps for job in step.jobs if job.rule]
    if retried := next((job for job in own if "retry" in job.act and job.rule.kind == "ordered"), None):
        app.steps[-1].follows = retried
    deploy = random.choice(("", "adds", "relaxes"))
    # What a handler with older code submits has no rule, so the deploy adds only those of the program's jobs.
    for job in own if deploy == "adds" else app.jobs():
        job.rule = job.rule and replace(job.rule, deploy=deploy)
    if random.random() < 0.15 or not any(job.rule for job in app.jobs()):
        rule = Rule(random.choice(("unfinished", "unfinished", "waiting")))
        pages = Job(f"w{app.seed}", on_doubt="rerun", count=5, one_by_one=True, is_chain=True, rule=rule)
        app.steps.append(Step("plain", [pages]))
