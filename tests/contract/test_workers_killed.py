"""Nodes and workers that are killed or paused: what still runs then, and what the journal says afterwards.

Effects are recorded outside of the system, in a file opened with O_APPEND, and compared with the testimony.
"""

from __future__ import annotations

import fcntl
import os
import random
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import Ids
from oncekeeper.node.pools.evidence import Evidence, end_former_workers, read_testimony
from oncekeeper.raft.ledger.commands import Fact
from oncekeeper.worker import strays
from oncekeeper.worker.deadlines import POLL_NS
from tests.support.recorder import lines
from tests.support.worker_node import NodeProcess
from tests.support.worker_pool import is_running

Start = Callable[..., NodeProcess]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    started: list[NodeProcess] = []

    def begin(lease_ms: int = 0, **settings: int) -> NodeProcess:
        node = NodeProcess(tmp_path / "work", **{"cpu_workers": 2, **settings})
        started.append(node)
        if lease_ms:
            node.tell(lease_ms=lease_ms)
        return node

    yield begin
    for node in started:
        node.signal(signal.SIGCONT)
        node.kill()


def ids_with(evidence: Evidence, fact: Fact) -> set[int]:
    return {int(one) for told in evidence.facts if told.fact is fact for one in told.ids}  # type: ignore[arg-type]


def effects_of(path: Path) -> list[int]:
    return [int(line) for line in lines(path)]


