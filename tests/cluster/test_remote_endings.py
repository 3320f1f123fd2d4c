"""The ways in which a remote worker, or a process of it, ends or loses its lease. Only what nobody can know is in
doubt afterwards."""

import os
import re
import signal
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.pools.slot import GRACE_OVER
from tests.support.programs import children
from tests.support.remote_cluster import remote_cluster

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with remote_cluster(tmp_path_factory.mktemp("endings"), nodes=1, worker_lease_ms=8_000) as made:
        yield made


@pytest.fixture
def cluster(shared):
    yield shared
    shared.stop_workers()


def test_if_a_handlers_process_dies_only_the_task_that_had_started_is_in_doubt(cluster):
    numbers = range(100, 140)
    cluster.start_worker("crasher", "--cpu-workers", "1")
    cluster.submit("crashing", range(20))  # so that the handler counts as short, and its tasks go in batches
    cluster.all_once(range(20))
    bodies = [{"number": number, "crashes": number == 110} for number in numbers]
    cluster.nodes.client.submit_many("remote.crashing", bodies)
    cluster.all_once(numbers)
    assert cluster.noted("check", numbers) == [110]
    assert cluster.noted("start", numbers) == sorted([*numbers, 110])


@pytest.mark.parametrize(("ends", "first"), [(200, signal.SIGTERM), (210, signal.SIGINT)])
def test_while_a_worker_stops_sigterm_changes_nothing_and_sigint_kills_the_tasks(cluster, ends, first):
    cluster.start_worker(name := f"impatient-{ends}")
    cluster.start_gated(numbers := [ends, killed := ends + 1])
    cluster.workers.signal(name, first)
    cluster.wait_logged(name, "another Ctrl-C kills them" if first == signal.SIGINT else "stopping")
    os.killpg(cluster.workers.processes[name].pid, signal.SIGTERM)
    cluster.open([ends])
    cluster.handles[ends].result(timeout=60)
    cluster.workers.signal(name, signal.SIGINT)
    assert cluster.workers.ended(name) == 0
    blames_itself(cluster.workers.log_text(name), "was interrupted while it stopped")
    cluster.open([killed])
    cluster.start_worker("after-impatient")
    cluster.all_once(numbers)
    assert cluster.effects(numbers) == {ends: [name], killed: ["after-impatient"]}
    assert cluster.noted("check", numbers) == [killed]


def blames_itself(log, why):
    assert re.search(rf"worker process \d+ ended .*: the remote worker {why}; tasks in doubt: 1", log)
    assert "this worker has stopped" in log


def test_when_the_drain_runs_out_the_tasks_and_their_programs_end_before_the_check(cluster):
    cluster.start_worker("hasty", "--drain", "0.5")
    cluster.start_gated([300], "with_program")
    eventually("the program runs", lambda: any(each[1::3] == (300, "program") for each in cluster.events()))
    cluster.start_worker("after-hasty")
    cluster.workers.wait_connected()
    assert cluster.workers.stop("hasty") == [0]
    blames_itself(cluster.workers.log_text("hasty"), "stopped")
    cluster.wait_for("start", [300], times=2)
    cluster.open([300])
    cluster.all_once([300])
    assert cluster.noted("check", [300]) == [300]


@pytest.mark.parametrize(("number", "fault"), [(400, signal.SIGKILL), (401, signal.SIGSTOP)])
def test_the_programs_of_a_lost_workers_handler_end_before_the_check(cluster, number, fault):
    cluster.start_worker(lost := f"lost-{number}")
    cluster.start_gated([number], "with_program")
    eventually("the program runs", lambda: any(e[1::3] == (number, "program") for e in cluster.events()))
    cluster.workers.signal(lost, fault)
    cluster.start_worker(f"heir-{number}")
    cluster.wait_for("start", [number], times=2)
    cluster.open([number])
    cluster.all_once([number])
    assert cluster.noted("check", [number]) == [number]
    cluster.workers.kill(lost)


def test_a_worker_that_was_away_for_longer_than_its_lease_testifies(cluster):
    cluster.start_worker("away")
    cluster.start_gated([500, 501], "unchecked")
    cluster.workers.signal("away", signal.SIGSTOP)
    cluster.open([500])
    cluster.wait_for("end", [500])
    eventually("both are in doubt", lambda: cluster.nodes.status()["tasks"]["suspect"] == 2)
    cluster.workers.signal("away", signal.SIGCONT)
    eventually("the finished one is executed", lambda: cluster.task(500)["state"] == "executed")
    assert cluster.task(501)["state"] == "suspect"
    cluster.submit("short", [502])
    cluster.all_once([500, 502])
    assert cluster.effects([501]) == {501: []}
    assert cluster.noted("start", [500, 501]) == [500, 501]


