"""A data directory that an earlier commit wrote opens with this one, and its tasks are what they were.

Nodes forget old tasks, and fire schedules that were missed. So this cluster has the clock of the day on which its
data were written. Otherwise this test would fail on later days."""

from __future__ import annotations

import json
import shutil
import sqlite3
import subprocess
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.console.store import Note, Store, View
from oncekeeper.node.cluster.spawning import child_environment
from tests.support import old_rules, old_runs
from tests.support.cli_shop import command, oncekeeper, show_task, whole_answer
from tests.support.old_data import QUESTIONS, differences, give_free_ports, set_clock
from tests.support.places import up_and_down
from tests.support.releases import LAST, SECOND, THIRD

OLD_DATA = Path(__file__).resolve().parents[1] / "data" / "written-by-107214b.tar.xz"
WRITTEN = datetime(2026, 12, 17, 9, tzinfo=UTC)
IN_DOUBT = "k7f71d2aa53d13a25b1bea8b45975aff4"
DELAYED = "k7e8c5c6c89d4371fd93be75ef7d673c0"


@pytest.mark.nightly
def test_an_old_data_directory_opens_and_its_tasks_are_what_they_were(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_clock(tmp_path, monkeypatch, WRITTEN.timestamp())
    shutil.unpack_archive(OLD_DATA, tmp_path)
    give_free_ports(tmp_path)

    with up_and_down(tmp_path):
        tasks = {
            "waiting": 0,
            "delayed": 1,
            "running": 0,
            "suspect": 1,
            "executed": 302,
            "dead": 1,
            "cancelled": 1,
        }
        assert oncekeeper(tmp_path, "status")["tasks"] == tasks
        assert show_task(tmp_path, "1")["attempts"][0]["result"] == "sent to ann"
        assert show_task(tmp_path, "2702")["attempts"][0]["error"] == "ValueError: always"
        assert show_task(tmp_path, DELAYED)["state"] == "delayed"
        assert [each["name"] for each in oncekeeper(tmp_path, "schedule", "list")["schedules"]] == [
            "new-year"
        ]

        oncekeeper(tmp_path, "suspect", "rule", IN_DOUBT, "--executed", "--reason", "she says that it came")
        oncekeeper(tmp_path, "submit", "letters.send", "--body", '{"to": "bob"}', "--key", "bob")
        oncekeeper(tmp_path, "submit", "letters.send", "--body", '{"to": "carl"}')
        # Executed are now 302, the suspect, and carl's. The key "bob" is still known, so his does not run again.
        eventually("both are executed", lambda: oncekeeper(tmp_path, "status")["tasks"]["executed"] == 304)
        assert show_task(tmp_path, IN_DOUBT)["state"] == "executed"


@pytest.fixture(params=[*(pytest.param(each, marks=pytest.mark.nightly) for each in (SECOND, THIRD)), LAST])
def told(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict:
    """Unpacks what tests/support/old_data.py let a release write. Returns what that release said of it."""
    shutil.unpack_archive(OLD_DATA.with_name(f"written-by-{request.param}.tar.xz"), tmp_path)
    told = json.loads((tmp_path / "told.json").read_text())
    told["clock"] = set_clock(tmp_path, monkeypatch, told["written_s"] + 60)
    if "rules" in told:
        monkeypatch.setenv("ONCEKEEPER_QUEUES", old_rules.NODES_SERVE["ONCEKEEPER_QUEUES"])
    for name, value in old_runs.SETTINGS.items() if "runs" in told else ():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("SHOP_KEYS", (tmp_path / "task.keys").read_text())
    monkeypatch.setenv("ONCEKEEPER_DEPLOY_KEYS", told["deploy_keys"])
    return told


def test_all_that_a_release_stored_is_what_it_was_and_its_tasks_go_on(tmp_path: Path, told: dict) -> None:
    with closing(Store(tmp_path / "oncekeeper-data" / "console.db")) as console:
        assert console.views() == [View("mine", "state:dead", "ann")]
        assert console.notes() == {"cause": Note("known", "ann", 7)}
        assert [(job.act, job.find) for job in console.jobs()] == [("retry", {"state": "dead"})]

    give_free_ports(tmp_path)
    oncekeeper(tmp_path, "cluster", "restored", "--nothing-ran")
    with up_and_down(tmp_path):
        counts = told["status"]["tasks"]
        counts["executed"] += 3 if "runs" in told else 2  # the rows in the outbox
        eventually(f"the tasks are {counts}", lambda: oncekeeper(tmp_path, "status")["tasks"] == counts)
        for question in QUESTIONS[1:]:
            assert differences(told[question], whole_answer(tmp_path, *question.split())) == []
        for then in told["tasks"].values():
            now = show_task(tmp_path, then["id"])
            # At its start the node testifies again about the suspect.
            del now["events"][len(then["events"]) :]
            assert differences(then, now) == []
        if "rules" in told:
            for name, then in old_rules.lasting(told["rules"]).items():
                assert differences(then, show_task(tmp_path, then["id"]), name) == []
            old_rules.go_on(tmp_path, told["rules"], told["clock"], told["written_s"])
        if "runs" in told:
            assert (tmp_path / "outbox.done").exists()
            old_runs.go_on(tmp_path, told["runs"], told["clock"], told["written_s"])

        oncekeeper(tmp_path, "submit", "shop.send", "--body", '{"to": "ann"}', "--key", "ann")
        oncekeeper(tmp_path, "queue", "resume", "paused")
        delayed = told["tasks"]["delayed"]
        oncekeeper(tmp_path, "task", "reschedule", delayed["id"], "--at", delayed["submitted"])
        oncekeeper(tmp_path, "submit", "shop.charge", "--body", '{"order": 120}')
        oncekeeper(tmp_path, "wait", "--idle", "--timeout", "60")
        after = show_task(tmp_path, told["tasks"]["after"]["id"])
        assert after["attempts"][-1]["result"] == "sent to carl by deployed code"
    assert sorted((tmp_path / "sent.txt").read_text().split()) == [
        "ann",
        "bob",
        "carl",
        "dora",
        "emil",
        "fay",
    ]
    with closing(sqlite3.connect(tmp_path / "shop.db")) as shop:
        assert sorted(number for (number,) in shop.execute("SELECT * FROM charges")) == list(range(121))
        assert shop.execute(
            "SELECT count(*) FROM oncekeeper_effects WHERE cluster NOT LIKE '+%'"
        ).fetchone() == (121,)


@pytest.mark.nightly
def test_a_backup_of_a_release_is_restored(tmp_path: Path, told: dict) -> None:
    shutil.rmtree(tmp_path / "oncekeeper-data")
    # In a process of its own, which has the nodes' clock.
    subprocess.run(command("backup", "restore", "backup"), cwd=tmp_path, env=child_environment(), check=True)
    give_free_ports(tmp_path)
    with up_and_down(tmp_path):
        for name in ("executed", "dead", "cancelled"):
            assert show_task(tmp_path, told["tasks"][name]["id"])["state"] == name
        now = oncekeeper(tmp_path, "schedule", "list")
        then = told["schedule list"]
        assert [each["name"] for each in now["schedules"]] == [each["name"] for each in then["schedules"]]
