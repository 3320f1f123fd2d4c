"""Celery's own beat on real nodes: with each scheduler, twice, killed, and beside hosted workers."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.celery_programs import START_S, Watched, kill, watched
from tests.support.redis_server import redis_server

pytestmark = pytest.mark.nightly

EVERY_S = 2
TICKING = {"WATCHED_EVERY_S": str(EVERY_S)}


def wait_for_sends(site: Watched, pid: int, count: int = 3) -> None:
    eventually(
        "beat sends",
        lambda: sum(each.split()[0] == str(pid) for each in site.notes("sent")) >= count,
        START_S,
    )


def times_run(site: Watched) -> list[int]:
    """Waits until all has run, and checks that each time that anybody has sent has one effect. Returns the
    times."""
    eventually("no task is left", lambda: (site.cluster.status() or {}).get("idle"), START_S)
    infos = [
        site.client.handle(row["id"]).info() for row in site.client.tasks("executed", handler="celery.tick")
    ]
    keys = {info.arguments["id"]: info.key for info in infos}
    times_ms = sorted(int(keys[each].split("/")[-2]) for each in site.notes("ticks"))
    assert len(set(times_ms)) == len(times_ms)
    assert set(times_ms) >= {int(each.split()[2]) for each in site.notes("sent")}
    return times_ms


def test_two_beats_and_one_that_was_killed_send_each_run_once(tmp_path: Path):
    with watched(tmp_path, **TICKING) as site:
        site.worker("a")
        first = site.start("first", "beat", "-s", "first", **site.role("submit"))
        quiet = site.start("quiet", "-q", "beat", "-s", "quiet")
        wait_for_sends(site, first.pid)
        kill(first)
        again = site.start("again", "beat", "-s", "first")
        for beat in (again, quiet):
            wait_for_sends(site, beat.pid)
            kill(beat)
        run = times_run(site)
        assert len(run) < len(site.notes("sent"))
        assert site.notes("signals") == ["beat_init"] * 3
        assert site.client.request("GET", "/v1/schedules")["schedules"] == []


def test_beat_keeps_a_run_until_the_cluster_is_back(tmp_path: Path):
    with watched(tmp_path, **TICKING) as site:
        beat = site.start("beat", "beat", "-l", "INFO", **site.role("submit"))
        wait_for_sends(site, beat.pid, 1)
        site.cluster.kill("n1")
        eventually("beat waits", lambda: "beat waits" in site.log("beat"))
        due = site.log("beat").count("Sending due task")
        site.cluster.up("n1")
        wait_for_sends(site, beat.pid, due)
        kill(beat)
        site.worker("a")
        assert len(times_run(site)) >= due
        assert "Message Error" not in site.log("beat")


@pytest.mark.parametrize("scheduler", ["celery.beat:PersistentScheduler", "redbeat.RedBeatScheduler"])
def test_a_worker_runs_beat_with_the_applications_scheduler(tmp_path: Path, scheduler: str):
    with (
        redis_server() as port,
        watched(tmp_path, WATCHED_REDIS=f"redis://127.0.0.1:{port}", **TICKING) as site,
    ):
        worker = site.worker("a", "-B", "--scheduler", scheduler)
        eventually("it ticks", lambda: len(site.notes("ticks")) >= 3)
        worker.terminate()
        assert worker.wait(START_S) == 0
        assert site.notes("ticks")[:3] == [each.split()[1] for each in site.notes("sent")][:3]
        assert site.notes("signals") == ["beat_init", "beat_embedded_init"]
        assert "Traceback" not in site.log("a")


def test_no_run_is_lost_or_doubled_on_the_way_from_hosted_workers_to_celerys_own(tmp_path: Path):
    def schedules() -> list[dict[str, Any]]:
        return site.client.request("GET", "/v1/schedules")["schedules"]

    def wait_for_firings() -> None:
        fired = schedules()[0]["fired"]
        eventually("the cluster fires", lambda: schedules()[0]["fired"] >= fired + 2)

    with watched(tmp_path, **TICKING) as site:
        site.cluster.workers.start("hosted")
        eventually("it ticks", lambda: site.notes("ticks"), START_S)
        trial = site.worker("trial")
        wait_for_firings()  # one of Celery's workers does not end the schedules of hosted ones
        trial.terminate()
        trial.wait(START_S)
        wait_for_sends(site, (beside := site.start("beside", "beat")).pid)
        kill(beside)
        site.cluster.workers.stop("hosted")
        wait_for_firings()  # nobody sends these yet
        wait_for_sends(site, (beat := site.start("beat", "beat")).pid, 2)
        last_fired_ms = int(datetime.fromisoformat(schedules()[0]["last"]).timestamp() * 1000)
        site.worker("a")
        eventually("the cluster's schedule is gone", lambda: not schedules())
        count = len(site.notes("ticks"))
        eventually("it goes on", lambda: len(site.notes("ticks")) >= count + 2)
        kill(beat)
        run = times_run(site)
        assert set(run) >= set(range(run[0], last_fired_ms + 1, EVERY_S * 1000))
