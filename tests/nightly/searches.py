"""The searches for faults. Each is a line for the shell that plays some minutes of seeds, from ``{seed}`` on."""

from __future__ import annotations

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
_APPLICATIONS = "python -m tests.applications --seed {seed} --searches 300"
ON_DATABASE = 'ONCEKEEPER_POSTGRES="$(tools/get-postgres)" ONCEKEEPER_PGBOUNCER="$(tools/get-pgbouncer)"'

SEEDED = {
    **{f"simulate/{name}": f"{SIMULATE} --seed {{seed}} {options}" for name, options in _SIMULATIONS.items()},
    "examples": (
        "ONCE_TEST_NEW_EXAMPLES=1 python -m pytest -q --hypothesis-seed={seed} "
        "tests/unit tests/property tests/kafka/test_kafka_names.py"
    ),
    "applications/postgresql": f"{_APPLICATIONS} --apps 450 --at-once 50",
    "applications/diskless": f"{_APPLICATIONS} --apps 300 --at-once 50 --log diskless",
    "applications/kafka": (
        "python -m tests.applications --seed {seed} --apps 50 --log kafka --by-addresses --world kills"
    ),
    "celery-drawn": "python -m tests.celery_differential --seed {seed} --seeds 10",
    "faults/database": (
        f"{ON_DATABASE} oncekeeper chaos run database-faults --seed {{seed}} --on pgbouncer --duration 5m "
        '--report "$NIGHTLY/database-$(date +%Y%m%d-%H%M%S)"'
    ),
}
"""`make nightly` plays one round of each, always with the same seed."""

SEARCHES = {**SEEDED, "fuzz": "make fuzz"}
"""The fuzzer takes no seed: its inputs depend on the clock, and on what it has learnt in earlier rounds."""
