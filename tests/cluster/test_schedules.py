"""Schedules on real nodes: each time takes effect once, and schedules in the code follow the code."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import id_text
from oncekeeper.node.leader.schedule_firer import firing_id
from tests.support.real_cluster import RealCluster
from tests.support.watched_schedule import first_time_ms

EVERY_MS = 200


@pytest.mark.nightly
def test_each_time_takes_effect_once_though_the_leader_is_killed(tmp_path: Path) -> None:
    with RealCluster(tmp_path) as cluster:
        cluster.up()
        wanted = {"schedule": f"every {EVERY_MS}ms", "handler": "real.once", "body": {"name": "tick"}}
        shown = cluster.api().put("/v1/schedules/ticks", **wanted, catch_up="all")
        first_ms = first_time_ms(shown, EVERY_MS)
        for killed in (True, True, False):
            ran = len(cluster.sink.read())
            eventually("it fires", lambda ran=ran: len(cluster.sink.read()) >= ran + 5)
            if killed:
                leader = cluster.leader()
                cluster.kill(leader)
                cluster.start(leader)
        cluster.wait_up()
        fired = cluster.api().post("/v1/schedules/ticks/pause")["fired"]
        eventually("all that fired takes effect", lambda: len(cluster.sink.read()) >= fired)
        times = range(first_ms, first_ms + fired * EVERY_MS, EVERY_MS)
        effects = Counter(name for name, _, _ in cluster.sink.read())
        assert effects == Counter(id_text(firing_id("ticks", at_ms)) for at_ms in times)


@pytest.mark.nightly
def test_the_schedules_of_the_code_follow_each_deploy(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=1) as cluster:

        def deploy(schedule: str) -> None:
            cluster.stop(*cluster.running())
            cluster.up(env={"ONCE_TEST_SCHEDULE": schedule})

        def shown() -> list[tuple[str, str, bool]]:
            rows = cluster.api().get("/v1/schedules")["schedules"]
            return [(row["schedule"], row["owner"], row["paused"]) for row in rows]

        def declared(schedule: str) -> None:
            eventually(f"it is {schedule}", lambda: [row[:2] for row in shown()] == [(schedule, "code")])

        deploy("every 200ms")
        eventually("it fires", lambda: len(cluster.sink.read()) >= 3)
        deploy("every 300ms")
        declared("every 300ms")
        fired = len(cluster.sink.read())
        eventually("it fires", lambda: len(cluster.sink.read()) >= fired + 3)
        refused = cluster.cli("schedule", "delete", "real.tick", expect=1)
        assert "is declared by the application" in refused["error"]
        cluster.cli("schedule", "pause", "real.tick")
        deploy("0 0 29 2 *")
        declared("0 0 29 2 *")
        assert shown() == [("0 0 29 2 *", "code", True)], "what people paused stays paused"
        deploy("")
        eventually("it is gone", lambda: shown() == [])
        cluster.wait_idle()
        effects = Counter(name for name, _, _ in cluster.sink.read())
        assert set(effects.values()) == {1}


@pytest.mark.nightly
def test_no_task_starts_beside_the_last_one_though_the_leader_is_killed(tmp_path: Path) -> None:
    with RealCluster(tmp_path) as cluster:
        cluster.up()

        def shown() -> dict[str, Any]:
            return cluster.api().get("/v1/schedules/ticks")

        def is_held_back() -> None:
            """The first task may also end without its release: by its check, if its node is lost."""
            skipped = shown()["skipped"]
            eventually("times pass", lambda: (now := shown())["skipped"] >= skipped + 3 or now["fired"] > 1)
            now, effects = shown(), cluster.sink.read()
            if cluster.api().get(f"/v1/tasks/{effects[0][0]}")["state"] != "executed":
                assert (now["fired"], now["skipped_behind"], len(effects)) == (1, effects[0][0], 1)

        (cluster.home / "traps" / "tick").touch()
        options = (
            "--handler",
            "real.once",
            "--body",
            '{"name": "tick", "wait": "after"}',
            "--overlap",
            "skip",
        )
        put = cluster.cli("schedule", "put", "ticks", "--every", f"{EVERY_MS}ms", *options)
        eventually("the first task runs", (cluster.home / "caught" / "tick").exists)
        is_held_back()
        leader = cluster.leader()
        cluster.kill(leader)
        cluster.up(leader)
        is_held_back()
        (cluster.home / "released" / "tick").touch()
        eventually("it fires again", lambda: len(cluster.sink.read()) >= 3)
        last = cluster.api().post("/v1/schedules/ticks/pause")
        eventually("all that fired takes effect", lambda: len(cluster.sink.read()) >= last["fired"])

        first_ms = first_time_ms(put, EVERY_MS)
        times = range(
            first_ms, first_ms + (last["fired"] + last["skipped"] + last["missed"]) * EVERY_MS, EVERY_MS
        )
        effects = [name for name, _, _ in cluster.sink.read()]
        in_order = [name for at_ms in times if (name := id_text(firing_id("ticks", at_ms))) in effects]
        assert (effects, len(effects)) == (in_order, last["fired"])
