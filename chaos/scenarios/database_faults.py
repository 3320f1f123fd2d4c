"""What happens to a managed PostgreSQL in a year. chaos/managed has the faults, the application and the judge."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from oncekeeper.chaos.harness.nodes import OWN_APP
from oncekeeper.chaos.harness.set_ups import SetUp
from oncekeeper.chaos.scenarios.run import OnItsOwn, Run, Scenario, ScenarioPlan


def _play(run: Run, plan: ScenarioPlan, folder: Path, names: Sequence[str] = ()) -> None:
    from oncekeeper.chaos.managed.production import Production  # these need psycopg
    from oncekeeper.chaos.managed.rounds import drawn, play_faults

    if plan.target.app != OWN_APP:
        run.skipped = "it runs only its own application"
        return
    with ExitStack() as stack:
        production = Production(stack, folder, plan.seed, has_pooler=plan.set_up is SetUp.PGBOUNCER)
        run.notes = play_faults(production, names or drawn(plan.seed, plan.duration_s), run.history)
        run.wrong = production.wrong


DATABASE_FAULTS = Scenario(
    53,
    "database-faults",
    "PostgreSQL fails over, is restored, blocks, goes silent and gets new passwords, for --duration",
    "0 twice; only what the database has lost is lost or in doubt; connections stay bounded",
    OnItsOwn(_play),
    set_ups=frozenset({SetUp.POSTGRESQL, SetUp.PGBOUNCER}),
)


def with_faults(*names: str) -> Scenario:
    """Returns the scenario with these faults of chaos/managed/rounds.py, in place of drawn ones."""
    return replace(DATABASE_FAULTS, play=OnItsOwn(partial(_play, names=names)))
