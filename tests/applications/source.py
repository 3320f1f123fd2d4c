"""Writes applications as Python source. The nodes run this very text, and a failure prints it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from tests.applications import extras
from tests.applications.plan import DEBOUNCE_S, DEBOUNCE_S_MAX, POISON_CRASHES, Application, Job, Step, World

PULLED_TTR_S = 25
HEAD = """\
import asyncio
import os
from contextlib import suppress
from pathlib import Path

from sqlalchemy import create_engine
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from oncekeeper import App, GiveUp, InDoubt, Retry, checks
from tests.applications.witness import FAILS_AT_COMMIT, WORKER_VARIABLE, Undo, Witness, deployed, in_pool, in_thread
from tests.applications.witness import NODE_VARIABLE, Busy, Declined, Unsure, addresses_of
from tests.support.clients import by_botocore, by_httpx, by_openai, by_requests, by_stripe, by_urllib

outside = Witness(Path(__file__).parent, *{partner_urls!r})
engine = create_engine({url!r}, pool_size=5, max_overflow=0, pool_timeout=120)
async_engine = create_async_engine({url!r}, pool_size=3, max_overflow=0, pool_timeout=120)
sessions, async_sessions = sessionmaker(engine), async_sessionmaker(async_engine)
marks, async_marks = checks.sql(engine), checks.sql(async_engine)
cluster = {cluster}
app = App("drawn", cluster=cluster, outbox={outbox}, strict={strict}, ttr="5m", retry_delay="50ms")
"""
# For handlers that submit with ``submit_now``. The stage does the same for the programs, and counts their repeats.
REPEATING = """\
if NODE_VARIABLE in os.environ or WORKER_VARIABLE in os.environ:
    import threading
    from oncekeeper import Client
    from tests.applications.people import repeat_failed_submits
    repeat_failed_submits(Client, threading.Event(), [])
