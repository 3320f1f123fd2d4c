"""`make search`: plays the searches in turn with new seeds, and adds each failure to `make nightly`."""

from __future__ import annotations

import argparse
import itertools
import os
import random
import re
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.nightly.parts import FAILED_BEFORE, ROOT, failed_before
from tests.nightly.runner import Runner, chosen, state_of
from tests.nightly.searches import SEEDS_OF_A_ROUND, all_searches

ROUNDS_AT_ONCE = min(os.cpu_count() or 1, 8)
"""Unlike most nightly tests, a round keeps a core busy. With more rounds than cores, clusters would starve."""
_AGAIN = re.compile(r"^ *again: (.+)$", re.MULTILINE)
"""With such a line a search says how to repeat one failure by itself."""


def rounds(searches: dict[str, list[str]], first_seed: int) -> Iterator[tuple[str, str]]:
    """Yields the name and the command of each round, for ever."""
    seeds = itertools.count(first_seed, SEEDS_OF_A_ROUND)
    for seed, (name, commands) in zip(seeds, itertools.cycle(searches.items()), strict=False):
        yield f"{name}-{seed}", random.Random(seed).choice(commands).replace("{seed}", str(seed))


def search(waiting: Iterator[tuple[str, str]], seconds: float, runner: Runner, kept: Path) -> list[str]:
    """Begins rounds until the time is over. Returns the commands that repeat the failures, and adds them to
    ``kept`` at once, so that an interruption loses none."""
    until = time.monotonic() + seconds
    lock = threading.Lock()
    is_interrupted = threading.Event()
    found: list[str] = []

    def next_round() -> tuple[str, str] | None:
        with lock:
            return next(waiting, None) if time.monotonic() < until else None

    def play(name: str, command: str) -> None:
        if runner.passes(name, command) or is_interrupted.is_set():  # Ctrl-C makes the rounds fail
            return
        with lock, kept.open("a") as file:
            for again in dict.fromkeys(_AGAIN.findall(runner.output_of(name)) or [command]):
                found.append(again)
                if again not in failed_before(kept):
                    file.write(f"{again}\n")

    def keep_playing() -> None:
        while not is_interrupted.is_set() and (round_ := next_round()):
            play(*round_)

    with runner, ThreadPoolExecutor(runner.jobs) as pool:
        try:
            for job in [pool.submit(keep_playing) for _ in range(runner.jobs)]:
                job.result()
        finally:
            is_interrupted.set()
    return found


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.nightly.search", description=__doc__)
    parser.add_argument("searches", nargs="*", help="only those whose names begin so, such as simulate")
    parser.add_argument("--minutes", type=float, default=60, help="for so long new rounds begin")
    parser.add_argument("--jobs", type=int, choices=range(1, 9), default=ROUNDS_AT_ONCE)
    given = parser.parse_args()
    searches = list(chosen(all_searches(), given.searches).items())
    random.shuffle(searches)  # otherwise short searches would never reach the last ones
    first_seed = random.randrange(1, 10_000) * SEEDS_OF_A_ROUND
    runner = Runner(ROOT / "build" / "search" / state_of(ROOT), ROOT, given.jobs)
    found = search(rounds(dict(searches), first_seed), 60 * given.minutes, runner, FAILED_BEFORE)
    if found:
        print(f"These fail, and are now in {FAILED_BEFORE.relative_to(ROOT)}:", *found, sep="\n    ")
    else:
        print("The search has found nothing.")
    return 1 if found else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(f"interrupted; what has failed so far is in {FAILED_BEFORE.relative_to(ROOT)}")
