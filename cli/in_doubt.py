"""`in-doubt list|resolve|check`: shows tasks that may have taken effect, and lets a person or a check decide.
`in-doubt twice|dismiss` are for those that may have taken effect twice."""

from __future__ import annotations

import shlex
from functools import partial
from itertools import islice
from typing import Annotated, Any, cast

from typer import Argument, Option, Typer

from oncekeeper.cli import completion, doubt_causes
from oncekeeper.cli.api import Api, connect, user_name
from oncekeeper.cli.changed_code import note_changed_code
from oncekeeper.cli.finding import tasks_to_change
from oncekeeper.cli.json_values import json_in
from oncekeeper.cli.options import ClusterOption, JsonOption
from oncekeeper.cli.output import (
    DONE,
    FAILED,
    BadUsage,
    CliError,
    note,
    one_line,
    print_json,
    print_table,
    tell,
)
from oncekeeper.cli.task_page import trace_lines
from oncekeeper.cli.tasks import MANY_S, change_many
from oncekeeper.text.words import counted, in_state, span_text

RESOLVE_MAX = 1_000  # tasks resolved by one request
CHECK_MAX = 100  # checks asked by one request
CHECK_S = 8.0
MISSED_SHOWN = 100
TRACES_SHOWN = 5

in_doubt_app = Typer(no_args_is_help=True)
AllOption = Annotated[bool, Option("--all", help="All tasks that wait for a person now.")]
CauseOption = Annotated[str | None, Option(help="The tasks with this cause (`oncekeeper attention`).")]
HandlerOption = Annotated[
    str | None, Option(help="Only the tasks of this handler.", autocompletion=completion.handlers)
]