def test_after_kill_9_of_the_node_its_journal_agrees_with_the_effects(tmp_path: Path, start: Start) -> None:
    node = start(lease_ms=600_000)
    effects = tmp_path / "effects"
    works = []

    def are_well_under_way() -> bool:
        # Work that waits too long is given back, so keep the workers supplied.
        while sum(len(node.ends(each)) < 100 for each in works) < 8:
            works.append(number := len(works))
            bodies = [{"path": str(effects), "n": 1 + 100 * number + n} for n in range(100)]
            node.submit(number, "bad.effect", bodies, 1 + 100 * number, fence=1000 + number)
        return len(lines(effects)) > 300

    node.hear(are_well_under_way, "300 effects")
    node.kill()
    evidence = read_testimony(tmp_path / "work", 1)
    took = effects_of(effects)
    assert len(took) == len(set(took)), "nothing ran twice"
    started = ids_with(evidence, Fact.STARTED)
    finished = ids_with(evidence, Fact.FINISHED)
    assert evidence.complete
    assert finished <= set(took), "what is testified as finished did take effect"
    assert len(started) <= 2, "one task a worker is in doubt"
    assert set(took) <= finished | started, "whatever took effect is testified as finished or started"
    assert not ids_with(evidence, Fact.NEVER_STARTED) & set(took)
    assert not ids_with(evidence, Fact.FAILED)
    for told in evidence.facts:
        assert all((int(one) - 1) // 100 + 1000 == told.fence for one in told.ids), "each with its own fence"  # type: ignore[arg-type]


@pytest.mark.nightly  # tests/contract/test_workers_faults.py kills a worker at a known moment
def test_however_often_workers_are_killed_each_task_is_told_once_and_truly(
    tmp_path: Path, start: Start
) -> None:
    node = start(lease_ms=600_000)
    effects = tmp_path / "effects"
    dice = random.Random(3)
    works = []

    def have_taken_effect(count: int) -> bool:
        # Work that waits too long is given back, so keep the workers supplied.
        while sum(len(node.ends(each)) < 100 for each in works) < 4:
            works.append(number := len(works))
            bodies = [{"path": str(effects), "n": 100 * number + n, "pause_s": 0.001} for n in range(100)]
            node.submit(number, "bad.effect", bodies, 1 + 100 * number, fence=1 + number)
        return len(lines(effects)) >= count

    for kill in range(1, 9):
        # Kill a worker when more tasks have taken effect, at no particular moment of a task.
        enough = len(lines(effects)) + 150
        node.hear(lambda: have_taken_effect(enough), "more effects")  # noqa: B023 - called before it changes
        time.sleep(dice.random() * 0.01)  # this waits for nothing: it only varies the moment
        node.hear(lambda: len(set(node.workers())) >= 2 + kill, "the replacement is there")  # noqa: B023
        victim = dice.choice([pid for pid in node.workers()[1:] if is_running(pid)])
        os.kill(victim, signal.SIGKILL)
    node.hear(lambda: all(len(node.ends(n)) == 100 for n in works), "all of them ended")
    told: dict[str, set[int]] = {"DONE": set(), "CRASHED": set(), "NOT_STARTED": set()}
    for number in works:
        for at, ended in node.ends(number).items():
            told[ended].add(100 * number + at)
    took = effects_of(effects)
    assert len(took) == len(set(took)), "nothing ran twice"
    assert told["DONE"] <= set(took)
    assert set(took) <= told["DONE"] | told["CRASHED"]
    assert len(told["CRASHED"]) <= 8, "a kill costs one task at the most"
    assert sum(map(len, told.values())) == 100 * len(works)


def test_workers_and_what_they_spawned_die_with_the_node(tmp_path: Path, start: Start) -> None:
    node = start(lease_ms=600_000)
    child = tmp_path / "child"
    node.submit(1, "bad.spawn_child", [{"path": str(child)}], 1, fence=1)
    eventually("the children run", lambda: len(lines(child)) == 3, pause_s=0.005)
    node.kill()
    assert read_testimony(tmp_path / "work", 1).complete
    assert [is_running(int(pid)) for pid in lines(child)] == [False] * 3, "testimony came before their end"
    pids = node.workers()
    eventually("all of them are gone", lambda: not [pid for pid in pids if is_running(pid)], pause_s=0.005)


def test_what_workers_spawned_has_ended_before_testimony_also_if_their_reapers_died_with_the_node(
    tmp_path: Path, start: Start
) -> None:
    node = start(lease_ms=600_000, cpu_workers=1)
    child = tmp_path / "child"
    node.submit(1, "bad.spawn_child", [{"path": str(child)}], 1, fence=1)
    eventually("the children run", lambda: len(lines(child)) == 3, pause_s=0.005)
    node.signal(signal.SIGSTOP)
    for reaper in psutil.Process(node.process.pid).children():
        reaper.kill()
    node.kill()
    assert read_testimony(tmp_path / "work", 1).complete
    assert [is_running(int(pid)) for pid in lines(child)] == [False] * 3


@pytest.mark.parametrize("testifies", [True, False])
def test_a_stopped_worker_that_outlives_its_node_has_no_effect_once_the_node_is_back(
    tmp_path: Path, start: Start, testifies: bool
) -> None:
    """Its reaper is stopped too, and so kills nothing. Both would wake after the task had run again."""
    node = start(lease_ms=600_000, cpu_workers=1)
    effects = tmp_path / "effects"
    go = tmp_path / "go"
    node.submit(
        1, "bad.effect", [{"path": str(effects), "n": n, "until": str(go)} for n in (1, 2)], 1, fence=1
    )
    eventually("the first task runs", lambda: lines(effects), pause_s=0.005)
    frozen = psutil.Process(node.process.pid).children(recursive=True)
    # The kernel wakes a stopped group that becomes an orphan. None does if a process of the same session adopts
    # the reapers, or has a child in their groups, as here.
    groups = {os.getpgid(each.pid) for each in frozen}
    bystanders = [subprocess.Popen(["sleep", "600"], process_group=group) for group in groups]
    try:
        for each in frozen:
            each.suspend()
        node.signal(signal.SIGKILL)
        node.process.wait()
        go.touch()  # a worker that wakes goes on to the second task
        if testifies:
            evidence = read_testimony(tmp_path / "work", 1)
            assert (evidence.complete, ids_with(evidence, Fact.STARTED)) == (True, {1})
        else:
            end_former_workers(tmp_path / "work")
        eventually("all have ended", lambda: not any(is_running(each.pid) for each in frozen))
    finally:
        for each in frozen:
            with suppress(psutil.NoSuchProcess):
                each.resume()
        for bystander in bystanders:
            bystander.kill()
            bystander.wait()
    assert effects_of(effects) == [1]


def test_of_a_journals_stopped_processes_only_the_one_with_its_lock_is_woken(tmp_path: Path) -> None:
    """A real reaper kills its worker so soon that the worker's waking would rarely show."""
    journal = tmp_path / "journal"
    journal.touch()
    variable = strays.variable_of(str(journal))
    marked = {**os.environ, strays.VARIABLE: variable}
    with journal.open() as locked, journal.open() as unlocked, (tmp_path / "other").open("w") as other:
        for file in (locked, other):
            fcntl.flock(file, fcntl.LOCK_EX)
        started = [
            psutil.Popen(["sleep", "600"], stdin=file, env=marked) for file in (locked, unlocked, other)
        ]
    try:
        for each in started:
            eventually("it has its environment", each.environ)
            each.suspend()
        eventually("all are stopped", lambda: all(each.status() == psutil.STATUS_STOPPED for each in started))
        strays.wake_reaper(variable)
        assert [each.status() == psutil.STATUS_STOPPED for each in started] == [False, True, True]
    finally:
        for each in started:
            each.kill()
            each.wait()


def test_a_released_task_is_forgotten_and_a_doubtful_one_is_not(tmp_path: Path, start: Start) -> None:
    node = start(lease_ms=600_000, cpu_workers=1)
    effects = tmp_path / "effects"
    bodies = [{"path": str(effects), "n": n, "die_at": 3} for n in range(1, 6)]
    node.submit(1, "bad.effect", bodies, 1, fence=8)
    node.hear(lambda: len(node.ends(1)) == 5, "all are reported")
    assert node.ends(1) == dict(enumerate(["DONE", "DONE", "CRASHED", "NOT_STARTED", "NOT_STARTED"]))
    node.tell(release=[1, 0, 5])
    node.submit(2, "bad.double", [{"n": 1}], 50, fence=9)
    node.hear(lambda: node.ends(2), "the pools go on")
    node.kill()
    evidence = read_testimony(tmp_path / "work", 1)
    assert evidence.complete
    assert [(told.fence, told.ids, told.fact) for told in evidence.facts] == [
        (8, Ids(((3, 1),)), Fact.STARTED),
        (9, Ids(((50, 1),)), Fact.FINISHED),
    ]


def test_a_paused_nodes_running_task_is_killed_when_the_lease_runs_out_and_none_starts(
    tmp_path: Path, start: Start
) -> None:
    node = start(lease_ms=1500, cpu_workers=1)
    effects = tmp_path / "effects"
    one = {"path": str(effects)}
    node.submit(1, "bad.hold_interpreter_long", [one, one, one], 1, fence=8)
    eventually("the first one holds the interpreter", lambda: lines(effects), pause_s=0.005)
    node.signal(signal.SIGSTOP)
    worker = int(lines(effects)[0])
    eventually(
        "its reaper killed it while the node was paused", lambda: not is_running(worker), pause_s=0.005
    )
    node.signal(signal.SIGCONT)
    node.hear(lambda: len(node.ends(1)) == 3, "all are reported")
    assert node.ends(1) == {0: "CRASHED", 1: "NOT_STARTED", 2: "NOT_STARTED"}
    assert len(lines(effects)) == 1
    node.tell(lease_ms=600_000)
    node.submit(2, "bad.double", [{"n": 1}], 9, fence=9)
    node.hear(lambda: node.ends(2), "with a new lease the node works again")
    assert node.ends(2) == {0: "DONE"}


@pytest.mark.thinned(3)
@pytest.mark.parametrize("why", ["lease", "node", "time to run"])
def test_a_task_that_leaves_the_process_group_is_killed_like_others(
    tmp_path: Path, start: Start, why: str
) -> None:
    node = start(cpu_workers=1)
    effects = tmp_path / "effects"

    def runs() -> list[str]:
        # Renew the lease until the task runs, because it must not end before.
        node.tell(lease_ms=1500 if why == "lease" else 600_000)
        return lines(effects)

    node.submit(1, "bad.leave_process_group", [{"path": str(effects)}], 1, fence=8)
    eventually("it runs", runs, pause_s=0.005)
    if why == "lease":
        node.signal(signal.SIGSTOP)
    if why == "node":
        node.kill()
    eventually("it was killed", lambda: not is_running(int(lines(effects)[0])), pause_s=0.005)


def test_a_worker_whose_reaper_is_paused_is_replaced(tmp_path: Path, start: Start) -> None:
    node = start(cpu_workers=1)
    worker = node.workers()[-1]
    os.kill(psutil.Process(worker).ppid(), signal.SIGSTOP)
    os.kill(worker, signal.SIGKILL)
    node.hear(lambda: len(node.workers()) == 3, "there is another one")


def test_a_node_and_workers_that_are_paused_together_start_nothing_after_the_lease(
    tmp_path: Path, start: Start
) -> None:
    node = start(cpu_workers=1)
    effects = tmp_path / "effects"
    # Pause the worker while a task sleeps. Between its look at the lease and an effect, nothing could stop that.
    node.submit(
        1, "bad.effect", [{"path": str(effects), "n": n, "pause_s": 0.9} for n in range(500)], 1, fence=8
    )
    node.tell(lease_ms=1000)
    eventually("it runs", lambda: lines(effects), pause_s=0.005)
    paused = [*node.workers(), *(psutil.Process(worker).ppid() for worker in node.workers())]
    node.signal(signal.SIGSTOP)
    for pid in paused:
        os.kill(pid, signal.SIGSTOP)
    lease_over = time.clock_gettime(time.CLOCK_BOOTTIME) + 1.0
    count = len(lines(effects))
    eventually(
        "the lease is over", lambda: time.clock_gettime(time.CLOCK_BOOTTIME) > lease_over, pause_s=0.005
    )
    # The workers first, their reapers last: it is their own look at the lease that must hold them.
    for pid in paused:
        os.kill(pid, signal.SIGCONT)
    node.signal(signal.SIGCONT)
    node.hear(lambda: len(node.ends(1)) == 500, "all are reported")
    assert len(lines(effects)) == count
    assert "NOT_STARTED" in node.ends(1).values()


def timer_ns(pid: int) -> int:
    """Returns how long the timerfd of this process has yet to run."""
    texts = "".join(path.read_text() for path in Path(f"/proc/{pid}/fdinfo").iterdir())
    found = re.search(r"it_value: \((\d+), (\d+)\)", texts)
    return int(found[1]) * 10**9 + int(found[2]) if found else 0


def test_a_lease_that_is_renewed_lets_a_task_that_holds_the_interpreter_live(
    tmp_path: Path, start: Start
) -> None:
    node = start(lease_ms=2000, cpu_workers=1)
    effects = tmp_path / "effects"
    node.submit(1, "bad.hold_interpreter_long", [{"path": str(effects)}], 1, fence=8)
    eventually("it runs", lambda: lines(effects), pause_s=0.005)
    first_is_over = time.monotonic() + 2.1
    reaper = psutil.Process(int(lines(effects)[0])).ppid()
    eventually("the reaper's timer is set for the first lease", lambda: timer_ns(reaper) > POLL_NS)
    node.tell(lease_ms=600_000)
    eventually("the first lease is over", lambda: time.monotonic() > first_is_over, pause_s=0.005)
    assert is_running(int(lines(effects)[0]))
