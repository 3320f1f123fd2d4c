"""Scenarios 9 to 12 and 14 to 21: nodes are killed and suspended, at any time, and at each step between a task's
claim and the commit of its position."""

from __future__ import annotations

from oncekeeper.chaos.harness.nodes import WAIT_S
from oncekeeper.chaos.harness.set_ups import ANYWHERE
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording.events import History
from oncekeeper.chaos.scenarios.run import scenario
from oncekeeper.chaos.scenarios.stage import PROGRESS_S, Stage
from oncekeeper.dedup.ids import id_text
from oncekeeper.node.cluster.config import CRASH_STEPS

LAPSE_S = 4.0  # twice the session's timeout


@scenario(9, "SIGKILL of the leader", "claims resume within 2 s", smoke=True, set_ups=ANYWHERE)
def leader_killed(stage: Stage) -> None:
    nodes = stage.nodes
    with stage.during(nodes.killed(nodes.leader()), resume_bound_ms=2_000):
        stage.flow()


@scenario(10, "SIGKILL of a follower, which rejoins", "clients see no error", set_ups=ANYWHERE)
def follower_killed(stage: Stage) -> None:
    nodes = stage.nodes
    with stage.no_submit_fails(), stage.during(nodes.killed(stage.random.choice(nodes.followers()))):
        stage.flow()
        stage.hold(LAPSE_S)
        stage.flow()
    nodes.wait_up()


@scenario(11, "SIGKILL of two nodes of three", "nothing acknowledged is lost", set_ups=ANYWHERE)
def majority_killed(stage: Stage) -> None:
    nodes = stage.nodes
    lost = stage.random.sample(nodes.names, 2)
    with stage.during(nodes.killed(*lost)):
        stage.hold(LAPSE_S)
    nodes.wait_up()


@scenario(
    12, "SIGKILL of every node at once, twice", "nothing acknowledged is lost", smoke=True, set_ups=ANYWHERE
)
def all_killed(stage: Stage) -> None:
    nodes = stage.nodes
    for _ in range(2):
        with stage.during(nodes.killed(*nodes.names)):
            stage.hold(0.5)
        nodes.wait_up()
        stage.flow()


@scenario(
    14,
    "SIGSTOP of a follower for longer than its lease",
    "the zombie is rejected",
    smoke=True,
    set_ups=ANYWHERE,
)
def follower_paused(stage: Stage) -> None:
    _paused(stage, stage.random.choice(stage.nodes.followers()))


@scenario(15, "SIGSTOP of the leader", "no double claim", set_ups=ANYWHERE)
def leader_paused(stage: Stage) -> None:
    _paused(stage, stage.nodes.leader())


def _paused(stage: Stage, node: str) -> None:
    nodes = stage.nodes
    with stage.during(nodes.paused(node)):
        nodes.leader(nodes.others(node))
        stage.flow()
        stage.hold(LAPSE_S)
    nodes.wait_up()


@scenario(
    16,
    "a node dies before and after each claim, settlement and commit of a position",
    "what never started runs again, and what was settled does not",
    smoke=True,
    set_ups=ANYWHERE,
)
def killed_at_steps(stage: Stage) -> None:
    """Starts a node again and again. Each time it kills itself at another step of handling a task."""
    nodes = stage.nodes
    node = stage.random.choice(nodes.names)
    with stage.during(nodes.killed(node)):
        for step in CRASH_STEPS:
            nodes.start(node, settings={"crash_at": f"{step}:{stage.random.randrange(1, 6)}"})
            nodes.died(node, seconds=PROGRESS_S)
        stage.flow()
    stage.notes.append(f"{node} killed itself {', '.join(CRASH_STEPS)}")


AROUND = (
    ("write", "before"),
    ("reckon", "after"),
    ("drift", "before"),
    ("at_most", "after"),
    ("again", "before"),
)


@scenario(
    18,
    "nodes die before and after the effects of tasks that run",
    "suspects; testimony, check or policy settles them",
    smoke=True,
    set_ups=ANYWHERE,
)
def killed_around_effect(stage: Stage) -> None:
    nodes = stage.nodes
    for handler, moment in AROUND:
        task_id = stage.taken(stage.trap(handler, moment, "kill_node"))
        with stage.during(nodes.killed(nodes.died())):
            stage.hold(0.3)
        nodes.wait_up()
        stage.were_suspects([task_id])
        stage.notes.append(f"{handler}: the node of task {id_text(task_id)} died {moment} its effect")


@scenario(21, "a node dies each time that it comes back to testify", "one ruling")
def killed_in_testimony(stage: Stage) -> None:
    """The node dies while a task takes effect, and again as soon as it has a new session, before it can testify."""
    nodes = stage.nodes
    task_id = stage.taken(stage.trap("write", "after", "kill_node"))
    node = nodes.died()
    for _ in range(3):
        nodes.start(node)

        def joined(node: str = node) -> bool:
            answer = nodes.ask(node, "/v1/status?local=1")
            return bool(answer and answer["session"])

        eventually(f"{node} has a session", joined, WAIT_S, 0.005)
        with stage.during(nodes.killed(node)):
            stage.hold(0.1)
        nodes.kill(node)
    nodes.start(node)
    nodes.wait_up()

    def one_ruling(history: History) -> list[str]:
        rulings = [each for each in history.decisions if isinstance(each, h.Ruled) and each.id == task_id]
        return [] if len(rulings) == 1 else [f"{id_text(task_id)}: {len(rulings)} rulings: {rulings}"]

    stage.afterwards.append(one_ruling)
