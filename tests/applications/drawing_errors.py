"""Draws how the handlers of an application take effect, what they raise, and what their authors say of errors.

Authors may be careless, but they do not lie: ``Retry``, ``GiveUp``, ``retry_on`` and ``give_up_on`` never stand for
an error that comes after an effect. It has numbers of its own, so it changes little else of an application.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from tests.applications.plan import (
    BOOKED,
    DAY_S,
    HARMLESS,
    NOT_BOOKED,
    REFUSALS,
    SDKS,
    SILENT,
    Application,
    Job,
    Requests,
)

CLIENTS = ("urllib", "requests", "httpx", *SDKS, *SDKS)
QUICK_S = 3  # the ``absent_after`` for a partner that books at once


def add_errors(app: Application, is_crowded: bool) -> None:
    random = Random(f"errors {app.world.name} {app.seed}")
    for job in app.jobs():
        job.is_strict = random.random() < 0.5
        has_one_start = job.rate is not None and job.rate[1] == DAY_S
        is_helper = job.name[0] in "wxyz"
        if is_crowded or has_one_start or is_helper or job.worker == "pulled" or job.act == "stop":
            continue
        _choose_effect(job, random)
        _choose_error(job, random)
        if job.partner and not job.mishap and random.random() < 0.8:
            _choose_answers(job, random)
        if job.partner and app.world.kills:
            _choose_death_in_request(job, random)
        _choose_options(job, random)
        if job.on_doubt == "check":
            _choose_check(job, random)


def _choose_effect(job: Job, random: Random) -> None:
    thread = random.choice(("", "", "", "pool", "pool", "thread"))
    if job.on_doubt == "sql":
        # Only a transaction that carries the mark takes the handler's submits with it.
        may_submit = job.is_strict and thread == "pool" and all(step.place != "after" for step in job.steps)
        if job.worker != "async" and (may_submit or not job.steps):
            job.effect_thread = thread
        return
    job.effect_thread = thread
    job.parts = random.choice((1, 1, 2))
    if random.random() < 0.5:
        # Each new process would import its SDK again.
        client = random.choice(CLIENTS) if job.worker != "isolated" else "urllib"
        job.partner = Requests(client, own_retries=int(client in SDKS and random.random() < 0.5))


def _choose_error(job: Job, random: Random) -> None:
    if not job.mishap and not job.partner and random.random() < 0.15:
        job.mishap = "raise"
    if job.mishap in ("raise", "always raise"):
        job.mishap_place = random.choice(("before", "after"))
    if job.mishap_place == "after" and job.parts > 1 and random.random() < 0.6:
        job.mishap_place = "between"
    is_early = job.mishap_place == "before"
    if job.mishap == "raise":
        job.error = random.choice(("ValueError", "ValueError", "Unsure", *("Retry", "Busy") * is_early))
    elif job.mishap == "always raise" and is_early and job.is_strict and job.on_doubt == "hold":
        job.error = random.choice(("Retry", "Busy"))  # a person would let it run again forever
    elif job.mishap == "give up":
        job.error = random.choice(("GiveUp", "Declined"))


def _choose_answers(job: Job, random: Random) -> None:
    def one() -> str:
        answer = random.choice(random.choice((BOOKED, BOOKED, ["booked504"], SILENT, NOT_BOOKED, REFUSALS)))
        return "late" if answer == "slow" and job.count > 2 else answer  # many in a line would take minutes

    answers = [one()]
    if job.partner.own_retries and answers != ["down"] and random.random() < 0.7:
        second = one()
        # With the short timeout for a silent partner, a slow machine could miss a refusal.
        if second != "down" and not (second in REFUSALS and answers[0] in SILENT):
            answers.append(second)
    if len(answers) == 2 and answers[0] in REFUSALS and answers[1] in SILENT:
        answers.pop()
    job.partner = replace(job.partner, answers=tuple(answers), part=random.randrange(job.parts))
    job.retries = random.choice((5, 5, 5, 0))


def _choose_death_in_request(job: Job, random: Random) -> None:
    """Each new process costs a second, so most of these deaths take the place of another one."""
    if job.mishap in ("crash", "crash later", "kill node"):
        share = 0.7
    else:
        share = 0.15 * (not job.mishap and job.count == 1 and job.delay_s < DAY_S and not job.act)
    if random.random() < share:
        job.mishap = "kill node in request" if job.mishap == "kill node" else "crash in request"
        job.mishap_place = "before"
        job.partner = Requests(job.partner.client, answers=("slow",))
        job.retries = 5


def _choose_options(job: Job, random: Random) -> None:
    answers = job.partner.answers if job.partner else ()
    job.doubt_on = random.choice(("", "", "no_answer", "no_answer" if answers else "Unsure"))
    if job.error == "Busy" or random.random() < 0.1:
        job.retry_on = "Busy"
    # So broad a ``retry_on`` is true only if a refusal means that nothing at all was booked.
    is_first = len(answers) == 1 and job.partner.part == 0 and not job.mishap
    if is_first and job.doubt_on == "no_answer" and random.random() < 0.4:
        job.retry_on = "Exception"


def _choose_check(job: Job, random: Random) -> None:
    if job.mishap in HARMLESS and job.mishap != "always raise":
        job.check_flaw = random.choice(("", "", "", "", "says None once", "raises once", "never tells"))
    if job.partner:
        job.absent_after_s = None if "slow" in job.partner.answers else QUICK_S
