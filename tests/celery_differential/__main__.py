"""Draws cases for Celery's worker, and compares Redis with Oncekeeper. Exits with 1 if any case differs."""

import argparse
import json
import sys
import tempfile
from collections import Counter
from pathlib import Path

from tests.celery_differential.drawn.drawing import draw
from tests.celery_differential.drawn.series import run_series, verdicts_in


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.celery_differential", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds")
    parser.add_argument("--only", type=int, nargs="+", help="these seeds instead")
    parser.add_argument("--jobs", type=int, default=2, choices=(1, 2, 3), help="how many cases run at once")
    parser.add_argument("--folder", type=Path, help="for the verdicts; seeds that have one there are skipped")
    parser.add_argument("--show", action="store_true", help="print the cases, and run nothing")
    options = parser.parse_args()
    seeds = options.only or range(options.seed, options.seed + options.seeds)
    if options.show:
        print(json.dumps([draw(seed) for seed in seeds], indent=1))
        return 0
    folder = (options.folder or Path(tempfile.mkdtemp(prefix="celery-differential-"))).resolve()
    run_series(sorted(set(seeds) - verdicts_in(folder).keys()), folder, options.jobs)
    agreed = [
        each for each in verdicts_in(folder).values() if each["seed"] in seeds and not each["differences"]
    ]
    for name in ("version", "pool", "place", "backend"):
        print(name, dict(sorted(Counter(each[name] for each in agreed).items())))
    print(
        f"{len(agreed)} of {len(set(seeds))} cases agree. The verdicts and the files of the others are in {folder}"
    )
    return int(len(agreed) < len(set(seeds)))


sys.exit(main())
