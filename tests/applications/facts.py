"""What was seen of the applications on one cluster: the lines of witness.py, the effects, and the tasks' states."""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

ENDED = ("executed", "dead", "cancelled")
OF_CUTS = ("OperationalError", "LogUnusable", "SubmitFailed", "UnknownSubmit")
REPEATS_S = 4  # a node answers "unknown" after five seconds at the earliest
BY_HAND = "person"  # in place of a run's token
LOOK_S = 0.05  # the pause between two looks at the processes


@dataclass
class Run:
    token: str
    id: str
    by: str
    pid: int
    began: float
    last: float
    """The time of its last line."""
    how: str = ""
    """returned, raised, gave up, doubted, crashed, stopped, was cut from the database, or failed with an
    ``error`` that was not planned. Empty: it still runs, or has died with its process."""
    error: str = ""
    """Of a run that has raised: the error's class, or "request" if its client has raised."""
    results: dict[str, list[str | None]] = field(default_factory=dict)
    on: str = ""
    """The name of its node, or of its remote worker."""
    parts: list[int] = field(default_factory=list)
    """The parts of the effect that it has brought about. An SDK that retries by itself may repeat one."""
    answer: str = ""
    """What the partner did with its last request."""
    looks: list[bool | None] = field(default_factory=list)
    """What the check has answered between its start and that of the next run."""


@dataclass(frozen=True)
class Crash:
    """A handler has ended its process."""

    pid: int
    job: str
    id: str
    fence: int


@dataclass
class Task:
    runs: list[Run] = field(default_factory=list)
    effects: dict[str, float] = field(default_factory=dict)
    """When each run took effect, by its token."""
    acts: list[dict[str, Any]] = field(default_factory=list)
    """What people did with it: lines with ``act``, ``answer``, and the time at which they ``asked``."""
    asked: float = 0
    """A time before its first submit. Only tasks with a rule have one."""
    is_completed_by_hand: bool = False
    """Whether a person has found a part of its effect, and has added the rest."""

    def note_effect(self, token: str, at: float, part: int = 0) -> None:
        self.effects[token] = at
        for run in self.runs:
            if run.token == token:
                run.parts.append(part)


class Facts:
    def __init__(self) -> None:
        self.tasks: defaultdict[tuple[str, int], Task] = defaultdict(Task)
        self.ids: defaultdict[str, dict[str, list[str]]] = defaultdict(dict)
        """The ids that submits returned, by job and by their argument ``by``."""
        self.submitted_at: dict[str, float] = {}
        """When the last submit of each job had returned."""
        self.began: dict[int, float] = {}
        """When each application's program began, by seed."""
        self.finished: dict[int, str] = {}
        """The error with which each program has ended; empty if there was none."""
        self.states: dict[str, str] = {}
        self.seen_at: dict[str, float] = {}
        """When each task was first seen in its state."""
        self.looks: list[float] = []
        """When the processes were looked at."""
        self.alive: dict[int, float] = {}
        """When each process that ran a task was last seen alive."""
        self.dead: set[int] = set()
        self.kills: list[float] = []
        """When nodes or remote workers were killed or stopped, or lost their connections to the database."""
        self.broker_kills: list[float] = []
        """When brokers of the task log were killed."""
        self.lost_workers: dict[str, float] = {}
        """When each remote worker was killed, or frozen before that. Its journal is lost with it."""
        self.is_cut = False
        self.is_struck = False
        """Whether a node is about to end, and not yet among the ``kills``."""
        self.has_lapses = False
        """Whether a node has lost its session and lived on. Nobody plans that, but a slow machine can cause it."""
        self.crashes: list[Crash] = []
        self.suspected: dict[Crash, str] = {}
        """Why the claim of a crashed run became a suspect: "doubt" if its node has reported the crash."""
        self.is_delayed: dict[str, bool] = {}
        """By id, for tasks with a reschedule whose outcome the program does not know: what the cluster says. All
        other views must agree with that, and a task that is not delayed must go on."""
        self.with_own_threads: list[Run] = []
        """The runs that have written rows on a thread that they had started."""
        self.lines: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)

    def lived_s(self, pid: int, since: float) -> float:
        """Returns how long a process has lived after this time, counted in looks. A machine that stalls makes no
        looks, so such time does not count as time in which the process could work."""
        return LOOK_S * (bisect(self.looks, self.alive[pid]) - bisect(self.looks, since))

    def take(self, line: dict[str, Any]) -> None:
        what = line["what"]
        job = line["job"]
        self.lines[job].append(line)
        task = self.tasks[job, line["n"]]
        if what == "submit":
            self.ids[job][line["by"]] = line["ids"] + self.ids[job].get(line["by"], [])[len(line["ids"]) :]
            self.submitted_at[job] = line["at"]
        elif what == "successor":  # it may be written before the line of the program's submit
            ids = self.ids[job].setdefault("program", [task.runs[0].id])
            ids[line["n"] + 1 : line["n"] + 2] = [line["id"]]
        elif what == "asks":
            task.asked = task.asked or line["at"]
        elif what == "wish":
            self.is_cut |= line["fault"] == "cut"
            self.is_struck = True
        elif what == "act":
            # The client asks the next node if one dies or says "unknown". The first may have done what was asked.
            is_repeated = line["at"] > line["asked"] + REPEATS_S or any(
                at > line["asked"] for at in self.kills
            )
            is_repeated |= self.is_struck
            task.acts.append(
                line | {"answer": "unknown"} if is_repeated and line["answer"] == "refused" else line
            )
        elif what == "start":
            head = line["token"], line["id"], line["by"], line["pid"]
            task.runs.append(Run(*head, line["at"], line["at"], on=line.get("on", "")))
            self.alive.setdefault(line["pid"], 0)
        elif what == "look":
            for run in task.runs[-1:]:
                run.looks.append(line["found"])
        elif line.get("token") == BY_HAND:
            task.is_completed_by_hand = True
        elif "token" in line:
            self._take_of_run(task, next(run for run in task.runs if run.token == line["token"]), line)

    def _take_of_run(self, task: Task, run: Run, line: dict[str, Any]) -> None:
        if not run.how and line["what"] not in ("request", "booked"):  # the partner may outlive the run
            run.last = line["at"]
        match line["what"]:
            case "effect" | "booked":
                task.note_effect(run.token, line["at"], line.get("part", 0))
            case "order" | "request":
                run.answer = line["answer"]
            case "own thread":
                self.with_own_threads.append(run)
            case "end":
                run.how, run.error = line["how"], line.get("error", "")
                if self.is_cut and run.error.startswith(OF_CUTS):
                    run.how = "was cut"
            case "results":
                run.results[line["of"]] = line["results"]
            case "crash":
                run.how = run.how or "crashed"
                self.crashes.append(Crash(run.pid, line["job"], run.id, line["fence"]))
