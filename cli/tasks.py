"""`task show|tree|cancel|reschedule|retry|close|list` and `why`."""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterator
from contextlib import suppress
from enum import StrEnum
from typing import Annotated, Any

from typer import Argument, Option, Typer

from oncekeeper.cli import completion
from oncekeeper.cli.api import Api, Unanswered, connect, quoted
from oncekeeper.cli.changed_code import note_changed_code
from oncekeeper.cli.finding import found_tasks, search_text, task_named, tasks_to_change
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
    silence_text,
    tell,
)
from oncekeeper.cli.submit import due_text, duration_ms
from oncekeeper.cli.task_graph import ask_graph, graph_lines
from oncekeeper.cli.task_page import print_page, trace_lines
from oncekeeper.cli.workflows import run_named
from oncekeeper.dedup.ids import parse_id
from oncekeeper.text.cutting import cut
from oncekeeper.text.moments import read_moment
from oncekeeper.text.words import counted, counted_in, state_name

RESCHEDULE_S = 20.0  # a reschedule waits for nodes that do not answer until their leases have ended
STOP_S = 10.0  # as in oncekeeper/connection/queries.py
MANY = 1000  # the most tasks that a node accepts in one request
MANY_S = 20.0
ARGUMENTS_CHARS = 60  # in a table

task_app = Typer(no_args_is_help=True)


STATES = (
    "waiting delayed paused blocked running retrying executed dead-letter in-doubt cancelled dead suspect"
)
ShownState = StrEnum("ShownState", [(word, word) for word in STATES.split()])  # type: ignore[misc]
ASKED_AS = {"dead-letter": "dead", "in-doubt": "suspect"}
WITH_DUE = ("delayed", "retrying")
ONLY_ENDED = (
    "only tasks with an attempt that has ended are listed. For the others, add --state with one of: "
    "waiting, delayed, paused, blocked, running, in-doubt, dead-letter, cancelled"
)
NameArgument = Annotated[
    str,
    Argument(
        metavar="ID", help="A task's id, its key (key:4711), or Celery's id.", autocompletion=completion.ids()
    ),
]
IdArguments = Annotated[
    list[str],
    Argument(
        metavar="ID...", help="Ids or keys; - reads ids from standard input.", autocompletion=completion.ids()
    ),
]
DeadIdArguments = Annotated[
    list[str] | None, Argument(metavar="ID...", autocompletion=completion.ids("dead"))
]
CauseOption = Annotated[str | None, Option(help="All dead letters with this cause (`oncekeeper errors`).")]
DryRunOption = Annotated[bool, Option("--dry-run", help="With --cause: only count them.")]


def task_path(task_id: str) -> str:
    return f"/v1/tasks/{quoted(task_id)}"


def _located(text: str, cluster: str | None) -> tuple[Api, str]:
    """Connects, and returns the path of the task with this id, key, or Celery id."""
    text = text.rstrip("\r\n")  # as from a file with CRLF
    try:
        parse_id(text)
    except ValueError as error:
        if not text or text.isdigit():
            raise BadUsage(f"{error}; for a key write key:{text}") from error
        api = connect(cluster)
        return api, task_path(task_named(api, text))
    return connect(cluster), task_path(text)


