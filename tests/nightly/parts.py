"""The parts of `make nightly`. Each is a line for the shell, and takes minutes rather than hours."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.nightly.searches import ON_DATABASE, SEEDED, SEEDS_OF_A_ROUND, SIMULATE

ROOT = Path(__file__).resolve().parents[2]
FAILED_BEFORE = ROOT / "tests" / "nightly" / "failed_before.txt"
PYTEST = "python -m pytest -q"
ON_OLDEST_KAFKA = "contract delayed_contract group opening rights rights_contract rights_delayed"


def files_with_nightly_tests() -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "nightly", "tests"]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if found.returncode:
        raise SystemExit(found.stdout + found.stderr)
    return sorted({line.partition("::")[0] for line in found.stdout.splitlines() if "::" in line})


def failed_before(file: Path) -> list[str]:
    lines = (line.strip() for line in file.read_text().splitlines())
    return [line for line in lines if line and not line.startswith("#")]


def all_parts(files: list[str]) -> dict[str, str]:
    """Returns the commands by name: first the tests, then the searches. Their reports go into $NIGHTLY."""
    parts = {file.removesuffix(".py"): f"{PYTEST} -m nightly {file}" for file in files}
    on_kafka = " ".join(f"tests/kafka/test_kafka_{name}.py" for name in ON_OLDEST_KAFKA.split())
    parts |= {
        "oldest-kafka": f"ONCE_TEST_KAFKA=oldest {PYTEST} -m '' {on_kafka}",
        "other-postgres": "make postgres-tests",
        "celery-tests": "make celery-tests",
        "faults/all": 'make chaos CHAOS_REPORT="$NIGHTLY/chaos-$(date +%Y%m%d-%H%M%S)"',
        "plants": "oncekeeper simulate --jobs 1 --plants --seeds 200",
        "reached": (
            'export COVERAGE_FILE="$NIGHTLY/coverage"; '
            "coverage run --branch --include='dedup/*,node/*,raft/*,worker/*' "
            f'-m {SIMULATE} --seeds 500 && coverage report --show-missing --skip-covered > "$NIGHTLY/reached.txt"'
        ),
    }
    for on, what in {
        "postgresql": "all",
        "pgbouncer": "containers-churn",
        "limited": "containers-churn",
    }.items():
        parts[f"faults/{on}"] = (
            f"{ON_DATABASE} oncekeeper chaos run {what} --on {on} --duration 10m "
            f'--report "$NIGHTLY/{on}-$(date +%Y%m%d-%H%M%S)"'
        )
    # Tests use the lowest seeds.
    parts |= {name: command.replace("{seed}", str(SEEDS_OF_A_ROUND // 2)) for name, command in SEEDED.items()}
    parts |= {f"failed-before/{at}": command for at, command in enumerate(failed_before(FAILED_BEFORE), 1)}
    return parts
