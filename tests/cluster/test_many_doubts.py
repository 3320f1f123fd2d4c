"""A bug puts thousands of tasks in doubt on real nodes, and one command resolves them."""

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.places import cluster_up, imported_app
from tests.support.recorder import lines

pytestmark = pytest.mark.nightly

COUNT = 3_000
APP = """
from oncekeeper import App
from recorder import home, record

app = App("buggy", strict=True)

@app.task
def charge(order: int) -> None:
    if not (home() / "mended").exists():
        raise ValueError(f"order {order} has no email")
    record("charged", order)

@app.task
def refund() -> None:
    raise TimeoutError("the bank is silent")

@app.task
def healthy() -> int:
    return 1
"""


def test_one_line_shows_a_bug_and_one_command_resolves_its_tasks(tmp_path):
    def titles():
        return [need["title"] for need in oncekeeper(tmp_path, "attention")["needs"]]

    with imported_app(tmp_path, "buggy", APP) as buggy, cluster_up(tmp_path, "buggy:app"):
        half = range(COUNT // 2)
        buggy.charge.submit_many([(order,) for order in half])
        buggy.charge.submit_many([(-order - 1,) for order in half], keys=map(str, half))
        buggy.refund.submit()
        assert buggy.healthy.submit().result(60) == 1
        eventually("all wait for a person", lambda: oncekeeper(tmp_path, "status")["held"] == COUNT + 1)
        other = "1 task is in doubt, and a person must decide: TimeoutError: the bank is silent"
        bug = "3,000 tasks are in doubt, and a person must decide: ValueError: order <n> has no email"
        assert titles() == [bug, other]

        (tmp_path / "mended").touch()
        _, *command = oncekeeper(tmp_path, "attention")["needs"][0]["command"].split()
        assert (
            oncekeeper(tmp_path, *command, "--not-executed", "--reason", "a bug", "--yes")["ruled"] == COUNT
        )
        eventually("all have run", lambda: oncekeeper(tmp_path, "status")["idle"])
        assert titles() == [other]
    assert sorted(map(int, lines(tmp_path / "charged"))) == list(range(-COUNT // 2, COUNT // 2))
    assert sum(len(lines(log)) for log in tmp_path.rglob("node.log")) < COUNT // 10
