"""A whole node, container or remote worker is frozen beyond its grace period, and its handlers go on afterwards."""

import json
import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from oncekeeper import Client
from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.chaos.harness.process_trees import family, freeze, signal_all
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.worker import strays
from tests.support.cli_shop import ask_nodes
from tests.support.places import SHORT_GRACES
from tests.support.postgres import running_server
from tests.support.remote_cluster import APP, RemoteCluster, remote_cluster
from tests.support.worker_pool import is_running

pytestmark = pytest.mark.nightly


@contextmanager
def on_nodes(folder):
    """Each of these yields the cluster, its address, a function that returns a holder's pid, and one that starts
    another holder."""
    with remote_cluster(folder, coordinate_only=False, **SHORT_GRACES) as shop:
        yield shop, str(shop.nodes.cluster.dir), shop.nodes.pid, lambda: None


@contextmanager
def on_remote_workers(folder):
    with remote_cluster(folder, nodes=1, worker_lease_ms=6_000, **SHORT_GRACES) as shop:
        shop.start_worker("frozen")
        pid = shop.workers.processes["frozen"].pid
        yield shop, str(shop.nodes.cluster.dir), lambda _: pid, lambda: shop.start_worker("other")


@contextmanager
def in_containers(folder):
    with running_server() as server:
        url = f"postgres://postgres@127.0.0.1:{server.port}/postgres"
        variables = {"ONCE_TEST_HOME": str(folder)}
        with ContainerProcesses(url, APP, Path(__file__).parents[2], folder, variables) as boxes:
            for name in "ab":
                boxes.start(name, settings=SHORT_GRACES)
            boxes.wait_up()
            pids = {boxes.node_of(name): boxes.processes[name].pid for name in "ab"}
            with Client(url) as client:
                shop = RemoteCluster(SimpleNamespace(client=client, workers=None, home=folder))
                yield shop, url, pids.get, lambda: None


@pytest.mark.parametrize(("place", "count"), [(on_nodes, 12), (on_remote_workers, 4), (in_containers, 12)])
def test_an_effect_after_a_freeze_decides_its_task_or_is_shown_as_a_second_one(place, count, tmp_path):
    """There are ``count`` tasks of each kind, so that one holder has some of each."""
    all_checked = range(
        100, 100 + count
    )  # they run again after their check, and the frozen attempt finishes, too
    all_killed = range(200, 200 + count)  # the same, but the frozen attempt only runs on
    all_resolved = range(300, 300 + count)  # a person resolves them, and their queue is paused
    all_held = range(400, 400 + count)  # they stay in doubt
    with place(tmp_path) as (shop, address, pid_of, start_other):

        def command(*words):
            code, out, error = ask_nodes(*words, "--cluster", address)
            assert code == 0, out + error
            return json.loads(out)

        def states(numbers):
            return {shop.task(number)["state"] for number in numbers}

        def ids(numbers):
            return sorted(shop.handles[number].id for number in numbers)

        shop.start_gated([*all_checked, *all_killed])
        shop.submit("unchecked", all_resolved, queue="mail")
        shop.start_gated(all_held, "unchecked")
        shop.wait_for("start", all_resolved)
        holders = {number: shop.task(number)["node"] for number in shop.handles}
        groups = all_checked, all_killed, all_resolved, all_held
        common = set.intersection(*({holders[number] for number in group} for group in groups))
        victim = max(common)  # the client asks the first node first
        checked, killed, resolved, held = ([n for n in group if holders[n] == victim] for group in groups)
        command("queue", "pause", "mail")

        frozen = freeze(pid_of(victim))
        try:
            start_other()
            eventually(
                "the others wait", lambda: all(shop.task(number)["held"] for number in resolved + held)
            )
            shop.open(shop.handles)
            eventually("the checked ones have run again", lambda: states(checked + killed) == {"executed"})
            command(
                "in-doubt", "resolve", *ids(resolved), "--not-executed", "--reason", "nothing at the bank"
            )
            for number in killed:
                (shop.home / f"open-{number}").unlink()
            # Which process wakes first is chance. Here the handlers do.
            signal_all([pid for pid in frozen if family(pid) == [pid]], signal.SIGCONT)
            shop.wait_for("end", checked, times=2)
            shop.wait_for("end", resolved + held)
            shop.wait_for("beat", killed, times=1 + max(map(shop.noted("beat", killed).count, killed)))
        finally:
            signal_all(frozen, signal.SIGCONT)

        def listed():
            return {row["id"]: row["finished"] for row in command("in-doubt", "twice")["tasks"]}

        expected = dict.fromkeys(ids(checked), True) | dict.fromkeys(ids(killed), False)
        eventually("all late effects are listed", lambda: listed() == expected)
        eventually("the late word decides the others", lambda: states(resolved + held) == {"executed"})
        command("queue", "resume", "mail")
        needs = [(need["title"], need["command"]) for need in command("attention")["needs"]]
        assert (f"{len(expected)} tasks may have taken effect twice", "oncekeeper in-doubt twice") in needs
        one = ids(checked)[0]
        assert command("why", one)["summary"][1].startswith(
            "It may have taken effect twice: attempt 1 finished"
        )

        assert command("in-doubt", "dismiss", *expected, "--reason", "refunded")["done"] == len(expected)
        assert "twice" not in [need["kind"] for need in command("attention")["needs"]]
        assert command("why", one)["summary"][1].endswith(": refunded.")
        eventually("nothing is left to do", lambda: command("status")["idle"])
        counts = {number: len(by) for number, by in shop.effects(shop.handles).items()}
        assert counts == {number: 2 if number in checked else 1 for number in shop.handles}


