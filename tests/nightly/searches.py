"""The searches for faults. Each is a line for the shell that plays some minutes of seeds, from ``{seed}`` on."""

from __future__ import annotations

from tests.applications.plan import WORLDS

SEEDS_OF_A_ROUND = 100_000
"""The first seeds of two rounds lie so far apart, because some searches skip seeds."""

SIMULATE = "oncekeeper simulate --jobs 1 --quiet"
_SIMULATIONS = {
    "any": "--seeds 100",
    "five-nodes": "--nodes 5 --seeds 25",
    "long-lives": "--long-lives --seeds 15",
    "workers": "--workers 3 --seeds 25",
    "many-workers": "--workers 1000 --seeds 1",
    "values": "--values --seeds 15",
    "diskless": "--diskless --seeds 25",
    "half-stored-lines": "--fault 'a line is half stored' --seeds 10",
    "limits": "--limits --seeds 15",
    "long-pauses": "--limits --long-lives --fault 'a queue stays paused' --seeds 5",
}
_APPLICATIONS = "python -m tests.applications --seed {seed} --apps 50 --searches 300"
_WITHOUT_REMOTE_WORKERS = [name for name, world in WORLDS.items() if not world.is_remote]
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


def _one_of(words: list[str]) -> str:
    """Returns a text for the shell that becomes one of these words, by the round's seed."""
    return f"$(echo {' '.join(words)} | cut -d ' ' -f $((1 + {{seed}} / {SEEDS_OF_A_ROUND} % {len(words)})))"


SEARCHES = {
    **{f"simulate/{name}": f"{SIMULATE} --seed {{seed}} {options}" for name, options in _SIMULATIONS.items()},
    **{
        f"cases/{name}": f"python -m pytest -q -m search -p tests.nightly.sample --sample {{seed}} {folders}"
        for name, folders in _FOLDERS.items()
    },
    "examples": (
        "ONCE_TEST_NEW_EXAMPLES=1 python -m pytest -q --hypothesis-seed={seed} "
        "tests/unit tests/property tests/kafka/test_kafka_names.py"
    ),
    "applications/postgresql": f"{_APPLICATIONS} --world {_one_of([*WORLDS])}",
    "applications/diskless": f"{_APPLICATIONS} --world {_one_of(_WITHOUT_REMOTE_WORKERS)} --log diskless",
    "applications/kafka": (
        "python -m tests.applications --seed {seed} --apps 50 --log kafka --by-addresses --world kills"
    ),
    "celery-drawn": "python -m tests.celery_differential --seed {seed} --seeds 10",
    # Parts 2 to 4 of five. `make nightly` runs the others.
    "celery-hosted": (
        f"{CELERY_TESTS} --side hosted --part $((2 + {{seed}} / {SEEDS_OF_A_ROUND} % 3)) "
        '--reports "$NIGHTLY/celery-hosted-{seed}"'
    ),
    "faults/raft": f"{_CHAOS} smoke",
    "faults/similar": " && ".join(f"{_CHAOS} {name}" for name in SIMILAR_FAULTS),
    "faults/postgresql": f"{_CHAOS} all --on postgresql",
    "faults/churn": f"{_CHAOS} containers-churn --on limited --duration 10m",
    "faults/database": f"{_CHAOS} database-faults --on pgbouncer --duration 5m",
    "other-postgres": "make postgres-tests",
    # It takes no seed: its inputs depend on the clock, and on what it has learnt in earlier rounds.
    "fuzz": "make fuzz",
}
