"""Applications that are drawn from seeds do on real nodes what the docs promise, nothing waits unseen, and
all counts and lists are true."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.applications.counts import STATES
from tests.applications.plan import WORLDS
from tests.applications.shown import SIMPLEST
from tests.applications.stage import ROUND_S_MAX, play
from tests.support.postgres import running_postgres

pytestmark = pytest.mark.nightly


@pytest.mark.slow
@pytest.mark.timeout(ROUND_S_MAX + 120)
@pytest.mark.parametrize(
    ("world", "seeds", "log"),
    [
        ("kills", range(80, 140), "postgresql"),
        ("no-outbox", range(40), "postgresql"),
        ("remote", range(40), "postgresql"),
        ("remote-kills", range(80, 140), "postgresql"),
        ("kills", range(80, 140), "diskless"),
        ("no-outbox", range(40), "diskless"),
    ],
)
def test_drawn_applications_have_the_effects_that_the_model_expects(
    world: str, seeds: range, log: str, tmp_path: Path
) -> None:
    with running_postgres() as port:
        outcome = play(seeds, replace(WORLDS[world], log=log), tmp_path / "cluster", port, SIMPLEST)

    assert not outcome.failures, "\n".join(map(str, outcome.failures))
    assert not outcome.wrongly_shown, "\n".join(outcome.wrongly_shown)
    assert outcome.audited.keys() >= {*STATES, "queue", "tasks"}
    assert outcome.effects > len(seeds)
    assert (outcome.node_faults > 0, outcome.crashes > 0) == (WORLDS[world].kills,) * 2
