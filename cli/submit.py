"""`submit`, and how commands read tasks, times and arguments."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack
from enum import StrEnum
from itertools import count as count_up
from itertools import repeat
from pathlib import Path
from typing import Annotated, Any

import msgspec
from typer import Argument, Option

from oncekeeper.cli import completion
from oncekeeper.cli.api import Api, Unanswered, connect
from oncekeeper.cli.changed_code import note_changed_code
from oncekeeper.cli.options import ClusterOption, JsonOption, NewHandlerOption, seconds
from oncekeeper.cli.output import DONE, UNKNOWN, BadUsage, CliError, note, print_json
from oncekeeper.cli.results import wait_for_results
from oncekeeper.cli.status import progress
from oncekeeper.cli.task_files import body_in, opened, tasks_in
from oncekeeper.text import units
from oncekeeper.text.cutting import cut
from oncekeeper.text.text_files import BadText
from oncekeeper.text.words import counted

BATCH_TASKS = 2_000
BATCH_BYTES = 1 << 20
BODY_CHARS_SHOWN = 200
COUNT_MAX = 100_000_000

Placed = tuple[str, dict[str, Any]]  # the task's line in the user's file ("": there is no file), and the task


Then = StrEnum("Then", "RUN ENQUEUE")
IfFails = StrEnum("IfFails", "WAIT CANCEL RUN")


def submit(
    handler: Annotated[
        str | None,
        Argument(help="As in `shop.charge`; optional with --file.", autocompletion=completion.handlers),
    ] = None,
    body: Annotated[str | None, Option(help="A JSON object: the handler's arguments.")] = None,
    key: Annotated[str | None, Option(help="Idempotency key: the same key runs once.")] = None,
    ttr: Annotated[str | None, Option(help="Time to run, as in 30s.")] = None,
    queue: Annotated[
        str | None, Option(help="Instead of the handler's own queue.", autocompletion=completion.queues)
    ] = None,
    priority: Annotated[int | None, Option(help="From -100 to 100, instead of the handler's own.")] = None,
    delay: Annotated[str | None, Option(help="Run it after this delay: 10s, 30m, 2d.")] = None,
    at: Annotated[
        str | None, Option(help="Run it at this time, with a zone: 2026-12-24T18:00:00+01:00.")
    ] = None,
    after: Annotated[
        list[str] | None,
        Option(help="Wait for these tasks: 17, 100-199, or 17.with_children. May be repeated."),
    ] = None,
    if_fails: Annotated[
        IfFails | None, Option(help="What to do if a task of --after is a dead letter, or cancelled.")
    ] = None,
    then: Annotated[
        Then | None, Option(help="When it is due: run at once (the default), or take its turn in the queue.")
    ] = None,
    count: Annotated[int, Option(help="Submit the same arguments this many times.")] = 1,
    file: Annotated[
        Path | None,
        Option(help="A file of task messages, one per line or a JSON array; - is standard input."),
    ] = None,
    first_id: Annotated[
        int | None,
        Option("--id", help="Repeat a submit whose answer was lost: the id of its first task."),
    ] = None,
    wait: Annotated[bool, Option("--wait", help="Wait for the end, and print the result as JSON.")] = False,
    timeout: Annotated[
        float | None,
        Option(parser=seconds, help="With --wait: stop waiting after this time. The task goes on."),
    ] = None,
    new: NewHandlerOption = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> int:
    if timeout is not None and not (wait and timeout >= 0):
        raise BadUsage("--timeout goes with --wait, and must not be negative. The task's own limit is --ttr")
    common: dict[str, Any] = {
        "handler": handler,
        "queue": queue,
        "priority": priority,
        "ttr_ms": None if ttr is None else duration_ms("ttr", ttr),
        "due": due_text(delay, at),
        "after": after or None,
        "if_fails": if_fails,
        "then": then,
    }
    common = {field: value for field, value in common.items() if value is not None}
    if "then" in common and "due" not in common and file is None:
        rule = "--then goes with --delay or --at: it says what happens when the task is due"
        raise BadUsage(rule)
    if file is not None and (body is not None or key is not None or count != 1):
        raise BadUsage("--file goes with neither --body nor --key nor --count: its lines say that")
    tasks: Iterator[Placed]
    with ExitStack() as stack:
        if file is None:
            total, tasks = count, zip(repeat(""), _same_tasks(common, body, key, count))
        else:
            total, tasks = _file_tasks(stack, file, common)
        shown = not json and total > BATCH_TASKS
        api = connect(cluster)
        ids, duplicates, past = _submit_all(api, tasks, total, first_id, shown, new)
    submitted = {"ids": ids, "duplicates": duplicates} | ({"past": past} if past else {})
    if not json:
        if past:
            note(f"{counted(past, 'task is', 'tasks are')} due in the past, and will run now")
        # With --wait, standard output has only the results.
        (note if wait else print)(_submitted_text(ids, duplicates, "submitted task " if wait else ""))
        note_changed_code(api)
    elif not wait:
        print_json(submitted)
    return wait_for_results(api, submitted, timeout, json) if wait else DONE


def _submitted_text(ids: list[str], duplicates: int, before_one: str) -> str:
    if len(ids) == 1:
        return f"{before_one}{ids[0]}{' (was there already)' if duplicates else ''}"
    known = f", {counted(duplicates, 'was', 'were')} there already" if duplicates else ""
    return f"submitted {len(ids):,} tasks{known}" + (f"\nfrom {ids[0]} to {ids[-1]}" if ids else "")


def due_text(delay: str | None, at: str | None, name: str = "at") -> str | None:
    """Returns the chosen due time in the form of a task message. A delay counts from now,
    by this machine's clock."""
    if delay is not None and at is not None:
        raise BadUsage("--delay goes with no --at: a task has one time")
    if delay is None and at is None:
        return None
    # Import these only here, because most commands do not need them and would start later.
    from oncekeeper.errors import InvalidTask
    from oncekeeper.message.envelope import time_text
    from oncekeeper.message.times import time_chosen

    now_ms = time.time_ns() // 1_000_000
    try:
        due_ms = time_chosen(delay, at, now_ms)
    except InvalidTask as error:
        field = name if error.field == "due" else error.field
        raise BadUsage(f"{field}: {error.rule}") from error
    return time_text(due_ms)


