"""Lists the tasks in doubt, and lets people resolve them. Routes and fields call them suspects."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.errors import LogUnusable
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.http.requests import PRINTABLE, ActBody, After, Query, Text
from oncekeeper.node.http.runs import check_value
from oncekeeper.node.operations.ask_check import DECIDED, ask_check
from oncekeeper.node.operations.rule import BEHIND_OUTBOX, LOST_AGAIN, RULED, first_fences, rule
from oncekeeper.node.operations.supply_result import missing_results, rule_with_result
from oncekeeper.node.telemetry.stall import NOT_IN_LOG
from oncekeeper.node.views.attention.missing_tasks import missing_among
from oncekeeper.node.views.search.suspects import SuspectsAnswer, list_suspects
from oncekeeper.node.views.search.wanted_tasks import WantedTasks
from oncekeeper.node.views.task.texts import read_id
from oncekeeper.raft.ledger.commands import Verdict

RULED_MAX = 4_000  # of one request; each may need a command of its own, and a proposal has room for 4,096
CHECKED_MAX = 100  # of one request; each is a call of the application's code


class SuspectsQuery(Query):
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100
    after: After = ""
    queue: Annotated[Text, Meta(description="only this queue")] = ""
    handler: Annotated[Text, Meta(description="only this handler")] = ""
    cause: Annotated[Text, Meta(description="only this cause of /v1/suspects/causes")] = ""


async def get_suspects(node: NodeApi, query: SuspectsQuery) -> SuspectsAnswer:
    """Tasks in doubt

    In the order of their ids. Continue while there is a `next`, even after an empty page.
    """
    return await list_suspects(node, msgspec.convert(query, WantedTasks, from_attributes=True))


Fences = Annotated[list[int], Meta(description="of each id the one that /v1/suspects shows")]


class RulingBody(ActBody, kw_only=True):
    ids: Annotated[list[str], Meta(min_length=1, max_length=RULED_MAX)]
    fences: Fences | None = None
    verdict: Literal["executed", "not_executed"]
    reason: Annotated[str, Meta(max_length=1000, pattern=PRINTABLE)] = ""
    result: Annotated[
        msgspec.Raw,
        Meta(description="with `executed`, for one step of a workflow: what it would have returned"),
    ] = msgspec.field(default_factory=msgspec.Raw)


class RulingRow(msgspec.Struct, omit_defaults=True):
    id: str
    outcome: str
    warning: Annotated[str, Meta(description="if a run lacks its result, or the log its message")] = ""


class RulingsAnswer(msgspec.Struct):
    ruled: int
    outcomes: list[RulingRow]


async def post_rule(node: NodeApi, body: RulingBody) -> RulingsAnswer:
    """Resolve tasks in doubt

    `executed`: it took effect and never runs again. `not_executed`: it runs again. Each id gets an `outcome`:
    ruled, lost again (under another fence: look again), behind the outbox (followed by a colon and advice),
    executed already, running, cancelled, dead, unknown, no suspect. 409: none was resolved. Asking again is safe.
    `fences` may be left out, unless one of the tasks was in doubt before.
    """
    if body.fences is None:
        fences = await first_fences(node, [read_id(given, f"ids[{at}]") for at, given in enumerate(body.ids)])
    else:
        fences = _fences_of(body.ids, body.fences)
    by = body.name() if body.name().startswith("human:") else f"human:{body.name()}"
    verdict = Verdict[body.verdict.upper()]
    warnings = {}
    if body.result:
        if verdict is not Verdict.EXECUTED or len(fences) != 1:
            raise ApiError(400, "result: goes only with one id, and the verdict executed", "result")
        check_value("result", body.result)
    elif verdict is Verdict.EXECUTED:
        warnings = await missing_results(node, fences)
    else:
        with suppress(LogUnusable):  # then they are shown as stuck later
            lost = await node.with_log(partial(missing_among, list(fences)))
            warnings = dict.fromkeys(
                lost, f"{NOT_IN_LOG}, so it runs only if you submit it again with its key"
            )
    resolve = partial(
        rule,
        node,
        fences,
        verdict,
        by,
        body.reason,
        handlers=node.handlers_to_tell,
        look_at_outbox=node.look_at_outbox,
    )
    if verdict is Verdict.EXECUTED:
        outcomes = await rule_with_result(node, fences, bytes(body.result) or None, resolve)
    else:
        outcomes = await resolve()
    words = [
        RulingRow(id_text(task_id), outcome, warnings.get(task_id, "") if outcome == RULED else "")
        for task_id, outcome in outcomes.items()
    ]
    ruled = sum(word.outcome == RULED for word in words)
    if not ruled:
        if behind := [word.id for word in words if word.outcome == BEHIND_OUTBOX]:
            raise ApiError(409, f"task {behind[0]} stays in doubt, {BEHIND_OUTBOX}", outcomes=words)
        lost_again = sum(word.outcome == LOST_AGAIN for word in words)
        why = f"; {lost_again} ran again since and are in doubt under another fence: look again" * bool(
            lost_again
        )
        raise ApiError(409, f"none of these tasks is in doubt under its fence{why}", "ids", outcomes=words)
    return RulingsAnswer(ruled, words)


class CheckBody(ActBody, kw_only=True):
    ids: Annotated[list[str], Meta(min_length=1, max_length=CHECKED_MAX)]
    fences: Fences


async def post_check(node: NodeApi, body: CheckBody) -> RulingsAnswer:
    """Ask the check again

    For tasks in doubt that wait for a person because their check could not tell. `outcome`: `executed`, `not
    executed`, or why the task is still in doubt. 409: none was decided.
    """
    outcomes = await ask_check(node, _fences_of(body.ids, body.fences), body.name())
    words = [RulingRow(id_text(task_id), outcome) for task_id, outcome in outcomes.items()]
    ruled = sum(word.outcome in DECIDED for word in words)
    if not ruled:
        raise ApiError(409, f"task {words[0].id}: {words[0].outcome}", "ids", outcomes=words)
    return RulingsAnswer(ruled, words)


def _fences_of(ids: list[str], fences: list[int]) -> dict[TaskId, int]:
    read = [read_id(given, f"ids[{at}]") for at, given in enumerate(ids)]
    if len(fences) != len(read) or min(fences) < 1:
        raise ApiError(
            400, "fences: must name the fence of each of the ids, as /v1/suspects shows it", "fences"
        )
    return dict(zip(read, fences, strict=True))