@contextmanager
def daemon_of(pid):
    """Starts a program with the marks of a worker of that process. It has no reaper, as if that had been killed."""

    def environments():
        found = [each.environ() for each in psutil.Process(pid).children()]
        return [each for each in found if strays.VARIABLE in each]

    eventually("it has a worker", environments)
    with subprocess.Popen(["sleep", "600"], env=environments()[0]) as daemon:
        try:
            yield daemon
        finally:
            daemon.kill()


def test_a_node_that_starts_kills_the_daemons_of_its_former_workers_although_nothing_is_in_doubt(tmp_path):
    """It then deletes their journals unread."""
    with remote_cluster(tmp_path, nodes=1, coordinate_only=False) as shop:
        shop.start_gated([1])
        shop.open([1])
        shop.all_once([1])
        with daemon_of(shop.nodes.pid("n1")) as daemon:
            former = family(shop.nodes.pid("n1"))
            shop.nodes.kill("n1")
            eventually("the reapers have ended", lambda: not any(map(is_running, former)))
            assert daemon.poll() is None
            shop.nodes.start("n1")
            eventually("the daemon is killed", lambda: daemon.poll() == -signal.SIGKILL)
        shop.all_once([1])


@contextmanager
def remote_workers_of_one_host(folder):
    """Each of these yields the cluster, and a function that starts a process with workers and returns its pid."""
    with remote_cluster(folder, nodes=1) as shop:

        def start(name):
            shop.start_worker(name)
            shop.workers.wait_connected(name)
            return shop.workers.processes[name].pid

        yield shop, start
        shop.workers.kill("killed")
        shop.workers.kill("killed-too")


@contextmanager
def runs_of_one_host(folder):
    with running_server() as server:
        url = f"postgres://postgres@127.0.0.1:{server.port}/postgres"
        variables = {"ONCE_TEST_HOME": str(folder), "TMPDIR": str(folder)}
        with (
            ContainerProcesses(url, APP, Path(__file__).parents[2], folder, variables) as boxes,
            Client(url) as client,
        ):

            def start(name):
                boxes.start(name, settings=SHORT_GRACES)
                boxes.wait_up(name)
                return boxes.processes[name].pid

            yield RemoteCluster(SimpleNamespace(client=client, workers=None, home=folder)), start


@pytest.mark.parametrize("host", [remote_workers_of_one_host, runs_of_one_host])
def test_the_daemons_of_a_killed_process_are_killed_by_the_next_one_and_by_one_that_runs(host, tmp_path):
    with host(tmp_path) as (shop, start):
        first = start("killed")
        shop.start_gated([1])
        shop.open([1])
        eventually("it is executed", lambda: shop.task(1)["state"] == "executed")
        with daemon_of(first) as left:
            former = family(first)
            psutil.Process(first).kill()
            eventually("the reapers have ended", lambda: not any(map(is_running, former)))
            assert left.poll() is None
            living = start("living")
            assert left.poll() == -signal.SIGKILL
        with daemon_of(living) as wanted:
            second = start("killed-too")
            with daemon_of(second) as left:
                psutil.Process(second).kill()
                eventually("the living one kills the daemon", lambda: left.poll() == -signal.SIGKILL)
            assert wanted.poll() is None
        assert len(shop.effects([1])[1]) == 1
