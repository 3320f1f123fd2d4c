"""Runs applications that are drawn from seeds on real nodes, and prints those that went wrong."""

from __future__ import annotations

import argparse
import itertools
import re
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from tests.applications.drawing import draw
from tests.applications.plan import WORLDS, World
from tests.applications.source import text_of

ROOT = Path(__file__).parents[2]


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.applications", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="of the first application")
    parser.add_argument("--apps", type=int, default=2000, help="how many applications")
    parser.add_argument("--minutes", type=float, help="in place of --apps: begin new clusters for so long")
    parser.add_argument("--at-once", type=int, default=200, help="how many applications share a cluster")
    parser.add_argument(
        "--world", choices=WORLDS, action="append", help="by default clusters take turns in all"
    )
    parser.add_argument(
        "--having", default="", help="only applications in whose source this pattern is found"
    )
    parser.add_argument(
        "--log", choices=("postgresql", "embedded", "kafka", "diskless"), default="postgresql"
    )
    parser.add_argument(
        "--by-addresses", action="store_true", help="the App knows only the nodes' HTTPS addresses"
    )
    parser.add_argument(
        "--brokers", type=int, choices=(1, 3), default=3, help="of Kafka; one costs much less"
    )
    parser.add_argument("--plant", default="", help="put this bug of plants.py into the workers")
    parser.add_argument("--tree", type=Path, help="another checkout with a .venv, whose Oncekeeper is tested")
    parser.add_argument(
        "--searches",
        type=int,
        default=0,
        help="how many filtered lists an audit checks; 0: no audit of counts",
    )
    parser.add_argument("--show", action="store_true", help="only print the first application")
    given = parser.parse_args()
    if given.show:
        print(text_of(draw(given.seed, worlds_of(given)[0])))
        return 0
    if given.tree and Path(sys.prefix).resolve() != (given.tree / ".venv").resolve():
        return run_in(given.tree.resolve())
    return run(given)


def worlds_of(given: argparse.Namespace) -> list[World]:
    possible = [name for name, world in WORLDS.items() if not (world.is_remote and given.log == "diskless")]
    if not set(given.world or ()) <= set(possible):
        sys.exit("remote workers cannot connect to containers without disks")
    if given.by_addresses and given.log == "diskless":
        sys.exit("containers without disks have no fixed addresses")
    chosen = {
        "log": given.log,
        "plants": (given.plant,) if given.plant else (),
        "is_by_addresses": given.by_addresses,
    }
    return [replace(WORLDS[name], **chosen) for name in given.world or possible]


def run_in(tree: Path) -> int:
    """Runs this command with the Python of another checkout, in a folder that has our tests and not our product."""
    with tempfile.TemporaryDirectory() as folder:
        for name in ("tests", "tools"):
            Path(folder, name).symlink_to(ROOT / name)
        command = [tree / ".venv/bin/python", "-m", "tests.applications", *sys.argv[1:], "--tree", tree]
        return subprocess.run(command, cwd=folder, check=False).returncode


def seeds_having(pattern: str, world: World, first: int, count: int) -> list[int]:
    seeds = range(first, first + 1000 * count)
    fitting = (seed for seed in seeds if re.search(pattern, text_of(draw(seed, world)), re.DOTALL))
    return list(itertools.islice(fitting, count)) or sys.exit(
        f"none of {len(seeds)} applications has {pattern!r}"
    )


def run(given: argparse.Namespace) -> int:
    from tests.applications.stage import play
    from tests.support.postgres import running_postgres

    home = Path(tempfile.mkdtemp(prefix="oncekeeper-applications-"))
    began = time.monotonic()
    first = given.seed
    done = 0
    failed = 0
    with running_postgres() as port, ExitStack() as stack:
        brokers = None
        if given.log == "kafka":
            from tests.support.broker_kills import mortal_brokers
            from tests.support.kafka_broker import delete_topics

            brokers = stack.enter_context(
                mortal_brokers(Path(stack.enter_context(tempfile.TemporaryDirectory())), given.brokers)
            )
        for world in itertools.cycle(worlds_of(given)):
            count = given.at_once if given.minutes else min(given.at_once, given.apps - done)
            if count <= 0 or (given.minutes and time.monotonic() - began > 60 * given.minutes):
                break
            seeds = seeds_having(given.having, world, first, count)
            folder = home / f"{world.name}-{seeds[0]}"
            log_url = "embedded" if given.log == "embedded" else ""
            if brokers is not None:
                delete_topics(brokers.kafka.bootstrap(), "drawn")
                log_url = f"kafka://{brokers.kafka.bootstrap()}/drawn{seeds[0]}"
            outcome = play(seeds, world, folder, port, 0 if given.tree else given.searches, log_url, brokers)
            wrong = [*outcome.failures, *outcome.wrongly_shown]
            first, done, failed = seeds[-1] + 1, done + count, failed + len(wrong)
            for failure in wrong:
                print(failure)
            print(
                f"--world {world.name} --seed {seeds[0]} --apps {count}: {len(wrong)} wrong; "
                f"{outcome.effects} effects, {outcome.errors} errors, {outcome.rulings} rulings of a person, "
                f"{outcome.node_faults} faults of nodes, {outcome.broker_kills} brokers killed, "
                f"{outcome.repeated_submits} submits repeated, "
                f"{outcome.crashes} workers crashed; {outcome.audited.total()} tasks audited; "
                f"{time.monotonic() - began:.0f} s so far",
                flush=True,
            )
            if not wrong:
                shutil.rmtree(folder)
    print(f"{done} applications, {failed} wrong" + (f". The nodes' logs are in {home}" if failed else ""))
    if not failed:
        home.rmdir()
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
