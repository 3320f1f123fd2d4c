"""The parts of `make nightly`. Each is a line for the shell, and takes minutes rather than hours."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PYTEST = "python -m pytest -q"
SIMULATE = "oncekeeper simulate --jobs 1 --quiet"
SIMULATIONS = {
    "five-nodes": "--nodes 5 --seeds 1000",
    "long-lives": "--long-lives --seeds 500",
    "workers": "--workers 3 --seeds 1000",
    "many-workers": "--workers 1000 --seeds 6",
    "values": "--values --seeds 300",
    "diskless": "--diskless --seeds 300",
    "half-stored-lines": "--fault 'a line is half stored' --seeds 100",
    "limits": "--limits --seeds 300",
    "long-pauses": "--limits --long-lives --fault 'a queue stays paused' --seeds 50",
}
ON_OLDEST_KAFKA = "contract delayed_contract group opening rights rights_contract rights_delayed"


def files_with_nightly_tests() -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "nightly", "tests"]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if found.returncode:
        raise SystemExit(found.stdout + found.stderr)
    return sorted({line.partition("::")[0] for line in found.stdout.splitlines() if "::" in line})


def all_parts(files: list[str], first_seed: int) -> dict[str, str]:
    """Returns the commands by name: first the tests, then the searches. Their reports go into $NIGHTLY."""
    parts = {file.removesuffix(".py"): f"{PYTEST} -m nightly {file}" for file in files}
    on_kafka = " ".join(f"tests/kafka/test_kafka_{name}.py" for name in ON_OLDEST_KAFKA.split())
    parts |= {
        "oldest-kafka": f"ONCE_TEST_KAFKA=oldest {PYTEST} -m '' {on_kafka}",
        "other-postgres": "make postgres-tests",
        "celery-tests": "make celery-tests",
        "celery-drawn": f"python -m tests.celery_differential --seed {first_seed} --seeds 25",
        "faults": 'make chaos CHAOS_REPORT="$NIGHTLY/chaos-$(date +%Y%m%d-%H%M%S)"',
        "new-examples": f"ONCE_TEST_NEW_EXAMPLES=1 {PYTEST} tests/unit tests/property",
        "fuzz": "make fuzz",
        "plants": "oncekeeper simulate --jobs 1 --plants --seeds 200",
        "reached": (
            'export COVERAGE_FILE="$NIGHTLY/coverage"; '
            "coverage run --branch --include='dedup/*,node/*,raft/*,worker/*' "
            f'-m {SIMULATE} --seeds 500 && coverage report --show-missing --skip-covered > "$NIGHTLY/reached.txt"'
        ),
    }
    parts |= {f"simulate/{name}": f"{SIMULATE} {options}" for name, options in SIMULATIONS.items()}
    for number in range(10):
        parts[f"simulate/new-{number}"] = f"{SIMULATE} --seed {first_seed + 1000 * number} --seeds 1000"
    for number in range(4):
        seed = first_seed + 20_000 * number
        parts[f"applications/{number}"] = (
            f"python -m tests.applications --seed {seed} --minutes 15 --searches 300"
        )
    parts["applications/diskless"] = (
        f"python -m tests.applications --log diskless --seed {first_seed} --minutes 15 --searches 300"
    )
    for name, on, what in (
        ("postgresql", "postgresql", "all"),
        ("pgbouncer", "pgbouncer", "containers-churn"),
        ("pgbouncer-database", "pgbouncer", f"database-faults --seed {first_seed}"),
        ("limited", "limited", "containers-churn"),
    ):
        parts[f"faults/{name}"] = (
            'ONCEKEEPER_POSTGRES="$(tools/get-postgres)" ONCEKEEPER_PGBOUNCER="$(tools/get-pgbouncer)" '
            f'oncekeeper chaos run {what} --on {on} --duration 10m --report "$NIGHTLY/{on}-$(date +%Y%m%d-%H%M%S)"'
        )
    return parts
