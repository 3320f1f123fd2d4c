"""Applications that are drawn from seeds do on real nodes what the docs promise, nothing waits unseen, and
all counts and lists are true. They find the bugs that are planted for them."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from tests.applications.counts import STATES
from tests.applications.drawing import draw
from tests.applications.plan import WORLDS, Application, Job, Step
from tests.applications.shown import SIMPLEST
from tests.applications.stage import ROUND_S_MAX, play
from tests.support.postgres import running_postgres

pytestmark = pytest.mark.nightly


@pytest.mark.slow
@pytest.mark.timeout(ROUND_S_MAX + 120)
@pytest.mark.parametrize(
    ("world", "seeds", "log"),
    [
        ("kills", range(80, 104), "postgresql"),
        ("remote-kills", range(80, 104), "postgresql"),
        ("no-outbox", range(22, 30), "diskless"),
        pytest.param("no-outbox", range(40), "postgresql", marks=pytest.mark.search),
        pytest.param("remote", range(40), "postgresql", marks=pytest.mark.search),
        pytest.param("kills", range(80, 140), "diskless", marks=pytest.mark.search),
    ],
)
def test_drawn_applications_have_the_effects_that_the_model_expects(
    world: str, seeds: Sequence[int], log: str, tmp_path: Path
) -> None:
    if world == "kills":  # without the planted guesses, their applications must be right
        seeds = sorted({*seeds, *prone_seeds()})
    with running_postgres() as port:
        outcome = play(seeds, replace(WORLDS[world], log=log), tmp_path / "cluster", port, SIMPLEST)

    assert not outcome.failures, "\n".join(map(str, outcome.failures))
    assert not outcome.wrongly_shown, "\n".join(outcome.wrongly_shown)
    assert outcome.audited.keys() >= {*STATES, "queue", "tasks"}
    assert outcome.effects > len(seeds)
    assert (outcome.node_faults > 0, outcome.crashes > 0) == (WORLDS[world].kills,) * 2


@pytest.mark.slow
@pytest.mark.timeout(ROUND_S_MAX + 120)
def test_a_person_rules_on_a_task_whose_id_nobody_has_written_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A submit after the commit is stored at once. A neighbour's crash can end its handler just then."""
    child = Job("b0", mishap="doubt", mishap_place="after")
    steps = [Step("plain", [child], place="after")]
    owner = Job("a0", on_doubt="sql", mishap="crash after submit", mishap_place="after", steps=steps)
    app = Application(0, WORLDS["remote-kills"], [Step("plain", [owner])])
    monkeypatch.setattr("tests.applications.stage.draw", lambda *_: app)
    with running_postgres() as port:
        outcome = play([app.seed], app.world, tmp_path / "cluster", port, SIMPLEST)

    assert not outcome.failures, "\n".join(map(str, outcome.failures))
    assert not outcome.wrongly_shown, "\n".join(outcome.wrongly_shown)
    assert (outcome.crashes, outcome.rulings, outcome.effects) == (1, 1, 2)


def raises_after_its_effect(job: Job) -> bool:
    is_plain = job.is_strict and job.on_doubt == "hold" and not job.doubt_on
    return is_plain and (job.mishap, job.mishap_place) == ("raise", "after")


def dies_while_its_request_is_at_the_partner(job: Job) -> bool:
    return job.on_doubt == "check" and job.mishap == "crash in request" and job.worker in ("cpu", "isolated")


def gets_a_504_through_an_sdk(job: Job) -> bool:
    is_careful = job.on_doubt in ("hold", "skip") and job.doubt_on == "no_answer" and not job.is_strict
    is_of_sdk = job.partner is not None and job.partner.client in ("stripe", "botocore")
    return is_careful and is_of_sdk and job.partner.answers == ("booked504",) and not job.partner.own_retries


PRONE = {
    "strict-ignores-errors": raises_after_its_effect,
    "no-wait-after-a-crash": dies_while_its_request_is_at_the_partner,
    "list-of-unsafe-errors": gets_a_504_through_an_sdk,
}


def victims_of(plant: str, app: Application) -> list[Job]:
    """Returns the jobs that are prone to this bug, surely start, and may be tried again."""
    jobs = (job for step in app.steps if not step.is_undone for job in step.jobs)
    free = (job for job in jobs if not (job.after or job.delay_s or job.expires_s or job.act))
    return [job for job in free if job.retries and not job.retry_on and PRONE[plant](job)]


def prone_applications(plant: str) -> list[Application]:
    apps = (draw(seed, WORLDS["kills"]) for seed in itertools.count())
    return list(itertools.islice((app for app in apps if victims_of(plant, app)), 2))


def prone_seeds() -> list[int]:
    return sorted({app.seed for plant in PRONE for app in prone_applications(plant)})


@pytest.mark.slow
@pytest.mark.timeout(ROUND_S_MAX + 120)
def test_each_planted_guess_is_found_as_a_second_effect(tmp_path: Path) -> None:
    """No job is prone to two of them, so they can share a cluster."""
    with running_postgres() as port:
        outcome = play(
            prone_seeds(), replace(WORLDS["kills"], plants=tuple(PRONE)), tmp_path / "cluster", port
        )
    twice = {
        text.split()[0].partition("[")[0]
        for failure in outcome.failures
        for text in failure.wrong
        if text.endswith(" took effect twice")
    }
    found = {
        plant
        for plant in PRONE
        for failure in outcome.failures
        if any(job.name in twice for job in victims_of(plant, failure.app))
    }
    assert found == set(PRONE)
