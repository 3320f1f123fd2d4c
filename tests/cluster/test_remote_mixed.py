"""Remote workers with nodes that run tasks themselves, and with nodes that are too old for them."""

import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.connection.discovery import http_token
from oncekeeper.node.cluster.directory import read_secret
from oncekeeper.raft.ledger.leases import LEASES_SINCE
from tests.support import mixed_suite
from tests.support.programs import run_program
from tests.support.recorder import lines
from tests.support.releases import LAST, SECOND, TODAY, Installation, build_wheel
from tests.support.remote_cluster import remote_cluster

pytestmark = pytest.mark.nightly


def test_workers_get_what_the_nodes_have_no_room_for(tmp_path):
    mixed_suite.workers_get_what_the_nodes_have_no_room_for(tmp_path)


def test_workers_serve_the_queue_that_the_nodes_leave_out(tmp_path):
    mixed_suite.workers_serve_the_queue_that_the_nodes_leave_out(tmp_path)


def test_a_worker_says_that_the_ledger_is_held_at_an_older_version(tmp_path):
    with remote_cluster(
        tmp_path, coordinate_only=False, nodes=1, ledger_version_max=LEASES_SINCE - 1
    ) as cluster:
        cluster.start_worker("early")
        assert cluster.workers.ended("early") == 1
        assert "`oncekeeper cluster upgrade --finish`" in cluster.workers.log_text("early").splitlines()[-1]


def test_a_worker_says_that_the_nodes_are_of_a_release_without_workers(tmp_path):
    old = Installation(tmp_path)
    old.install(build_wheel(SECOND, tmp_path))
    (old.project / "shop.py").write_text(
        "from oncekeeper import App\napp = App('shop')\n@app.task\ndef pay() -> None: ...\n"
    )
    old.says("cluster", "up", "--detach", "--nodes", "1", "--app", "shop:app")
    try:
        as_admin = dict(line.split("=", 1) for line in old.says("cluster", "env").splitlines())
        as_admin["ONCEKEEPER_TOKEN"] = http_token(read_secret(old.project / "oncekeeper-data"))
        for variables in ({}, as_admin):  # without them, it makes a worker's token from the data directory
            ended = run_program(
                [Path(sys.executable).with_name("oncekeeper"), "worker", "shop:app"],
                cwd=old.project,
                env=old.environment | variables,
                timeout=100,
                expect=1,
            )
            (said,) = ended.stderr.splitlines()
            assert "a release that has no remote workers" in said
    finally:
        old.says("cluster", "down")


SHOP = """
from oncekeeper import App
app = App("shop")
@app.task(per="account", ordered=True, keep_result=True)
def pay(account: str, number: int, text: str = "") -> int:
    with open("paid.txt", "a") as paid:
        print(number, file=paid)
    if number < 3:
        pay.submit(account, number + 1)
    return number
"""


@pytest.fixture(scope="module")
def wheels(tmp_path_factory):
    return {release: build_wheel(release, tmp_path_factory.mktemp("wheel")) for release in (LAST, TODAY)}


def installed(wheels, release, folder, application):
    (folder / release).mkdir()
    machine = Installation(folder / release)
    machine.install(wheels[release])
    (machine.project / "shop.py").write_text(application)
    return machine


@contextmanager
def coordinating(nodes, *others):
    """Starts a node that runs no tasks, and lets the other machines reach it."""
    nodes.says("cluster", "up", "--detach", "--nodes", "1", "--coordinate-only")
    try:
        variables = [line.split("=", 1) for line in nodes.says("cluster", "env", "--role", "worker").split()]
        for machine in others:
            machine.environment |= variables
        yield
    finally:
        nodes.says("cluster", "down")


@contextmanager
def working(machine, nodes):
    def count():
        return len(nodes.ask("workers")["workers"])

    before = count()
    command = [machine.python.with_name("oncekeeper"), "worker", "shop:app"]
    with subprocess.Popen(command, cwd=machine.project, env=machine.environment) as worker:
        try:
            eventually("the worker is there", lambda: count() > before)
            yield
        finally:
            worker.terminate()
    assert worker.returncode == 0


@pytest.mark.parametrize(("of_nodes", "of_worker"), [(LAST, TODAY), (TODAY, LAST)])
def test_nodes_and_workers_may_be_upgraded_in_any_order(wheels, tmp_path, of_nodes, of_worker):
    nodes = installed(wheels, of_nodes, tmp_path, SHOP)
    far = installed(wheels, of_worker, tmp_path, SHOP)
    with coordinating(nodes, far), working(far, nodes):
        submit = "from shop import pay; print(pay.submit('ann', 1, 'x' * 500_000).result(60))"
        assert far.run(far.python, "-c", submit) == "1\n"
        eventually("all are executed", lambda: nodes.ask("status")["tasks"]["executed"] == 3)
    assert (far.project / "paid.txt").read_text().split() == ["1", "2", "3"]


RUNS = """
from oncekeeper import App, workflows
app = App("shop")
@app.task
def pack(order: int, number: int) -> int:
    with open("../../packed.txt", "a") as packed:
        print(f"{order}-{number}", file=packed)
    return number
@app.workflow
def ship(order: int) -> None:
    for number in range(8):
        if number == 4:
            workflows.receive("go")
        pack(order, number)
"""


@pytest.mark.timeout(280)
def test_runs_end_although_workers_of_the_last_release_come_and_stay(wheels, tmp_path):
    new = installed(wheels, TODAY, tmp_path, RUNS)
    old = installed(wheels, LAST, tmp_path, RUNS)

    def packed():
        return sorted(lines(tmp_path / "packed.txt"))

    def steps(orders, count):
        return [f"{order}-{number}" for order in orders for number in range(count)]

    def for_each(orders, call):
        new.run(new.python, "-c", f"from shop import ship\nfor order in {orders}: ship.{call}")

    def begin(orders):
        for_each(orders, "options(key=f'order-{order}').submit(order)")
        eventually("the runs wait for their messages", lambda: {*steps(orders, 4)} <= {*packed()})

    def finish(orders):
        for_each(orders, "run(key=f'order-{order}').send('go')")
        eventually("the runs have done all steps", lambda: {*steps(orders, 8)} <= {*packed()}, 90)

    with coordinating(new, old), ExitStack() as new_worker:
        new_worker.enter_context(working(new, new))
        begin(range(4))  # no old worker is there, so these runs get pages that it cannot read
        with working(old, new):
            finish(range(4))
            begin(range(4, 9))
            eventually("the first runs are over", lambda: len(open_runs(new)) == 5, 90)
            new_worker.close()  # the upgrade of the workers is taken back
            for_each([8], "run(key=f'order-{order}').cancel()")
            finish(range(4, 8))
            eventually("all runs are over", lambda: not open_runs(new))
    assert packed() == steps(range(8), 8) + steps([8], 4)


def open_runs(nodes):
    return nodes.ask("workflow", "list", "--state", "open")["runs"]