@task_app.command("show")
def show(task_id: NameArgument, cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """Show a task: its state, arguments, result and attempts."""
    api, path = _located(task_id, cluster)
    answer = api.get(path)
    if answer.get("body") is None:
        with suppress(CliError):  # nodes up to release 0.3.0 refuse the parameter
            answer = api.get(path, ended=1)
    if json:
        print_json(answer)
    else:
        print_page(api, answer)


@task_app.command("tree")
def tree(task_id: NameArgument, cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """Draw the chain or group of a task: what comes before and after it, and who submitted what."""
    api, path = _located(task_id, cluster)
    graph = ask_graph(api, path)
    # The JSON keeps the fields of /tree, and a node of an older release has only that route.
    before = api.get(f"{path}/tree") if json or not graph["boxes"] else {}
    lines = [*(() if graph["boxes"] else _drawn(before, "", "")), *graph_lines(graph)]
    tell({**before, "graph": graph}, json, "\n".join(lines))


def _drawn(branch: dict[str, Any], first: str, rest: str) -> Iterator[str]:
    """Yields the lines of a branch. ``first`` stands before its own line, and ``rest`` before those below it."""
    total = sum(branch["states"].values())
    states = ", ".join(
        state_name(state) if total == 1 else counted_in(count, state)
        for state, count in branch["states"].items()
    )
    yield f"{first}{branch['ids']} {branch['handler'] or '(its message is no longer kept)'}: {states}"
    parts = list(branch["before"])
    for at, part in enumerate(parts, 1):
        is_last = at == len(parts) and not branch["more"]
        yield from _drawn(part, rest + ("└─ " if is_last else "├─ "), rest + ("   " if is_last else "│  "))
    if branch["more"]:
        yield f"{rest}└─ … and {branch['more']:,} more"


@task_app.command("cancel")
def cancel(
    task_ids: IdArguments,
    running: Annotated[bool, Option("--running", help="Also stop tasks that run.")] = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> int:
    """Cancel tasks before they start, or stop them."""
    if running:
        return _change_each("cancel", _STOPPED, task_ids, cluster, json, STOP_S, running=True)
    return _change_each("cancel", "is cancelled: it will not start", task_ids, cluster, json)


@task_app.command("reschedule")
def reschedule(
    task_ids: IdArguments,
    delay: Annotated[str | None, Option(help="After this delay, counted from now: 10s, 30m, 2d.")] = None,
    at: Annotated[str | None, Option(help="At this time, with its zone: 2026-12-24T18:00:00+01:00.")] = None,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> int:
    """Move delayed tasks to another time."""
    due = due_text(delay, at)
    if due is None:
        raise BadUsage("give --delay or --at: when shall it run?")
    done = f"runs at {due}, and not before"
    return _change_each("reschedule", done, task_ids, cluster, json, RESCHEDULE_S, due=due)


@task_app.command("retry")
def retry(
    task_ids: DeadIdArguments = None,
    cause: CauseOption = None,
    dry_run: DryRunOption = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> int:
    """Run dead letters or cancelled tasks again, from their first attempt."""
    if bool(task_ids) == bool(cause) or (dry_run and not cause):
        raise BadUsage("give either ids, or --cause (and with it --dry-run)")
    if task_ids:
        return _change_each("retry", "may run again", task_ids, cluster, json)
    return _change_by_cause("retry", str(cause), dry_run, cluster, json)


@task_app.command("close")
def close(
    task_ids: DeadIdArguments = None,
    cause: CauseOption = None,
    reason: Annotated[str, Option(help="Why they need not run. `why` shows it.")] = "",
    dry_run: DryRunOption = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> int:
    """Close dead letters for good. They count as cancelled, and cannot be retried. Tasks that are blocked by
    `after` will never run. The next task of an `ordered` value starts. A workflow's failed run is given up with its
    letter, and then undoes its steps."""
    if bool(task_ids) == bool(cause) or (dry_run and not cause):
        raise BadUsage("give either ids, or --cause (and with it --dry-run)")
    if task_ids:
        return _change_each("close", "is closed", task_ids, cluster, json, reason=reason)
    return _change_by_cause("close", str(cause), dry_run, cluster, json, reason=reason)


def _change_by_cause(
    verb: str, cause: str, dry_run: bool, cluster: str | None, json: bool, **more: object
) -> int:
    """Retries or closes all dead letters of a cause."""
    would, did = ("run again", "may run again") if verb == "retry" else ("be closed", "closed")
    api = connect(cluster)
    ids = _dead_of(api, cause)
    if not ids and not json:
        note(f"no dead letter has the cause {cause!r}; `oncekeeper errors` lists the causes")
    if dry_run:
        tell({"ids": ids}, json, f"{counted(len(ids), 'dead letter')} would {would}")
        return DONE
    return change_many(api, f"/v1/tasks/{verb}", ids, did, json, **more)


def change_many(api: Api, path: str, ids: list[str], did: str, json: bool, **more: object) -> int:
    """Posts the tasks in pieces, tells what came of it, and returns the exit code."""
    done = 0
    refused = []
    for at in range(0, len(ids), MANY):
        answer = api.act(path, MANY_S, ids=ids[at : at + MANY], **more)
        done += answer["done"]
        refused += answer["refused"]
    tell({"done": done, "refused": refused}, json, f"{counted(done, 'task')} {did}")
    for row in () if json else refused:
        note(f"{row['id']}: {row['error']}")
    return FAILED if refused else DONE


def _dead_of(api: Api, cause: str) -> list[str]:
    ids: dict[str, None] = {}
    for page in api.pages("/v1/tasks", state="dead", cause=cause, limit=MANY):
        if page["unreachable"] == ["PostgreSQL"] and not api.database:
            if page["next"] is None:
                note(f"{silence_text(page)}, so tasks that failed on former nodes are left out")
        elif page["unreachable"]:
            raise CliError(f"{silence_text(page)}, so some of these tasks may be missing; none was changed")
        ids |= dict.fromkeys(row["id"] for row in page["tasks"])
    return list(ids)


_STOPPED = {
    "cancelled": "is cancelled: it will not run",
    "suspect": "is stopped. It is in doubt whether it took effect: see `oncekeeper why`",
    "running": "will not run again, but still runs. It is stopped when the other tasks of its worker have ended. "
    "In `celery worker`, only the pool prefork can stop it",
}


def _change_each(
    verb: str,
    done: str | dict[str, str],
    task_ids: list[str],
    cluster: str | None,
    json: bool,
    more_s: float = 0.0,
    **more: object,
) -> int:
    """Sends the request for one task after the other. If some are refused, the others are still sent, and the
    command fails at the end."""
    paths = {task_id: task_path(task_id) for task_id in tasks_to_change(task_ids, cluster)}
    api = connect(cluster)
    if verb == "retry" and not json:
        note_changed_code(api)
    answers: list[dict[str, Any]] = []
    refused: list[CliError] = []
    is_bulk = verb == "cancel" and not more and len(paths) > 1
    for task_id, answer in _cancel_together(api, [*paths]) if is_bulk else dict.fromkeys(paths).items():
        try:
            answers.append(answer or api.act(f"{paths[task_id]}/{verb}", more_s, **more))
        except CliError as error:
            if len(paths) == 1 or error.code != FAILED:
                raise
            refused.append(CliError(f"{task_id}: {error}", error.code, **error.details))
            answers.append({"id": task_id, "error": str(error), **error.details})
            continue
        if not json:
            print(f"{task_id} {done if isinstance(done, str) else done[answers[-1]['state']]}")
            if "note" in answers[-1]:
                print(answers[-1]["note"])
    if json:
        print_json(answers[0] if len(paths) == 1 else answers)
    for each in refused:
        note(str(each))
    return FAILED if refused else DONE


def _cancel_together(api: Api, task_ids: list[str]) -> Iterator[tuple[str, dict[str, Any] | None]]:
    """Yields each task with its answer. None: it was refused, and a request of its own tells the details."""
    for at in range(0, len(task_ids), MANY):
        some = task_ids[at : at + MANY]
        refused = {row["id"] for row in api.act("/v1/tasks/cancel", MANY_S, ids=some)["refused"]}
        for each in some:
            yield (
                each,
                None if each in refused else {"id": each, "outcome": "cancelled", "state": "cancelled"},
            )


@task_app.command("list", context_settings={"token_normalize_func": lambda word: word.replace(" ", "-")})
def list_tasks(
    text: Annotated[
        list[str] | None,
        Argument(
            metavar="[TEXT]...",
            help="Words in the arguments or the key (4711, order_id:4711), or parts of the handler's name.",
        ),
    ] = None,
    key: Annotated[str | None, Option(help="Only tasks with this key, in any queue.")] = None,
    state: Annotated[ShownState | None, Option(help="Only tasks in this state.")] = None,
    queue: Annotated[
        str | None, Option(help="Only tasks of this queue.", autocompletion=completion.queues)
    ] = None,
    handler: Annotated[
        str | None, Option(help="Only tasks of this handler.", autocompletion=completion.handlers)
    ] = None,
    error: Annotated[str | None, Option(help="A part of the error's text.")] = None,
    cause: Annotated[
        str | None, Option(help="Only tasks that failed with this cause (`oncekeeper errors`).")
    ] = None,
    since: Annotated[
        str | None,
        Option(help="Only tasks that ended after this time: 2d (ago), 2026-03-01, 2026-03-01T18:00Z."),
    ] = None,
    until: Annotated[str | None, Option(help="Only tasks that ended before this time.")] = None,
    due_before: Annotated[
        str | None, Option(help="Only delayed tasks that are due within a duration (1h), or before a time.")
    ] = None,
    limit: Annotated[int, Option(help="Show at most this many.")] = 100,
    after: Annotated[str | None, Option(help="Continue a list: the `next` of its previous page.")] = None,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Find tasks. Without --state, a text or a key, it lists only those with an attempt that has ended. Finished
    ones are listed newest first, and delayed ones by due time."""
    wanted = state and ASKED_AS.get(state, str(state))
    if limit < 1:
        raise BadUsage(f"limit={limit} must be at least 1")
    more: dict[str, Any] = {"handler": handler, "error": error, "cause": cause}
    more |= {"since": _past("since", since), "until": _past("until", until)}
    if due_before is not None:
        if wanted not in WITH_DUE:
            raise BadUsage("--due-before goes with --state delayed")
        is_time = "-" in due_before or "T" in due_before
        delay, at = (None, due_before) if is_time else (due_before, None)
        more["due_before"] = due_text(delay, at, "due-before")
    words = text or []
    if key is None and (named := next((word for word in words if word.startswith("key:")), None)):
        key = named.removeprefix("key:")
        words = [word for word in words if word != named]
    if key == "" or not all(map(str.strip, words)):
        raise BadUsage("the text or key to search for is empty")
    more |= {"text": search_text(words) or None, "key": key, "arguments": 1}
    answer = found_tasks(connect(cluster), limit, after, state=wanted, queue=queue, **more)
    if json:
        print_json(answer)
        return
    print_tasks(answer["tasks"], *(("due",) if wanted in WITH_DUE else ()))
    # A text or key is searched for in all states, and the other filters here ask for ended attempts anyway.
    if not (wanted or words or key or error or cause or since or until):
        note(ONLY_ENDED)
    if answer["unreachable"]:
        note(f"{silence_text(answer)}: tasks may be missing")
    if answer.get("stale"):
        note("the ledger cannot be asked: this is what one node knew last")
    if answer.get("searched"):
        note(answer["searched"]["summary"])
    if answer.get("next"):
        note(f"there may be more: --after {shlex.quote(answer['next'])}")


def _past(name: str, text: str | None) -> str | None:
    """Returns the time that the text names. A duration counts back from now. A time without a zone is in this
    machine's zone."""
    from oncekeeper.message.envelope import time_text

    if text is None:
        return None
    try:
        moment = read_moment(text)
        return time_text(max(1, round(moment.astimezone().timestamp() * 1000)))
    except (ValueError, OverflowError) as error:
        if "-" in text or (text.strip().isdigit() and len(text.strip()) >= len("YYYYMMDD")):
            rule = "must be a date or time such as 2026-03-01 or 2026-03-01T18:00Z, or a duration such as 2d"
            raise BadUsage(f"{name}={text} {rule}: {error}".removesuffix(": ")) from None
    return time_text(max(1, time.time_ns() // 1_000_000 - duration_ms(name, text)))


def print_tasks(rows: list[dict[str, Any]], *more: str) -> None:
    """Leaves out the columns in which no task has a value."""
    optional = ("key", "arguments", "attempt#", "node", "error", *more)
    columns = ["id", "state", "queue", "handler"]
    columns += (name for name in optional if any(row.get(name.rstrip("#")) for row in rows))
    rows = [
        row | {"arguments": row.get("arguments") and cut(row["arguments"], ARGUMENTS_CHARS)} for row in rows
    ]
    rows = [row | {"state": row.get("state_name") or state_name(row["state"])} for row in rows]
    print_table(columns, [[row.get(name.rstrip("#")) for name in columns] for row in rows])


def why(
    task_id: NameArgument,
    verbose: Annotated[
        bool, Option("--verbose", "-v", help="Also show each step: claims, attempts and decisions.")
    ] = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    try:
        api, path = _located(task_id, cluster)
        answer = api.get(f"{path}/why")
    except BadUsage, Unanswered:
        raise
    except CliError as error:
        try:  # a run may be open for longer than the task that has begun it is remembered
            api = connect(cluster)
            answer = {"id": (run := run_named(api, task_id)), "run": run, "story": []}
            answer["summary"] = api.get(f"/v1/runs/{run}", limit=0)["summary"]
        except CliError:
            raise error from None
    else:
        if answer.get("run") and answer["run"] == answer["id"]:
            with suppress(CliError):  # its history may be deleted
                answer["summary"] = api.get(f"/v1/runs/{answer['id']}", limit=0)["summary"]
    lines = answer.get("summary") or answer["story"]  # nodes of earlier releases give no summary
    if letters := answer.get("refused_submits"):
        refused = (
            f"{counted(len(letters), 'later submit')} of its key asked for something else, and got refused"
        )
        lines = [*lines, f"{refused}: oncekeeper task show {letters[0]}"]
    if verbose and answer.get("summary"):
        lines = [*lines, "", *answer["story"]]
    if answer.get("state") == "suspect":  # the traceback shows how far the handler came
        lines = [*lines, *trace_lines(answer)]
    tell(answer, json, "\n".join(map(one_line, lines)))
    if not json:
        note_changed_code(api)