def duration_ms(name: str, text: str) -> int:
    try:
        milliseconds = units.duration_ms(text)
    except ValueError as error:
        raise BadUsage(f"{name}={text} {error}".replace(f", not {text!r}", "")) from None
    if milliseconds < 1:
        raise BadUsage(f"{name}={text} must be at least 1ms")
    return milliseconds


def _same_tasks(
    common: dict[str, Any], body: str | None, key: str | None, count: int
) -> Iterator[dict[str, Any]]:
    if "handler" not in common:
        raise BadUsage("handler is missing: name it, as in `oncekeeper submit shop.charge --body …`")
    if not 1 <= count <= COUNT_MAX:
        raise BadUsage(f"count={count} must be from 1 to {COUNT_MAX}")
    if key is not None and count != 1:
        raise BadUsage(f"key={key} names one task, so count={count} must be 1")
    message = common | {"body": body_of(body)}
    if key is not None:
        message["key"] = key
    return (dict(message) for _ in range(count))


def body_of(text: str | None) -> msgspec.Raw:
    """Returns the body in ``--body``. Raises CliError if it is no JSON object."""
    if text is None:
        return msgspec.Raw(b"{}")
    try:
        return body_in(text)
    except BadText as error:
        raise BadUsage(f"body={cut(text, BODY_CHARS_SHOWN)} {error}") from error


