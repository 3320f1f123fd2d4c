"""Plays the case in the current folder's case.json, and writes what it has seen to seen.json."""

import json
import os
import traceback
from datetime import datetime
from pathlib import Path

from tests.celery_differential.drawn import acts
from tests.celery_differential.drawn.application import app
from tests.celery_differential.drawn.loads import send_load
from tests.celery_differential.drawn.stage import Stage


def play(on: Stage) -> None:
    workers = range(len(on.case["slots"]))
    app.backend.get_task_meta("none")  # it makes the tables, for which the workers would race
    send_load(on, "backlog", on.case["backlog"])
    on.start(*workers)
    on.settle()
    for at, (name, arguments) in enumerate(on.case["acts"]):
        on.act = f"{at} {name}"
        print(datetime.now(), on.act, flush=True)  # to find an act in the workers' logs
        getattr(acts, name)(on, **arguments)
        on.settle()
    on.act = "stop"
    on.await_acknowledgements()
    for each in workers:
        on.signal(each, "SIGTERM")
    on.see("exit codes", [on.exit_code(each) for each in workers])


def main() -> None:
    on = Stage(**json.loads(Path("case.json").read_text()))
    try:
        play(on)
    except Exception:  # noqa: BLE001 - the verdict shows it
        on.see("error", traceback.format_exc())
    finally:
        for each in on.workers.values():
            each.kill()
    Path("seen.json").write_text(json.dumps(on.collect(), indent=1))
    os._exit(0)


main()
