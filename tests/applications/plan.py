"""What a drawn application consists of.

An application has few jobs, so that people can read it. A job is one handler and the one place
that submits its tasks: the program, or the handler of another job.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

DAY_S = 86_400
HARMLESS = "", "raise", "always raise", "give up", "doubt"  # the mishaps that end no process
FORGETS_S = 20  # how long the ledger remembers in a world that forgets
POISON_CRASHES = 3
DEBOUNCE_S = 0.5
DEBOUNCE_S_MAX = 1.5
ABSENT_S = 10  # the default of ``absent_after``, as the docs state it
SDKS = "stripe", "openai", "botocore"

# What the partner does with a request: see partner.py. With "down", the connection is refused.
BOOKED = (
    "late",
    "slow",
    "closed",
    "half",
    "garbled",
    *(f"booked{n}" for n in (303, 499, 500, 502, 503, 504, 524)),
)
NOT_BOOKED = "lost", "dropped", "500", "502", "503", "504"  # but the client cannot know that
REFUSALS = "down", "busy", "400", "402", "404", "409", "422", "429"
SILENT = "late", "slow", "lost"
SLOW_S = 7


@dataclass(frozen=True)
class World:
    """What all applications on one cluster have in common."""

    name: str
    has_outbox: bool = True
    kills: bool = False
    forgets: bool = False
    is_remote: bool = False  # the nodes have no application, and remote workers run the handlers
    has_values: bool = False  # each application has rules for values, and a deploy changes some of them
    is_strict: bool = False  # the default of its App; each handler may differ
    log: str = "postgresql"  # or embedded, kafka; diskless: the nodes are containers
    is_by_addresses: bool = False  # the App names only the nodes' HTTPS addresses, also in workers
    plants: tuple[str, ...] = ()  # bugs of plants.py


WORLDS = {
    world.name: world
    for world in (
        World("calm"),
        World("kills", kills=True, is_strict=True),
        World("no-outbox", has_outbox=False, is_strict=True),
        World("no-outbox-kills", has_outbox=False, kills=True),
        World("forgets", forgets=True),
        World("values", kills=True, has_values=True),
        World("remote", is_remote=True, is_strict=True),
        World("remote-kills", kills=True, is_remote=True),
        World("remote-no-outbox-kills", has_outbox=False, kills=True, is_remote=True),
    )
}


@dataclass(frozen=True)
class Rule:
    """What holds for each value of a job's tasks. With a rule, so do the job's ``concurrency`` and ``rate``."""

    kind: str  # limits, ordered, waiting, unfinished (the two kinds of unique), debounce
    per: str = "value"  # or a "field" of it, a "tuple", or "all" arguments
    values: int = 1
    if_dead: str = "wait"
    gap_s: float = 0  # between two submits
    deploy: str = ""  # what the deploy does with this rule: it "adds" or "relaxes" it

    @property
    def merges(self) -> bool:
        return self.kind in ("waiting", "unfinished", "debounce")


@dataclass(frozen=True)
class Requests:
    """How a handler has the partner book its effect: with one request for each part."""

    client: str  # a function of tests/support/clients.py
    own_retries: int = 0  # of an SDK
    answers: tuple[str, ...] = ()  # what the partner does in the first run, and with the SDK's own retry
    part: int = 0  # whose request gets these answers


@dataclass
class Job:
    name: str
    # The handler.
    worker: str = "thread"  # or async, cpu, isolated, pulled
    on_doubt: str = "hold"  # or rerun, skip, check, sql
    queue: str = ""
    concurrency: int = 0
    rate: tuple[int, int] | None = None  # so many starts in so many seconds
    retries: int = 5
    expires_s: float = 0
    keeps_result: bool = False
    rule: Rule | None = None  # all ordered jobs of an application share one order
    is_strict: bool = False
    doubt_on: str = ""  # no_answer, or Unsure
    retry_on: str = ""  # Busy, or Exception
    # With on_doubt="check".
    absent_after_s: float | None = 0  # None: the author has not thought of it
    check_flaw: str = ""  # it "says None once", "raises once", or "never tells"
    # What it does.
    sleep_s: float = 0
    parts: int = 1  # of its effect
    partner: Requests | None = None  # None: the effect is a line of the witness, or a row
    effect_thread: str = ""  # it takes effect in a "thread" of its own, or in a "pool"
    mishap: str = ""  # it happens once, or always: see MISHAPS in source.py
    mishap_place: str = "before"  # the effect; or "between" its parts, or "after" it
    error: str = ""  # the class that a mishap raises, if not its usual one; give_up_on names Declined
    crash_calls: int = 0  # for the mishap "crash later"
    steps: list[Step] = field(default_factory=list)
    # With on_doubt="sql".
    uses_session: bool = False
    writes_first: bool = False  # before it submits
    rollback: str = ""  # its transaction is tried twice: "raise" ends the first try, or its "commit" fails
    # How its tasks are submitted.
    count: int = 1
    one_by_one: bool = False
    is_chain: bool = False  # the program submits the first task, and each task the next one
    has_key: bool = False
    again: str = ""  # the key is submitted again: with the "same" options, or "bare"
    delay_s: float = 0
    then: str = ""
    priority: int | None = None
    after: list[Job] = field(default_factory=list)
    with_children: bool = False  # it waits for the whole flows of these jobs
    if_fails: str = "wait"
    act: str = ""  # what the program does afterwards: see ACTS in source.py

    @property
    def has_check(self) -> bool:
        return self.on_doubt in ("check", "sql")

    @property
    def absent_s(self) -> float:
        return ABSENT_S if self.absent_after_s is None else self.absent_after_s

    @property
    def writes_without_mark(self) -> bool:
        """Whether ``checks.sql`` can see only that the handler may have written something."""
        is_marked = not self.effect_thread or (self.effect_thread == "pool" and self.is_strict)
        return self.on_doubt == "sql" and not is_marked

    def value(self, n: int) -> int:
        return 0 if self.rule is None else n if self.rule.per == "all" else n % self.rule.values


@dataclass
class Step:
    """Submits of one or more jobs, in one way."""

    way: str  # plain, together, outbox, savepoint, now
    jobs: list[Job]
    thread: str = ""  # the submits are made in a "thread" of their own, or in a "pool"
    is_undone: bool = False  # its block raises
    place: str = "with"  # the effect, in its transaction; or "before" that transaction, or "after" the effect
    follows: Job | None = None  # the program makes it right after its act on this job


@dataclass
class Application:
    seed: int
    world: World
    steps: list[Step] = field(default_factory=list)
    queue_concurrency: int = 0
    queue_rate: tuple[int, int] | None = None
    pauses_queue: bool = False  # while its program submits, and a little longer
    is_early: bool = False  # its program runs before any node does

    @property
    def queue(self) -> str:
        return f"q{self.seed}"

    def jobs(self) -> list[Job]:
        return list(jobs_of(self.steps))


def jobs_of(steps: list[Step]) -> Iterator[Job]:
    for step in steps:
        for job in step.jobs:
            yield job
            yield from jobs_of(job.steps)


def jobs_before(job: Job) -> list[Job]:
    below = [each for other in job.after for each in jobs_of(other.steps)]
    return job.after + below * job.with_children