def _file_tasks(stack: ExitStack, file: Path, common: dict[str, Any]) -> tuple[int, Iterator[Placed]]:
    """Checks the form of all tasks in the file. Returns their number, and the tasks."""

    def placed() -> Iterator[Placed]:
        for number, message in tasks_in(content):
            if not isinstance(message.get("handler", common.get("handler")), str):
                raise BadText(f"line {number}: handler is missing, here and as argument")
            yield f"{file}, line {number}", common | message

    try:
        content = stack.enter_context(opened(file))
        return sum(1 for _ in placed()), placed()
    except FileNotFoundError:
        raise BadUsage(f"file={file}: there is no such file") from None
    except OSError as error:
        raise BadUsage(f"file={file}: {error.strerror}") from None
    except BadText as error:
        raise BadUsage(f"{file}, {error}; nothing was submitted") from None


def _submit_all(
    api: Api, tasks: Iterator[Placed], total: int, first_id: int | None, shown: bool, is_new: bool = False
) -> tuple[list[str], int, int]:
    given = None if first_id is None else count_up(first_id)
    ids: list[str] = []
    duplicates = past = 0
    with progress("submitting", shown) as show:
        for batch in _batches(tasks):
            lines = _numbered(api, [task for _, task in batch], given)
            try:
                answer = api.post_lines("/v1/tasks" + "?is_new=1" * is_new, lines)
            except CliError as refused:
                is_unknown = isinstance(refused, Unanswered) and refused.maybe
                error = _unknown(refused, batch) if is_unknown else _in_place(refused, batch)
                if ids:
                    # Say which tasks were stored, so that the user can leave them out in the next attempt.
                    stored = counted(len(ids), "task was", "tasks were")
                    text = f"{error}; {stored} stored before, the last is {ids[-1]}"
                    raise CliError(text, error.code, **error.details) from refused
                raise error from refused
            ids += answer["ids"]
            duplicates += answer.get("duplicates", 0)
            past += answer.get("past", 0)
            show(len(ids), total or None)
    return ids, duplicates, past


def _unknown(error: CliError, batch: list[Placed]) -> CliError:
    """Returns the error for the case that a node may have stored the tasks of ``batch``.
    It says how to repeat them safely."""
    ids = [task["id"] for _, task in batch if "id" in task]
    if not ids:
        how = "repeat the command: the keys make that safe"
    elif len(batch) == 1:
        how = f"it may have been stored as {ids[0]}. Repeat the command with --id {ids[0]}: then it runs once"
    else:
        which = f"{batch[0][0]} to {batch[-1][0]}" if batch[0][0] else f"--count {len(batch)}"
        how = (
            f"{len(batch)} tasks may have been stored, from {ids[0]} to {ids[-1]}, and those after them were not. "
            f"Repeat just these ({which}) with --id {ids[0]}: then each runs once"
        )
    return CliError(f"{error}; {how}", UNKNOWN, ids=ids)


def _in_place(error: CliError, batch: list[Placed]) -> CliError:
    """Replaces the number of a task in a node's error by its line in the user's file."""
    matched = re.match(r"tasks\[(\d+)\]\.?", str(error))
    if not matched or int(matched[1]) >= len(batch):
        return error
    place = batch[int(matched[1])][0]
    text = str(error)[matched.end() :]
    return CliError(f"{place}: {text}" if place else text, error.code, **error.details)


def _batches(tasks: Iterator[Placed]) -> Iterator[list[Placed]]:
    batch: list[Placed] = []
    size = 0
    for place, task in tasks:
        batch.append((place, task))
        size += len(task["body"])
        if len(batch) >= BATCH_TASKS or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _numbered(api: Api, batch: list[dict[str, Any]], given_ids: Iterator[int] | None) -> list[bytes]:
    """Gives ids to the tasks that have none, and encodes all tasks.

    With fixed ids a request can be repeated if there is no answer, and each task is still stored only once.
    """
    wanting = [task for task in batch if "key" not in task and "id" not in task]
    if given_ids is not None:
        for task in wanting:
            task["id"] = str(next(given_ids))
        wanting = []
    at = 0
    while at < len(wanting):
        given = api.post("/v1/ids", {"count": len(wanting) - at})
        for number in range(given["start"], given["start"] + given["count"]):
            wanting[at]["id"] = str(number)
            at += 1
            if at == len(wanting):
                break
    return [msgspec.json.encode(task) for task in batch]
