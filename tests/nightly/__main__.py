"""Runs the parts of `make nightly` that have not passed for this commit."""

from __future__ import annotations

import argparse
import json
import sys
import time

from tests.nightly.parts import ALONE, HEAVY, ONLY_COMPUTE, ROOT, all_parts, files_with_nightly_tests
from tests.nightly.runner import JOBS, chosen, has_passed, run_parts, state_of


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.nightly", description=__doc__)
    parser.add_argument("parts", nargs="*", help="only the parts whose names begin so, such as tests/kafka")
    parser.add_argument("--list", action="store_true", help="only print the parts, and which have passed")
    parser.add_argument("--jobs", type=int, choices=range(1, 9), default=JOBS)
    given = parser.parse_args()

    folder = ROOT / "build" / "nightly" / state_of(ROOT)
    plan = folder / "plan.json"  # finding the files with nightly tests takes a while
    if not plan.exists():
        made = json.dumps(all_parts(files_with_nightly_tests()), indent=2)
        folder.mkdir(parents=True, exist_ok=True)
        plan.write_text(made)
    parts = chosen(json.loads(plan.read_text()), given.parts)

    if given.list:
        for name, command in parts.items():
            print(f"{'passed' if has_passed(folder, name) else 'open  '} {name}: {command}")
        return 0
    began = time.monotonic()
    only_compute = [name for name in parts if f"{name}.py".startswith(ONLY_COMPUTE)]
    heavy = [name for name in parts if name.startswith(HEAVY)]
    failed = run_parts(parts, folder, ROOT, given.jobs, ALONE, only_compute, heavy)
    minutes = (time.monotonic() - began) / 60
    print(
        f"{len(parts) - len(failed)} passed, {len(failed)} failed, in {minutes:.0f} minutes",
        *failed,
        sep="\n",
    )
    return 1 if failed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interrupted; the same command goes on from here")
