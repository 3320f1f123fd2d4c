"""Metrics, alert rules and the dashboard, against Prometheus' own promtool."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.cli.program import run as run_command
from oncekeeper.connection.discovery import role_token
from oncekeeper.dedup.overruled import OVERRULED_SINCE
from oncekeeper.node.history.model import Ending
from oncekeeper.node.pools.events import HandlerStats, Histogram
from oncekeeper.node.telemetry.metrics import METRICS, PREFIX, prometheus_text
from oncekeeper.node.telemetry.node_counts import NodeCounts
from oncekeeper.raft.ledger import commands
from oncekeeper.raft.ledger.commands import Dismiss, Fact, RaiseVersion, Result, Rule, Verdict
from tests.contract.test_http import attempt
from tests.support.http_node import TOKEN, Caller, FakeNode, one
from tests.support.prometheus import ROOT, RULE_TESTS, RULES, asked_metrics, board_queries
from tests.unit.test_docs import anchors


@pytest.fixture(scope="module")
def promtool() -> str:
    found = subprocess.run([ROOT / "tools" / "get-promtool"], capture_output=True, text=True, check=False)
    if found.returncode:
        raise RuntimeError(found.stderr)
    return found.stdout.strip()


def check(promtool: str, *arguments: str | Path, text: str = "") -> None:
    told = subprocess.run([promtool, *arguments], input=text, capture_output=True, text=True, check=False)
    assert told.returncode == 0, told.stdout + told.stderr


async def test_a_node_tells_all_metrics_in_prometheus_own_words(
    node: FakeNode, call: Caller, tmp_path: Path, promtool: str
) -> None:
    node.counts.disks = {"log": str(tmp_path), "node": str(tmp_path)}
    (tmp_path / "history.db").write_bytes(b"rows")
    node.records.copy_bytes = 8192
    node.counts.certificate_ends_s = 1_900_000_000
    node.records.uncopied_since_ms = 1_800_000_000_000
    node.handler_stats = {"shop.charge": HandlerStats()}
    node.handler_stats["shop.charge"].add(tasks=10, errors=1, killed=1, busy_us=2_000_000)
    await call.post("/v1/tasks", {"tasks": [{"handler": "shop.charge", "body": {}}] * 3})
    await call.ask("PUT", "/v1/schedules/tick", json={"schedule": "every 1h", "handler": "shop.charge"})
    fence = node.settle(node.join(), one(1), Result.DOUBT)
    node.apply(Rule(one(1), Verdict.HELD, "policy:hold", "a person must look", fence))
    node.counts.ended([attempt(one(2), ending=Ending.DEAD)])
    text = await call.text("/v1/metrics")
    shown = (await call.get("/v1/snapshot")).body
    assert shown["attempts_total"][2] == {
        "queue": "default", "handler": "shop.charge", "ending": "dead", "value": 1
    }  # fmt: skip
    assert {row["state"]: row["value"] for row in shown["ledger_tasks"]}["held"] == 1
    assert shown["task_duration_seconds"] == [{"handler": "shop.charge", "value": {"count": 10, "sum": 2.0}}]
    assert (shown["tasks_waiting"], shown["raft_is_leader"]) == (0, 1)
    assert {row["store"] for row in shown["stored_bytes"]} == {"log", "history", "postgres_history"}
    assert shown["tasks_appended_total"] == 3
    check(promtool, "check", "metrics", text=text)
    assert f'{PREFIX}http_requests_total{{route="submit",status="200"}} 1' in text
    assert f'{PREFIX}task_duration_seconds_bucket{{handler="shop.charge",le="0.2"}} 10' in text
    assert set(re.findall(r"# TYPE oncekeeper_(\w+)", text)) == set(METRICS)


async def test_a_late_effect_is_counted_until_it_is_dismissed(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", {"tasks": [{"handler": "shop.charge", "body": {}}]})
    while node.ledger.version < OVERRULED_SINCE:
        node.apply(RaiseVersion(node.ledger.version + 1, tuple(node.ledger.sessions)))
    fence = node.claim(node.join("n2", 1), one(1))
    node.join("n2", 2)
    node.apply(Rule(one(1), Verdict.NOT_EXECUTED, "ann", fence=fence))
    counts = []
    for command in (
        commands.Testify("n2", 2, (commands.Testimony(fence, one(1), Fact.RAN_ON),)),
        Dismiss(one(1), "ann"),
    ):
        node.apply(command)
        counts.append((await call.get("/v1/snapshot")).body["late_effects"])
    assert counts == [1, 0]


def test_names_that_people_choose_cannot_break_the_text_or_fill_it(promtool: str) -> None:
    counts = NodeCounts()
    counts.ended([attempt(one(1), queue=f"q{n}", handler='a"b\\c\nd') for n in range(1000)])
    text = prometheus_text({"attempts_total": counts.attempts, "proposal_seconds": Histogram()})
    check(promtool, "check", "metrics", text=text)
    assert text.count("attempts_total{") == 101
    assert 'queue="other",handler="a\\"b\\\\c\\nd",ending="done"} 900' in text


def test_prometheus_takes_the_configuration_that_we_print(
    tmp_path: Path, promtool: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("ONCEKEEPER_TOKEN", TOKEN)
    assert (
        run_command(["metrics", "--name", "shop", "--cluster", "http://127.0.0.1:1,http://127.0.0.1:2"]) == 0
    )
    file = tmp_path / "prometheus.yml"
    file.write_text(capsys.readouterr().out)
    check(promtool, "check", "config", file)
    assert file.read_text().count(role_token(TOKEN, "metrics")) == 3
    assert TOKEN not in file.read_text()


def test_prometheus_takes_the_configuration_for_containers(promtool: str) -> None:
    check(promtool, "check", "config", RULES.with_name("containers.yml"))


async def test_prometheus_finds_all_nodes(node: FakeNode, call: Caller) -> None:
    node.peers = {"n2": "10.0.0.2:8080"}
    found = (await call.get("/v1/metrics/targets?cluster=shop")).body
    assert [(each["targets"], each["labels"]["node"]) for each in found] == [
        (["127.0.0.1:2"], "n1"),
        (["10.0.0.2:8080"], "n2"),
    ]
    assert found[0]["labels"]["cluster"] == "shop"


@pytest.mark.nightly
def test_every_alert_fires_in_its_test(promtool: str) -> None:
    check(promtool, "test", "rules", RULE_TESTS)


def test_every_alert_is_understood_has_a_test_and_names_what_to_do(promtool: str) -> None:
    check(promtool, "check", "rules", RULES)
    alerts = set(re.findall(r"alert: (\w+)", RULES.read_text()))
    assert set(re.findall(r"alertname: (\w+)\n *exp_alerts:\n", RULE_TESTS.read_text())) == alerts
    for page, anchor in re.findall(r"runbook: (\S+)#(\S+)", RULES.read_text()):
        assert anchor in anchors(ROOT / page), f"{page}#{anchor}"


def test_the_dashboard_asks_what_prometheus_understands(tmp_path: Path, promtool: str) -> None:
    rules: list[Any] = [{"record": f"r{n}", "expr": each} for n, each in enumerate(board_queries())]
    file = tmp_path / "board.json"  # JSON is YAML
    file.write_text(json.dumps({"groups": [{"name": "board", "rules": rules}]}))
    check(promtool, "check", "rules", file)


def test_rules_and_dashboard_ask_only_for_metrics_that_nodes_have() -> None:
    assert asked_metrics() <= {PREFIX + name for name in METRICS}