"""

MISHAPS = {
    "raise": ["if run.number == 1:", "    run.fail(ValueError)"],
    "always raise": ["run.fail(ValueError)"],
    "give up": ["if run.number == 1:", "    run.fail(GiveUp)"],
    "doubt": ["if run.number == 1:", "    run.fail(InDoubt)"],
    "crash in request": ["if run.number == 1:", "    run.during_request(run.crash)"],
    "kill node in request": ["if run.number == 1:", "    run.during_request(run.have_node_killed)"],
    "crash": ["if run.number == 1:", "    run.crash()"],
    "crash after submit": ["if run.number == 1:", "    run.crash_after_submit()"],
    "poison": [f"if run.number <= {POISON_CRASHES}:", "    run.crash()"],
    "kill node": ["if not run.has_wished:", "    run.have_node_killed()"],
    "stop node": ["if not run.has_wished:", "    run.have_node_stopped()"],
    "cut": ["if not run.has_wished:", "    run.have_connections_cut()"],
    "freeze node": ["if not run.has_wished:", "    run.have_node_frozen_then_killed()"],
    "freeze node, give up": [
        "if run.number == 1:",
        "    run.have_node_frozen_then_killed()",
        "    run.fail(GiveUp)",
    ],
}
ACTS = {
    "cancel": ["user.cancel({})"],
    "cancel, retry": ["user.cancel({})", "user.retry({})"],
    "retry": ["user.wait_for_end({})", "user.retry({})"],
    "close": ["user.wait_for_end({})", "user.close({})"],
    "stop": ["user.wait_for_start({})", "user.cancel({}, running=True)"],
    "hasten": ["user.reschedule({}, delay=0.2)"],
    "postpone": ["user.reschedule({}, delay=86400)"],
}
WORKERS = {"cpu": ['kind="cpu"'], "isolated": ["isolate=True"], "pulled": ['kind="pulled"']}
PERS = {
    "value": ('"value"', "value: int"),
    "field": ('"order.customer"', "order: dict[str, int]"),
    "tuple": ('("value", "region")', 'value: int, region: str = "eu"'),
    "all": ("", "value: int"),
}


def module_text(
    apps: Iterable[Application], world: World, url: str, partner_urls: tuple[str, ...] = ()
) -> str:
    head = HEAD.format(
        url=url,
        partner_urls=partner_urls,
        strict=world.is_strict,
        cluster=_cluster(world, url),
        outbox="engine" if world.has_outbox else None,
    )
    if world.log == "kafka" and world.kills:
        head += REPEATING
    for name in world.plants:
        head += f"from tests.applications.plants import plant\nplant({name!r})\n"
    return "\n\n".join([head, extras.SOURCE, *map(text_of, apps)])


def text_of(app: Application) -> str:
    parts = [_handler(job, app.world) for job in reversed(app.jobs())]
    if limits := _limits(app.queue_concurrency, app.queue_rate):
        parts.insert(0, [f'app.queue("{app.queue}", {", ".join(limits)})'])
    return "\n\n".join("\n".join(lines) + "\n" for lines in [*parts, _program(app)])


def _indented(lines: Iterable[str]) -> list[str]:
    return [f"    {line}" for line in lines]


def _limits(concurrency: int, rate: tuple[int, int] | None) -> list[str]:
    return [f"concurrency={concurrency}"] * bool(concurrency) + (
        [f'rate="{rate[0]}/{rate[1]}s"'] if rate else []
    )


def _program(app: Application) -> list[str]:
    def steps(follows: Job | None) -> list[str]:
        chosen = (step for step in app.steps if step.follows is follows)
        return [line for step in chosen for line in _step(step, "user", '"program"')]

    body = steps(None)
    if app.pauses_queue:
        body = [f'with user.paused("{app.queue}"):', *_indented(body)]
    for job in (job for step in app.steps for job in step.jobs if job.act):
        body += [line.format(f"{job.name[0]}[0]") for line in ACTS[job.act]] + steps(job)
        if job.again and job.act in ("hasten", "postpone", "cancel"):
            body.append(_submit(job, "plain", '"program"', has_options=job.again == "same"))
    when = "  # runs before any node does" if app.is_early else ""
    return [f"def program{app.seed}(user):{when}", *_indented(body)]


def _handler(job: Job, world: World) -> Iterator[str]:
    is_async = job.worker == "async"
    on_doubt = f'"{job.on_doubt}"' if job.on_doubt != "sql" else "async_marks" if is_async else "marks"
    options = [f"on_doubt={on_doubt}", *WORKERS.get(job.worker, [])]
    for option, is_set in (
        (f"ttr={PULLED_TTR_S}", job.worker == "pulled"),
        ('ttr="none"', job.worker != "pulled" and job.name[-1] in "13579"),  # names end with the seed
        (f'queue="{job.queue}"', job.queue),
        (f"retries={job.retries}", job.retries != 5),
        (f"expires={job.expires_s}", job.expires_s),
        ("keep_result=True", job.keeps_result),
        (f"strict={job.is_strict}", job.is_strict != world.is_strict),
        ('doubt_on="no_answer"', job.doubt_on == "no_answer"),
        ("doubt_on=Unsure", job.doubt_on == "Unsure"),
        (f"retry_on={job.retry_on}", job.retry_on),
        ("give_up_on=Declined", job.error == "Declined"),
        (f"absent_after={job.absent_after_s}", job.on_doubt == "check" and job.absent_after_s is not None),
    ):
        options += [option] if is_set else []
    parameters = "n: int, by: str" + (f", {PERS[job.rule.per][1]}" if job.rule else "")
    yield f"@app.task({', '.join(options + _rule(job))})"
    yield f"{'async ' * is_async}def {job.name}({parameters}) -> str:"
    yield f'    with outside.run("{job.name}", n, by) as run:'
    yield from _indented(_indented(_body(job)))
    if job.on_doubt == "check" and job.worker != "pulled":
        yield from ("", "", f"@{job.name}.check", f"def {job.name}_check({parameters}):")
        more = f", parts={job.parts}" * (job.parts > 1) + ", at_partner=True" * bool(job.partner)
        more += f', flaw="{job.check_flaw}"' * bool(job.check_flaw)
        yield f'    return outside.look_for_effect("{job.name}", n{more})'


def _rule(job: Job) -> list[str]:
    limits = _limits(job.concurrency, job.rate)
    if (rule := job.rule) is None:
        return limits
    options = {
        "limits": [],
        "ordered": [f'ordered="o{job.name[1:]}"', *['if_dead="run"'] * (rule.if_dead == "run")],
        "debounce": [f"debounce={DEBOUNCE_S}", f"debounce_max={DEBOUNCE_S_MAX}"],
    }.get(rule.kind, [f'unique="{rule.kind}"'])
    shared = limits + [f"per={PERS[rule.per][0]}"] * (rule.per != "all")
    if not rule.deploy:
        return shared + options
    stricter = ["debounce=1800", "debounce_max=1800"] if rule.kind == "debounce" else options[:1]
    old = shared + stricter if rule.deploy == "relaxes" else []
    return [f"**deployed(old=dict({', '.join(old)}), new=dict({', '.join(shared + options)}))"]


def _arguments(job: Job, n: str, by: str, is_async: bool) -> str:
    if (rule := job.rule) is None:
        return f"{n}, {by}"
    gap = f", gap_s={rule.gap_s}" if rule.gap_s and job.one_by_one and not is_async else ""
    value = f'outside.asks("{job.name}", {n}{gap}) % {rule.values}'
    return f"{n}, {by}, " + (f'{{"customer": {value}, "n": {n}}}' if rule.per == "field" else value)


def _body(job: Job) -> Iterator[str]:
    is_async = job.worker == "async"

    def blocking(call: str) -> str:
        """Lets a thread do what would block the event loop."""
        return f"await asyncio.to_thread(lambda: {call})" if is_async else call

    def steps(place: str, by: str = "run.token") -> list[str]:
        return [
            line for step in job.steps if step.place == place for line in _step(step, "run", by, is_async)
        ]

    mishap = [
        f"    {blocking(line.strip())}" if line.startswith("    run.have_") else line
        for line in MISHAPS.get(job.mishap, [])
    ]
    if job.error:
        mishap = [re.sub(r"fail\(\w+", f"fail({job.error}", line) for line in mishap]
    if job.act == "stop":
        mishap = [
            "if run.number == 1:",
            f"    {'await ' * is_async}run.wait_to_be_stopped{'_async' * is_async}()",
        ]
    early, between, late = (mishap * (job.mishap_place == place) for place in ("before", "between", "after"))
    if job.worker != "pulled":
        yield from (blocking(f"run.read_results({each.name})") for each in job.after if each.keeps_result)
    if job.sleep_s:
        yield f"await asyncio.sleep({job.sleep_s})" if is_async else f"run.sleep({job.sleep_s})"
    yield from steps("before")
    if job.is_chain:
        yield f"if n + 1 < {job.count}:"
        yield f"    run.is_followed_by({job.name}.submit({_arguments(job, 'n + 1', 'by', is_async)}))"
    if job.on_doubt == "sql":
        by = "token" if job.rollback else "run.token"
        yield from _on_its_thread(job, _transaction(job, steps("with", by), early, by))
    else:
        effects = [_effect(job, part) for part in range(job.parts)]
        if job.partner or job.effect_thread:
            effects = list(map(blocking, effects))
        yield from (*steps("with"), *early, effects[0], *between, *effects[1:])
    yield from (*late, *steps("after"))
    if job.mishap == "crash later":
        yield from ("if run.number == 1:", f"    run.crash_later(calls={job.crash_calls})")
    yield "return run.token"


def _effect(job: Job, part: int) -> str:
    call = f"run.effect({part})"
    if partner := job.partner:
        more = f", first_answers={partner.answers}" * (bool(partner.answers) and part == partner.part)
        more += f", own_retries={partner.own_retries}" * bool(partner.own_retries)
        call = f"run.order({part}, by_{partner.client}{more})"
    return f"run.in_{job.effect_thread}(lambda: {call})" if job.effect_thread else call


def _on_its_thread(job: Job, transaction: list[str]) -> list[str]:
    if not job.effect_thread:
        return transaction
    call = "run.in_pool(write)" if job.effect_thread == "pool" else "run.in_thread(write, writes_rows=True)"
    return ["def write():", *_indented(transaction), call]


def _transaction(job: Job, submits: list[str], mishap: list[str], token: str) -> list[str]:
    is_async = job.worker == "async"
    wait = "await " * is_async
    maker = "async_" * is_async + ("sessions" if job.uses_session else "engine")
    begin = f"{'async ' * is_async}with {maker}.begin() as tx:"
    effect = f"{wait}tx.execute(run.row({token}))"
    body = [effect, *submits] if job.writes_first else [*submits, effect]
    if not job.rollback:
        return [begin, *_indented(body + mishap)]
    error = "Undo"
    end = "raise Undo"
    if job.rollback == "commit":
        error = "IntegrityError"
        end = f"{wait}tx.execute(FAILS_AT_COMMIT)"
    body += ['if token == "rolled back":', f"    {end}", *(["else:", *_indented(mishap)] if mishap else [])]
    tried = [f"with suppress({error}):", *_indented([begin, *_indented(body)])]
    return ['for token in ("rolled back", run.token):', *_indented(tried)]


def _step(step: Step, who: str, by: str, is_async: bool = False) -> list[str]:
    """``who``: the variable that writes the submits down. ``by``: what the tasks get as their argument ``by``."""
    by = '"any run"' if step.way == "now" else '"undone"' if step.is_undone else by
    lines = []
    for job in step.jobs:
        calls = [_submit(job, step.way, by, is_async=is_async and not step.thread)]
        if job.again:
            calls.append(_submit(job, step.way, by, job.again == "same", is_async and not step.thread))
        if step.thread:
            calls = [f"in_{step.thread}(lambda: {call})" for call in calls]
            calls = [f"await asyncio.to_thread(lambda: {call})" if is_async else call for call in calls]
        lines += [f'{job.name[0]} = {who}.submitted("{job.name}", {by}, {calls[0]})', *calls[1:]]
    block = {"together": "app.together()", "savepoint": "tx.begin_nested()"}.get(step.way)
    if step.way == "outbox" and who == "user":
        block = "engine.begin() as tx"
    if block:
        lines = [f"{'async ' * is_async}with {block}:", *_indented(lines + ["raise Undo"] * step.is_undone)]
    return ["with suppress(Undo):", *_indented(lines)] if step.is_undone else lines


def _submit(job: Job, way: str, by: str, has_options: bool = True, is_async: bool = False) -> str:
    """Returns an expression for the handles of the job's tasks."""
    options = [f'key=f"{job.name}/{{n}}"' if job.count > 1 else f'key="{job.name}"'] * job.has_key
    options += ["submit_now=True"] * (way == "now")
    if has_options:
        options += [f"delay={job.delay_s}"] * bool(job.delay_s) + [f'then="{job.then}"'] * bool(job.then)
        options += [f"priority={job.priority}"] * (job.priority is not None)
        if job.after:
            after = f"[{', '.join(f'*{each.name[0]}' for each in job.after)}]"
            options.append(
                f"after=[h.with_children for h in {after}]" if job.with_children else f"after={after}"
            )
            options += [f'if_fails="{job.if_fails}"'] * (job.if_fails != "wait")
    task = "await " * is_async + job.name + (f".options({', '.join(options)})" if options else "")
    ending = "_async" * is_async
    is_single = job.count == 1 or job.is_chain
    arguments = _arguments(job, "0" if is_single else "n", by, is_async)
    if not job.one_by_one:
        return f"{task}.submit_many{ending}([({arguments}) for n in range({job.count})])"
    call = f"{task}.submit_in(tx, " if way == "outbox" else f"{task}.submit{ending}("
    return f"[{call}{arguments})]" if is_single else f"[{call}{arguments}) for n in range({job.count})]"


def _cluster(world: World, url: str) -> str:
    place = repr(url) if world.log == "diskless" else 'outside.folder / "data"'
    if world.is_by_addresses:
        place = f"addresses_of({place})"
    knows_place = world.is_by_addresses and not world.is_remote  # a remote worker has addresses anyway
    return place if knows_place else f"None if WORKER_VARIABLE in os.environ else {place}"
