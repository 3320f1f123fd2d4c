"""The parts of `make nightly`. Each is a line for the shell, and takes minutes rather than hours."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from oncekeeper.chaos.harness.set_ups import SetUp
from oncekeeper.chaos.scenarios.catalog import CATALOG
from tests.nightly.searches import CELERY_TESTS, ON_DATABASE, PYTEST, SIMILAR_FAULTS

ROOT = Path(__file__).resolve().parents[2]
FAILED_BEFORE = ROOT / "tests" / "nightly" / "failed_before.txt"
NIGHTLY = "nightly and not search"
IN_GROUPS = "tests/kafka/", "tests/contract/", "tests/unit/"
"""Their files go in groups. The tests of a process share brokers and databases, and many files have so few nightly
tests that the start of pytest would take longer."""
FILES_OF_A_GROUP = 6
ONLY_COMPUTE = "tests/property/", "tests/chaos/test_simulation.py", "tests/chaos/test_generations.py"
"""These may wait long for a processor, and no clock matters to them. So they have no time limit, and run
in the background."""
ALONE = ("celery-tests", "celery-hosted")
"""Each needs both cores. Celery's tests start several workers, and have time limits that a busy machine misses."""
HEAVY = "oldest-kafka", "tests/kafka/"
"""Their brokers and nodes need more than one core. Three at once starve each other, while other parts leave the
processors idle."""
ON_OLDEST_KAFKA = "group opening rights rights_contract rights_delayed"
NOT_ON_OLDEST_KAFKA = "without_the_new_protocol or (outlives_the_broker and auto)"
"""It has only the classic protocol, so these tests would repeat others."""
ON_OTHER_POSTGRES = (
    f"{PYTEST} -m 'not search' -k 'not direct' tests/contract/test_log_postgresql.py "
    "tests/contract/test_history.py tests/cluster/test_postgres_guest.py tests/contract/test_database_origin.py"
    "::test_each_copy_is_noticed_with_the_tasks_that_it_had_and_no_routine_work_is"
)


def files_with_nightly_tests() -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", NIGHTLY, "tests"]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if found.returncode:
        raise SystemExit(found.stdout + found.stderr)
    return sorted({line.partition("::")[0] for line in found.stdout.splitlines() if "::" in line})


def failed_before(file: Path) -> list[str]:
    lines = (line.strip() for line in file.read_text().splitlines())
    return [line for line in lines if line and not line.startswith("#")]


def faults() -> dict[str, str]:
    """Returns a command for each scenario of the fault suite, except for those whose faults others play.

    tests/chaos plays the set ``smoke``, and faults of the scenario ``database-faults``."""
    runs = [
        (each.name, SetUp.RAFT if SetUp.RAFT in each.set_ups else SetUp.POSTGRESQL)
        for each in CATALOG.values()
        if not each.smoke and each.name not in (*SIMILAR_FAULTS, "database-faults", "containers-churn")
    ]
    runs += [
        ("killed-around-effect", SetUp.POSTGRESQL),
        ("all-killed", SetUp.PGBOUNCER),
        ("containers-churn", SetUp.LIMITED),
    ]
    # With the shortest duration, containers-churn plays one round, which has each of its faults.
    return {
        f"faults/{name}-on-{on.value}": (
            f"{ON_DATABASE} oncekeeper chaos run {name} --on {on.value} --duration 1s "
            f'--report "$NIGHTLY/{name}-on-{on.value}-$(date +%s)"'
        )
        for name, on in runs
    }


def of_tests(files: list[str]) -> dict[str, str]:
    """Returns a command for each file, or group of files. A group has the name of its first file."""
    groups = []
    for folder in IN_GROUPS:
        inside = [file for file in files if file.startswith(folder)]
        groups += [inside[at : at + FILES_OF_A_GROUP] for at in range(0, len(inside), FILES_OF_A_GROUP)]
    groups += [[file] for file in files if not file.startswith(IN_GROUPS)]
    parts = {}
    for group in groups:
        limit = " --timeout=0" if group[0].startswith(ONLY_COMPUTE) else ""
        name = group[0].removesuffix(".py")
        report = f'--junitxml="$NIGHTLY/{name}.xml"'  # it has the time of each test
        parts[name] = f"{PYTEST} {report} -m '{NIGHTLY}'{limit} {' '.join(group)}"
    return parts


def all_parts(files: list[str]) -> dict[str, str]:
    """Returns the commands by name. Their reports go into $NIGHTLY."""
    on_kafka = " ".join(f"tests/kafka/test_kafka_{name}.py" for name in ON_OLDEST_KAFKA.split())
    parts = {
        "oldest-kafka": (
            f"ONCE_TEST_KAFKA=oldest {PYTEST} -m 'not search' -k 'not ({NOT_ON_OLDEST_KAFKA})' {on_kafka}"
        ),
        "oldest-postgres": f'ONCEKEEPER_POSTGRES="$(tools/get-postgres 12)" {ON_OTHER_POSTGRES}',
        "newest-postgres": (
            f'ONCEKEEPER_TESTS_AS_GUEST=1 ONCEKEEPER_POSTGRES="$(tools/get-postgres 18)" {ON_OTHER_POSTGRES}'
        ),
        "celery-tests": f"{CELERY_TESTS} --side oncekeeper",
        # The tests of the canvas once more. `make search` plays the other parts, which a busy machine passes, too.
        "celery-hosted": f'{CELERY_TESTS} --side hosted --part 0 --part 1 --reports "$NIGHTLY/celery-hosted"',
        # Only so that `make search` has a fuzzer that starts.
        "fuzzer": "make fuzz FUZZ_S=1 READERS=task",
        **faults(),
    }
    parts |= of_tests(files)
    parts |= {f"failed-before/{at}": command for at, command in enumerate(failed_before(FAILED_BEFORE), 1)}
    return parts