@in_doubt_app.command("list")
def list_tasks(
    limit: Annotated[int, Option(help="Show at most this many.")] = 100,
    after: Annotated[str | None, Option(help="Continue a list: the `next` of its previous page.")] = None,
    cause: CauseOption = None,
    handler: HandlerOption = None,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """List the tasks in doubt, with what is known of each."""
    api = connect(cluster)
    ask = partial(api.get, "/v1/suspects", cause=cause, handler=handler)
    answer = ask(limit=limit, after=after)
    # A node looks only at some tasks for each page, so with a filter a page may be short.
    while (cause or handler) and answer["next"] and (room := limit - len(answer["suspects"])) > 0:
        more = ask(limit=room, after=answer["next"])
        answer = more | {"suspects": answer["suspects"] + more["suspects"]}
    if json:
        print_json(answer)
        return
    columns = ("id", "handler", "fence", "node", "cause", "since", "waits for")
    print_table(columns, [_cells(row) for row in answer["suspects"]])
    note(
        f"{counted(answer['total'], 'task')} in doubt; {counted(answer['held'], 'waits', 'wait')} for a person"
    )
    _show_traces(api, answer["suspects"])
    if answer["next"]:
        note(f"there are more: --after {shlex.quote(answer['next'])}")


def _show_traces(api: Api, rows: list[dict[str, Any]]) -> None:
    """Shows the traceback of one task for each of the first causes."""
    examples: dict[str | None, str] = {}
    for row in rows:
        if row["why"] == "doubt":
            examples.setdefault(row.get("cause"), row["id"])
    for task_id in islice(examples.values(), TRACES_SHOWN):
        if lines := trace_lines(api.get(f"/v1/tasks/{task_id}")):
            note("\n".join(["", f"task {task_id}, {lines[1]}", *lines[2:]]))


def _cells(row: dict[str, Any]) -> tuple[object, ...]:
    reason = row["reason"] or "no reason was given"
    is_usual = reason.startswith("the handler asks for a person")
    waits_for = "evidence" if not row["held"] else "a person" if is_usual else f"a person: {reason}"
    if not row["held"] and row["reason"] and not row["handler"]:  # its message is gone
        waits_for = f"a new submit: {reason}"
    if not row["held"] and row.get("lacks_worker"):
        waits_for = "a worker for its check"
    if due_in_ms := row.get("due_in_ms"):
        waits_for = f"a person, or its due time in {span_text(due_in_ms)}"
    since = f"{span_text(row['since_ms_ago'])} ago"
    cause = row.get("doubt") or row["why"]
    return row["id"], row["handler"], row["fence"], row["node"], cause, since, waits_for


@in_doubt_app.command("rule", hidden=True)
@in_doubt_app.command("resolve")
def resolve(
    ids: Annotated[
        list[str] | None,
        Argument(
            metavar="[ID]…",
            help="Ids or keys; - reads ids from standard input.",
            autocompletion=completion.ids("suspect"),
        ),
    ] = None,
    executed: Annotated[bool, Option("--executed", help="They took effect: they count as executed.")] = False,
    not_executed: Annotated[bool, Option("--not-executed", help="They did not: they run again.")] = False,
    result: Annotated[
        str | None,
        Option(
            metavar="JSON", help="With --executed, for one step of a workflow: the result that its run gets."
        ),
    ] = None,
    all_of_them: AllOption = False,
    fence: Annotated[
        int | None, Option(help="For one ID: resolve it only if it still has this fence.")
    ] = None,
    reason: Annotated[str, Option(help="How you know; it is kept with the task.")] = "",
    by: Annotated[str | None, Option(help="Who says so; by default your user name.")] = None,
    cause: CauseOption = None,
    handler: HandlerOption = None,
    yes: Annotated[bool, Option("--yes", help="With --cause: do not ask.")] = False,
    dry_run: Annotated[bool, Option("--dry-run", help="With --cause: only show the tasks.")] = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> int:
    """Decide whether tasks in doubt took effect. You cannot undo this.

    With --cause, it first shows the tasks, and asks for what you have left out."""
    verdict = "executed" if executed else "not_executed" if not_executed else ""
    if bool(ids) + all_of_them + bool(cause) != 1:
        raise BadUsage("name the tasks, or say --all or --cause")
    if (handler or yes or dry_run) and not cause:
        raise BadUsage("--handler, --yes and --dry-run go with --cause")
    may_lack = dry_run or (bool(cause) and not yes and doubt_causes.can_ask())
    if (executed and not_executed) or not (verdict or may_lack):
        raise BadUsage("say either --executed or --not-executed")
    if not (reason or may_lack):
        raise BadUsage("reason is missing: --reason says how you know, for whoever asks why later")
    wanted = tasks_to_change(ids or [], cluster)
    if fence is not None and (ids == ["-"] or len(wanted) != 1):
        raise BadUsage("fence is of one claim: name one ID with --fence")
    if result is not None and not (executed and len(wanted) == 1):
        raise BadUsage("result is of one step that took effect: name one ID, and say --executed")
    given = {} if result is None else {"result": json_in("--result", result)}
    api = connect(cluster)
    outcomes: list[dict[str, Any]] = []
    if cause:
        fences = doubt_causes.show_cause(api, cause, handler)
        if dry_run:
            would = doubt_causes.VERDICTS.get(verdict, "be resolved")
            listed = {"ids": list(fences), "fences": list(fences.values())}
            tell(listed, json, f"{counted(len(fences), 'task')} would {would}")
            return DONE
        verdict = verdict or doubt_causes.ask_verdict()
        reason = reason or doubt_causes.ask_reason()
        note(doubt_causes.plan_text(len(fences), verdict))
        if verdict == "not_executed":
            note_changed_code(api)  # the mend may not run yet
        if not yes:
            doubt_causes.confirm()
    elif all_of_them:
        fences = _held_tasks(api)
    elif fence is not None:
        fences = {wanted[0]: fence}
    else:
        fences = _present_fences(api, wanted, outcomes)
    who = by or user_name()
    outcomes += _ask_of(
        api, "/v1/suspects/rule", fences, RESOLVE_MAX, MANY_S, by=who, verdict=verdict, reason=reason, **given
    )
    missed = [each for each in outcomes if each["outcome"] != "ruled"]
    ruled = len(outcomes) - len(missed)
    if json:
        error = {"error": f"{counted(len(missed), 'task was', 'tasks were')} not resolved"} if missed else {}
        print_json({**error, "ruled": ruled, "outcomes": outcomes})
    else:
        print(f"resolved {counted(ruled, 'task')}: {verdict.replace('_', ' ')}")
        for each in (each for each in outcomes if each.get("warning")):
            note(f"{each['id']}: {each['warning']}")
        for each in missed[:MISSED_SHOWN]:
            note(f"{each['id']}: {_outcome_text(each['outcome'])}")
        if len(missed) > MISSED_SHOWN:
            note(f"… and {len(missed) - MISSED_SHOWN:,} more that were not resolved")
    return FAILED if missed else DONE


@in_doubt_app.command("check")
def check(
    ids: Annotated[
        list[str] | None,
        Argument(metavar="[ID]…", help="Ids or keys.", autocompletion=completion.ids("suspect")),
    ] = None,
    all_of_them: AllOption = False,
    by: Annotated[str | None, Option(help="Who asks; by default your user name.")] = None,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> int:
    """Call the checks again, for tasks that wait for a person because their check could not tell."""
    if bool(ids) == all_of_them:
        raise BadUsage("name the tasks, or say --all")
    wanted = tasks_to_change(ids or [], cluster)
    api = connect(cluster)
    outcomes: list[dict[str, Any]] = []
    fences = _held_tasks(api) if all_of_them else _present_fences(api, wanted, outcomes)
    outcomes += _ask_of(api, "/v1/suspects/check", fences, CHECK_MAX, CHECK_S, by=by or user_name())
    open_ones = sum(each["outcome"] not in ("executed", "not executed") for each in outcomes)
    if json:
        error = {"error": f"{counted(open_ones, 'task is', 'tasks are')} still in doubt"} if open_ones else {}
        print_json({**error, "outcomes": outcomes})
    elif not outcomes:
        note(
            "no task waits for a person; `oncekeeper in-doubt list` shows those whose check is still being asked"
        )
    else:
        for each in outcomes:
            print(one_line(f"{each['id']}: {_outcome_text(each['outcome'])}"))
        note(f"resolved: {len(outcomes) - open_ones}, still in doubt: {open_ones}")
    return FAILED if open_ones else DONE


@in_doubt_app.command("twice")
def twice(
    limit: Annotated[int, Option(help="Show at most this many.")] = 100,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """List the tasks that may have taken effect twice, because an attempt went on after a freeze."""
    answer = connect(cluster).get("/v1/late-effects", limit=limit)
    if json:
        print_json(answer)
        return
    rows = []
    for row in answer["tasks"]:
        end = "it finished" if row["finished"] else "it ran on, without a clear end"
        rows.append((row["id"], row["attempt"], row["node"], end, f"{span_text(row['since_ms_ago'])} ago"))
    if rows:
        print_table(("id", "attempt", "node", "how it ended", "reported"), rows)
    note(f"{counted(answer['total'], 'task')} may have taken effect twice")
    if rows:
        note(
            "when you have looked at one (oncekeeper task show ID): oncekeeper in-doubt dismiss ID --reason TEXT"
        )


@in_doubt_app.command("dismiss")
def dismiss(
    ids: Annotated[
        list[str], Argument(metavar="ID...", help="Ids or keys; - reads ids from standard input.")
    ],
    reason: Annotated[str, Option(help="What you have found or done. `why` shows it.")] = "",
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> int:
    """Dismiss the warning that tasks may have taken effect twice. This changes nothing else."""
    wanted = tasks_to_change(ids, cluster)
    return change_many(connect(cluster), "/v1/late-effects/dismiss", wanted, "dismissed", json, reason=reason)


def _outcome_text(outcome: str) -> str:
    before, _, state = outcome.partition(": ")
    return f"not in doubt: it is {in_state(state)}" if before == "no suspect" and state else outcome


def _ask_of(
    api: Api, path: str, fences: dict[str, int], at_once: int, more_s: float = 0.0, **more: object
) -> list[dict[str, Any]]:
    """Posts these tasks with their fences, ``at_once`` in each request. Returns the outcome for each."""
    ids = list(fences)
    outcomes = []
    for at in range(0, len(ids), at_once):
        part = ids[at : at + at_once]
        try:
            answer = api.act(path, more_s, ids=part, fences=[fences[each] for each in part], **more)
            outcomes += answer["outcomes"]
        except CliError as error:
            # None of these was decided. Go on with the others.
            if error.details.get("status") != 409:
                raise
            outcomes += cast(Any, error.details["outcomes"])
    return outcomes


def _held_tasks(api: Api) -> dict[str, int]:
    """Returns the tasks that wait for a person, with their fences. The others wait for evidence or a check."""
    pages = api.pages("/v1/suspects", limit=RESOLVE_MAX)
    return {row["id"]: row["fence"] for page in pages for row in page["suspects"] if row["held"]}


def _hint_at_run(api: Api, task: str) -> dict[str, str]:
    """A run has the id and key of the task that began it. That task is executed while the run goes on."""
    answer = api.get(f"/v1/tasks/{task}/why")
    if not (run := answer.get("run")):
        return {}
    if run != answer["id"]:
        return {"warning": f"it belongs to a run. To see what that waits for: oncekeeper why {run}"}
    return {"warning": f"it is only one task of a run. To find the run's step in doubt: oncekeeper why {run}"}


def _present_fences(api: Api, ids: list[str], outcomes: list[dict[str, Any]]) -> dict[str, int]:
    """Returns for each task in doubt the fence of the claim that was lost.
    Tasks that are not in doubt are added to ``outcomes``."""
    found: dict[str, int] = {}
    for each in ids:
        try:
            task = api.get(f"/v1/tasks/{each}")
        except CliError as error:
            if error.details.get("status") != 404:
                raise
            task = {"state": "unknown"}
        if task["state"] == "suspect":
            found[each] = task["fence"]
        else:
            outcomes.append({"id": each, "outcome": f"no suspect: {task['state']}"})
            if task["state"] == "executed" and len(ids) == 1:
                outcomes[-1] |= _hint_at_run(api, each)
    return found
