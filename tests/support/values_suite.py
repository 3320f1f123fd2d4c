"""The rules for values hold while partitions change owners. A module takes these tests by ``from … import *``.

It gives them the fixture ``stage`` (tests/support/value_stage.py): three nodes that take work. Each test ends by
judging what the handlers have written down."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support import value_oracles as oracles
from tests.support.real_cluster import WORKER, WORKER_OPTIONS
from tests.support.value_stage import ORDERED, Stage

ACCOUNTS = 12  # enough that each node owns some


def submit_in_turns(stage: Stage, values: list[str], rounds: int, each: int = 1) -> None:
    for number in range(rounds):
        stage.submit(ORDERED[number % 2], values * each)


def test_accounts_keep_their_order_when_a_node_is_killed(stage: Stage) -> None:
    accounts = [f"killed-{number}" for number in range(ACCOUNTS)]
    stage.submit("deposit", accounts, mishap="wait")
    stage.submit("withdraw", accounts, "key", mishap="fail")
    submit_in_turns(stage, accounts, 2, 2)
    eventually("the first task of each account runs", lambda: all(map(stage.starts, accounts)))
    with stage.without("kill", "n2"):
        stage.submit("deposit", accounts, "single")
        for account in accounts:
            stage.open(account)
    stage.check()


@pytest.mark.nightly
def test_tasks_that_come_after_the_first_of_their_account_keep_their_turn(stage: Stage) -> None:
    accounts = [f"chained-{number}" for number in range(ACCOUNTS)]
    for account, first in zip(accounts, stage.submit("deposit", accounts, mishap="wait"), strict=True):
        stage.submit("withdraw", [account] * 2, after=first)
    stage.submit("deposit", accounts, "key")
    eventually("the first task of each account runs", lambda: all(map(stage.starts, accounts)))
    with stage.without("kill", "n2"):
        stage.submit("deposit", accounts, "single")
        for account in accounts:
            stage.open(account)
    stage.check()


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_all_rules_hold_for_all_ways_of_submitting_while_nodes_come_and_go(stage: Stage) -> None:
    cluster = stage.cluster
    with stage.load():
        stage.progress(60)
        for fault, node in (("kill", cluster.leader()), ("stop", "n2"), ("pause", "n3")):
            with stage.without(fault, node):
                stage.owners()
                stage.progress(60)
            stage.progress(60)
        cluster.workers.kill(*cluster.workers.processes)
        with stage.without("kill", *cluster.nodes):
            pass
        stage.progress(60)
    stage.check()


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_a_dead_letter_holds_a_long_line_in_the_store_and_no_other_until_it_is_retried(stage: Stage) -> None:
    (dead,) = stage.submit("deposit", ["held"], mishap="die")
    (passed,) = stage.submit("notify", ["passed"], mishap="die")
    stage.submit("notify", ["passed"] * 5)
    submit_in_turns(stage, ["held"], 8, 100)
    others = [f"free-{number}" for number in range(ACCOUNTS)]
    for number, node in enumerate(stage.cluster.nodes, 1):
        with stage.without("stop" if number == 2 else "kill", node):
            stage.submit("withdraw", ["held", *others], "key")
        stage.wait_effects(number * ACCOUNTS, *others)
    stage.wait_effects(5, "passed")
    stage.wait_stored()
    assert (dead.status(), stage.effects("held")) == ("dead", 0)

    for value, handle in (("held", dead), ("passed", passed)):
        stage.open(value)
        handle.retry()
    for number, node in enumerate(stage.cluster.nodes, 1):
        stage.wait_effects(100 * number, "held")  # not 100 more: the line moves on while a node is down
        with stage.without("kill", node):
            stage.submit("deposit", ["held"], "single")
    stage.check()


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_a_new_owner_lets_no_task_overtake_those_that_were_just_stored(stage: Stage) -> None:
    """The dead letters are retried while the owner changes, so only the store says that there is a line."""
    for node, fault in (("n1", "stop"), ("n2", "kill")):
        accounts = [f"{fault}-{node}-{number}" for number in range(ACCOUNTS)]
        dead = stage.submit("deposit", accounts, mishap="die")
        eventually("all are dead", lambda: all(each.status() == "dead" for each in dead))  # noqa: B023
        submit_in_turns(stage, accounts, 2, 10)
        stage.wait_stored()
        with stage.without(fault, node):
            for account, handle in zip(accounts, dead, strict=True):
                stage.open(account)
                handle.retry()
                stage.submit("withdraw", [account], "single")
        submit_in_turns(stage, accounts, 2)
    stage.check()


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_a_paused_queue_keeps_the_order_and_merges_what_waits(stage: Stage) -> None:
    accounts = [f"paused-{number}" for number in range(ACCOUNTS)]
    submit_in_turns(stage, accounts, 4, 5)
    stage.wait_effects(ACCOUNTS, *accounts)
    stage.cluster.cli("queue", "pause", "default")
    for node in stage.cluster.nodes:
        submit_in_turns(stage, accounts, 2, 5)
        for handler in ("refresh", "rebuild", "index"):
            stage.submit(handler, [f"paused-{handler}"] * 3, "single")
        stage.submit("export", ["paused-tenant"] * 30)
        with stage.without("stop" if node == "n2" else "kill", node):
            stage.submit("deposit", accounts, "key")
    stage.cluster.cli("queue", "resume", "default")
    submit_in_turns(stage, accounts, 2)
    stage.cluster.wait_idle()
    assert [stage.effects(f"paused-{each}") for each in ("refresh", "rebuild", "index")] == [1, 1, 1]
    stage.check()


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_a_flood_keeps_to_its_tenants_limits_and_holds_up_no_other_tenant(stage: Stage) -> None:
    stage.submit("export", ["flood"] * 2, mishap="wait")
    stage.submit("export", ["flood"] * 700)
    stage.submit("call", ["eager"] * 100)
    for number, node in enumerate(stage.cluster.nodes, 1):
        with stage.without("kill", node):
            small = [f"small-{each}" for each in range(ACCOUNTS)]
            stage.submit("export", small)
            stage.submit("call", small)
        stage.wait_effects(number * 2 * ACCOUNTS, *small)
    stage.open("flood")
    stage.check()


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_submits_behind_a_running_task_are_merged_and_their_handles_end_with_one_run(stage: Stage) -> None:
    values = [f"merged-{number}" for number in range(ACCOUNTS)]
    handles = stage.submit("rebuild", values, mishap="wait")
    eventually("all run", lambda: all(map(stage.starts, values)))
    for node in stage.cluster.nodes:
        with stage.without("kill", node):
            handles += stage.submit("rebuild", values * 50)
            handles += stage.submit("index", [f"burst-{node}"] * 1200)
    eventually("all are merged", lambda: (stage.cluster.status() or {}).get("tasks", {}).get("running") == 12)
    for value in values:
        stage.open(value)
    stage.cluster.wait_idle()
    assert {handle.status() for handle in handles[::25]} == {"executed"}
    stage.check()


RULES = {
    "none": {},
    "ordered": {"per": "value", "ordered": "changing"},
    "limited": {"per": "value", "concurrency": 2},
    "by name": {"per": "name", "concurrency": 1},
    "rare": {"per": "value", "rate": "1/1d"},
    "unique": {"per": "value", "unique": "waiting"},
}


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("old", "new"),
    [("none", "ordered"), ("rare", "limited"), ("rare", "by name"), ("rare", "unique")],
)
def test_new_code_changes_the_rule_of_a_backlog(stage: Stage, old: str, new: str) -> None:
    """Nodes follow their own code, if its rule promises no less than the one that a task carries."""
    cluster = stage.cluster
    values = [f"{old}-{new}-{number}" for number in range(3)]

    def deploy(rule: str, *groups: tuple[str, ...]) -> None:
        (stage.home / "rule.json").write_text(json.dumps(RULES[rule]))
        if cluster.is_remote:
            cluster.workers.stop(WORKER)
            cluster.workers.start(WORKER, *WORKER_OPTIONS)
            cluster.wait_up()
        for nodes in () if cluster.is_remote else groups:
            with stage.without("stop", *nodes):
                pass

    deploy(old, cluster.nodes)
    if old == "none":
        cluster.cli("queue", "pause", "default")
    with closing(stage.new_program()) as former:
        former.submit("changing", values * 100)
        if old == "rare":
            stage.wait_effects(len(values))
            stage.wait_stored()
        deploy(new, *((node,) for node in cluster.nodes))
        former.submit("changing", values * 5)
    if old == "none":
        cluster.cli("queue", "resume", "default")
    if new != "unique":
        stage.wait_effects(len(values) * 105)
    if most := {"ordered": 1, "limited": 2}.get(new):
        assert [text for value in values for text in oracles.at_once(stage.tasks(value), most)] == []
    stage.check()
