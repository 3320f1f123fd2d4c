"""Runs cases on both brokers at the same time, and appends each verdict to a file."""

from __future__ import annotations

import json
import shutil
import tempfile
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.celery_differential.drawn.brokers import Brokers
from tests.celery_differential.drawn.drawing import draw
from tests.celery_differential.drawn.forks import Fork
from tests.celery_differential.drawn.judge import differences

CASE_S = 900


def verdicts_in(folder: Path) -> dict[int, dict]:
    """Returns the last verdict of each seed."""
    file = folder / "verdicts.jsonl"
    lines = file.read_text().splitlines() if file.exists() else []
    return {each["seed"]: each for each in map(json.loads, lines)}


def run_series(seeds: Iterable[int], folder: Path, jobs: int) -> None:
    """The folder keeps the files of each case that differs."""
    waiting = [draw(seed) for seed in seeds]
    busy: set[str] = set()  # places
    lock = threading.Lock()

    def take() -> dict | None:
        with lock:
            case = next((each for each in waiting if each["place"] not in busy), None)
            if case is not None:
                waiting.remove(case)
                busy.add(case["place"])
            return case

    def work() -> None:
        while case := take():
            verdict = _judge(case, brokers, folder / str(case["seed"]))
            with lock, (folder / "verdicts.jsonl").open("a") as file:
                busy.remove(case["place"])
                print(json.dumps(verdict), file=file)
                _show(verdict)

    folder.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory() as home,
        Brokers(Path(home)) as brokers,
        ThreadPoolExecutor(jobs) as threads,
    ):
        try:
            for each in [threads.submit(work) for _ in range(jobs)]:
                each.result()
        finally:
            waiting.clear()


def _judge(case: dict, brokers: Brokers, folder: Path) -> dict:
    shutil.rmtree(folder, ignore_errors=True)
    sides = brokers.sides_of(case)
    homes = [folder / name / f"case{case['seed']}" for name in sides]
    began_s = time.monotonic()
    playing = [_start(case, brokers, side, home) for side, home in zip(sides.values(), homes, strict=True)]
    found = differences(case, *map(_seen_by, playing, homes, strict=True))
    if not found:
        shutil.rmtree(folder, ignore_errors=True)
    set_up = {name: case[name] for name in ("seed", "version", "pool", "place", "backend", "slots")}
    return set_up | {"seconds": round(time.monotonic() - began_s), "differences": found}


def _start(case: dict, brokers: Brokers, side: dict, home: Path) -> Fork:
    settings = {
        "accept_content": ["json", "pickle"],
        # With kombu's usual ten connections, a large green pool fails to acknowledge on Redis.
        "broker_transport_options": {"priority_steps": case["priority_steps"], "max_connections": 100},
        "result_chord_retry_interval": 0.3,
        "task_send_sent_event": False,
    }
    env = side["env"] | {"ONCE_TEST_SETTINGS": json.dumps(settings), "TMPDIR": str(home), "C_FORCE_ROOT": "1"}
    given = {
        "forks": brokers.forks(case["version"], case["pool"]),
        "worker_env": env | side["worker_env"],
        "database": side["database"],
    }
    home.mkdir(parents=True)
    (home / "case.json").write_text(json.dumps({"case": case, "given": given}, indent=1))
    return Fork(
        brokers.forks(case["version"]), ["tests.celery_differential.drawn.side"], home, env, "sender.log"
    )


def _seen_by(side: Fork, home: Path) -> dict:
    if side.poll(CASE_S) != 0:
        side.kill()
        return {"sender: error": (home / "sender.log").read_text()[-2000:]}
    return json.loads((home / "seen.json").read_text())


def _show(verdict: dict) -> None:
    title = (
        "seed {seed}: Celery {version}, {pool} {slots}, {place}, results in {backend}, {seconds} s".format(
            **verdict
        )
    )
    print(
        f"{title}: {'DIFFERS' if verdict['differences'] else 'agrees'}",
        *verdict["differences"],
        sep="\n",
        flush=True,
    )