def test_a_worker_whose_key_is_taken_away_ends_and_its_task_is_checked_afterwards(cluster):
    client = cluster.nodes.client
    token = client.request("PUT", "/v1/access/fleet", json={"role": "worker"})["key"]
    cluster.start_worker("revoked", env={"ONCEKEEPER_TOKEN": token})
    cluster.start_gated([600])
    cluster.start_worker("after-revoked")
    client.request("DELETE", "/v1/access/fleet")
    assert cluster.workers.ended("revoked") == 1
    assert "key was taken away" in cluster.workers.log_text("revoked").splitlines()[-1]
    cluster.open([600])
    cluster.all_once([600])
    assert cluster.effects([600]) == {600: ["after-revoked"]}


def test_a_worker_ends_at_sigterm_while_its_application_loads_and_by_itself_if_that_fails(cluster):
    cluster.start_worker("loading", env={"REMOTE_LOADS_FOR_EVER": "1"})
    cluster.start_worker("broken", app="tests.support.remote_ap:app")
    eventually("it loads", (cluster.home / "loading").exists)
    assert cluster.workers.stop("loading") == [0]
    assert cluster.workers.ended("broken") == 1
    assert "No module named 'tests.support.remote_ap'" in cluster.workers.log_text("broken")
    assert "Traceback" not in cluster.workers.log_text("loading")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make a PID namespace")
def test_as_process_1_a_worker_drains_and_leaves_no_zombies(cluster):
    # The command looks for its parent, which it cannot see from in there.
    unshare = "setpriv --pdeathsig KILL unshare --pid --fork --kill-child --mount-proc"
    alone = f'exec {unshare} "$1" "$2" "$3" "$4" 0 "${{@:6}}"'
    cluster.start_worker("first", prefix=("bash", "-c", alone, "bash"))
    cluster.start_gated([700], "with_program")
    (first,) = children(cluster.workers.processes["first"].pid)
    (worker,) = children(first)
    reapers = children(worker)
    orphans = [pid for reaper in reapers for pid in children(reaper)]
    for reaper in reapers:
        os.kill(reaper, signal.SIGKILL)
    cluster.wait_for("start", [700], times=2)
    eventually("the orphans are gone", lambda: not any(Path(f"/proc/{pid}").exists() for pid in orphans), 20)

    os.kill(first, signal.SIGTERM)
    cluster.wait_logged("first", "stopping")
    cluster.open([700])
    assert cluster.workers.ended("first") == 0
    cluster.all_once([700])


def test_when_all_nodes_are_down_for_longer_than_the_grace_only_unfinished_tasks_are_in_doubt(cluster):
    cluster.start_worker("lonely")
    cluster.start_gated([800, 801])
    cluster.nodes.kill("n1")
    cluster.open([800])
    cluster.wait_logged("lonely", "no node has renewed the lease")
    cluster.wait_logged("lonely", GRACE_OVER)  # if the node came back sooner, the task would simply go on
    cluster.nodes.up()
    cluster.wait_for("start", [801], times=2)
    cluster.open([801])
    cluster.all_once([800, 801])
    assert cluster.noted("check", [800, 801]) == [801]


def test_a_worker_waits_for_nodes_that_start_much_later(cluster):
    cluster.nodes.kill("n1")
    cluster.start_worker("early")
    cluster.wait_logged("early", "no connection to the cluster")
    assert children(cluster.workers.processes["early"].pid) == [], "they would give up after a minute"
    cluster.nodes.up()
    cluster.submit("short", [850])
    cluster.all_once([850])


def test_workers_end_at_sigterm_while_no_node_is_reachable(cluster):
    cluster.start_worker("stranded")
    cluster.start_gated([900])
    cluster.nodes.kill("n1")
    cluster.start_worker("too-late")
    cluster.wait_logged("too-late", "no connection to the cluster")
    cluster.open([900])
    assert cluster.workers.stop("stranded", "too-late") == [0, 0]
    assert "no node could be told" in cluster.workers.log_text("stranded")
    cluster.nodes.up()
    cluster.start_worker("after-stranded")
    cluster.wait_for("check", [900])
    cluster.all_once([900])
    assert cluster.effects([900]) == {900: ["stranded"]}
