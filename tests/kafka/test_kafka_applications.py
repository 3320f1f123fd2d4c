"""Counts and lists of drawn applications are true on Kafka, too."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.local_kafka.broker import Kafka
from tests.applications.counts import STATES
from tests.applications.plan import WORLDS
from tests.applications.shown import SIMPLEST
from tests.applications.stage import ROUND_S_MAX, play
from tests.support.postgres import running_postgres


@pytest.mark.nightly
@pytest.mark.timeout(ROUND_S_MAX + 120)
def test_counts_and_lists_agree_with_the_effects(kafka: Kafka, prefix: str, tmp_path: Path) -> None:
    seeds = 24, 25
    with running_postgres() as port:
        log_url = f"kafka://{kafka.bootstrap()}/{prefix}"
        outcome = play(seeds, WORLDS["calm"], tmp_path / "cluster", port, SIMPLEST, log_url)

    assert not outcome.failures, "\n".join(map(str, outcome.failures))
    assert not outcome.wrongly_shown, "\n".join(outcome.wrongly_shown)
    assert outcome.audited.keys() >= {*STATES, "queue"}
