"""The searches for faults. Each command is a line for the shell that plays some minutes, from ``{seed}`` on."""

from __future__ import annotations

import re

from oncekeeper.chaos.harness.set_ups import SetUp
from oncekeeper.chaos.scenarios.catalog import chosen
from tests.applications.plan import WORLDS
from tests.support.fuzz_targets import TARGETS
from tests.support.programs import ROOT

SEEDS_OF_A_ROUND = 100_000
"""The first seeds of two rounds lie so far apart, because some searches skip seeds."""

PYTEST = "python -m pytest -q -o tmp_path_retention_policy=failed -p tests.nightly.failed_folders"
SIMULATE = "oncekeeper simulate --jobs 1 --quiet"
_SIMULATIONS = {
    "any": "--seeds 100",
    "five-nodes": "--nodes 5 --seeds 25",
    "long-lives": "--long-lives --seeds 15",
    "workers": "--workers 3 --seeds 25",
    "many-workers": "--workers 200 --seeds 1",
    "values": "--values --seeds 15",
    "diskless": "--diskless --seeds 25",
    "half-stored-lines": "--fault 'a line is half stored' --seeds 10",
    "limits": "--limits --seeds 15",
    "long-pauses": "--limits --long-lives --fault 'a queue stays paused' --seeds 5",
}
_APPLICATIONS = "python -m tests.applications --seed {seed} --apps 50 --searches 300"
ON_DATABASE = 'ONCEKEEPER_POSTGRES="$(tools/get-postgres)" ONCEKEEPER_PGBOUNCER="$(tools/get-pgbouncer)"'
CELERY_TESTS = "python -m tests.celery_integration"

_CHAOS = f'{ON_DATABASE} oncekeeper chaos run --seed {{seed}} --report "$NIGHTLY/chaos-{{seed}}-$(date +%s)"'
SIMILAR_FAULTS = {
    "majority-killed": "disk-lost and all-killed",
    "leader-paused": "short-pauses and tests/kafka/test_kafka_faults_nodes.py",
    "node-replaced": "disk-lost",
    "strangers-silent": "tests/cluster/test_strangers.py",
}
"""Scenarios on Raft nodes that only `make search` plays, and what plays their faults in `make nightly`."""
_FOLDERS = {
    "cluster": "tests/cluster tests/contract",
    "kafka": "tests/kafka",
    "memory": "tests/chaos tests/property tests/unit",
}

_ON_POSTGRES = "log_postgresql history history_shipper http_history outbox owned_sql checks_sql_postgres"
_ON_ITS_SERVER = "log_postgresql_server postgres_urls"
_OTHER_POSTGRES = {
    # Django itself refuses PostgreSQL before 14.
    f"ONCEKEEPER_POSTGRES=$(tools/get-postgres 12) {PYTEST} -k 'not django'": _ON_ITS_SERVER,
    f"ONCEKEEPER_POSTGRES=$(tools/get-postgres 18) {PYTEST}": _ON_ITS_SERVER,
    f"ONCEKEEPER_TESTS_AS_GUEST=1 {PYTEST}": "",
}
"""Commands that test on another server, with the files that they take besides _ON_POSTGRES."""


def _files_that_draw() -> list[str]:
    """Returns the files whose tests draw their examples or seeds, and need no cluster."""
    files = [*ROOT.glob("tests/unit/**/test_*.py"), *ROOT.glob("tests/property/test_*.py")]
    found = [
        file for file in files if re.search(r"^from hypothesis|\btries\(", file.read_text("utf-8"), re.M)
    ]
    return [*sorted(str(file.relative_to(ROOT)) for file in found), "tests/kafka/test_kafka_names.py"]


def all_searches() -> dict[str, list[str]]:
    """Returns the commands of each search. A round plays one of them, so that it ends within minutes."""
    return {
        **{
            f"simulate/{name}": [f"{SIMULATE} --seed {{seed}} {options}"]
            for name, options in _SIMULATIONS.items()
        },
        **{
            f"cases/{name}": [f"{PYTEST} -m search -p tests.nightly.sample --sample {{seed}} {folders}"]
            for name, folders in _FOLDERS.items()
        },
        "examples": [
            f"ONCE_TEST_NEW_EXAMPLES=1 {PYTEST} --hypothesis-seed={{seed}} {file}"
            for file in _files_that_draw()
        ],
        "applications/postgresql": [f"{_APPLICATIONS} --world {name}" for name in WORLDS],
        "applications/diskless": [
            f"{_APPLICATIONS} --world {name} --log diskless"
            for name, world in WORLDS.items()
            if not world.is_remote
        ],
        "applications/kafka": [
            "python -m tests.applications --seed {seed} --apps 25 --log kafka --by-addresses --world kills"
        ],
        "celery-drawn": ["python -m tests.celery_differential --seed {seed} --seeds 10"],
        "celery-hosted": [
            f'{CELERY_TESTS} --side hosted --part {part} --reports "$NIGHTLY/celery-hosted-{{seed}}"'
            for part in (2, 3, 4)  # `make nightly` runs the other two
        ],
        "faults/raft": [f"{_CHAOS} {each.name}" for each in chosen("all", SetUp.RAFT)],
        "faults/similar": [f"{_CHAOS} {name}" for name in SIMILAR_FAULTS],
        "faults/postgresql": [
            f"{_CHAOS} {each.name} --on postgresql" for each in chosen("all", SetUp.POSTGRESQL)
        ],
        "faults/churn": [f"{_CHAOS} containers-churn --on limited --duration 3m"],
        "faults/database": [f"{_CHAOS} database-faults --on pgbouncer --duration 3m"],
        "other-postgres": [
            f"{command} -m '' tests/contract/test_{name}.py"
            for command, further in _OTHER_POSTGRES.items()
            for name in f"{_ON_POSTGRES} {further}".split()
        ],
        # It takes no seed: its inputs depend on the clock, and on what it has learnt in earlier rounds.
        "fuzz": [f"make fuzz FUZZ_S=90 READERS={name}" for name in TARGETS],
    }
