"""`submit`, and how commands read tasks, times and arguments."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from enum import StrEnum
from functools import partial
from itertools import repeat
from pathlib import Path
from typing import Annotated, Any

import msgspec
from typer import Argument, Option

from oncekeeper.cli import completion
from oncekeeper.cli.api import connect
from oncekeeper.cli.changed_code import note_changed_code
from oncekeeper.cli.file_submit import FileSubmit
from oncekeeper.cli.options import (
    ClusterOption,
    JsonOption,
    NewHandlerOption,
    TimeLimitOption,
    TtrOption,
    either_flag,
    seconds,
)
from oncekeeper.cli.output import DONE, UNKNOWN, UNREACHABLE, BadUsage, CliError, note, print_json
from oncekeeper.cli.results import wait_for_results
from oncekeeper.cli.sending import BATCH_TASKS, Sending, batches, wants_id
from oncekeeper.cli.task_files import body_in
from oncekeeper.cli.unfinished import Unfinished
from oncekeeper.text import units
from oncekeeper.text.cutting import cut
from oncekeeper.text.lists import items_with_gaps, numbers_in
from oncekeeper.text.text_files import BadText
from oncekeeper.text.words import counted

BODY_CHARS_SHOWN = 200
COUNT_MAX = 100_000_000
NEEDS_CONTAINER = (
    "Without a container, name the handler's queue (such as --queue default), and leave out --file, --count, "
    "--after and --id"
)

Then = StrEnum("Then", "RUN ENQUEUE")
IfFails = StrEnum("IfFails", "WAIT CANCEL RUN")


def submit(
    handler: Annotated[
        str | None,
        Argument(help="As in `shop.charge`; optional with --file.", autocompletion=completion.handlers),
    ] = None,
    body: Annotated[str | None, Option(help="A JSON object: the handler's arguments.")] = None,
    key: Annotated[str | None, Option(help="Idempotency key: the same key runs once.")] = None,
    time_limit: TimeLimitOption = None,
    ttr: TtrOption = None,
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
    when_due: Annotated[
        Then | None, Option(help="When it is due: run at once (the default), or take its turn in the queue.")
    ] = None,
    then: Annotated[Then | None, Option(hidden=True)] = None,
    count: Annotated[int, Option(help="Submit the same arguments this many times.")] = 1,
    file: Annotated[
        Path | None,
        Option(help="A file of task messages, one per line or a JSON array; - is standard input."),
    ] = None,
    first_id: Annotated[
        int | None,
        Option("--id", help="Repeat a submit that was interrupted: the id that its error names."),
    ] = None,
    wait: Annotated[bool, Option("--wait", help="Wait for the end, and print the result as JSON.")] = False,
    timeout: Annotated[
        float | None,
        Option(parser=seconds, help="With --wait: stop waiting after this time. The task goes on."),
    ] = None,
    new: NewHandlerOption = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
    keep_ids: Annotated[
        bool, Option("--keep-ids", help="With --file: this cluster gave out the file's ids for these tasks.")
    ] = False,
) -> int:
    if timeout is not None and not (wait and timeout >= 0):
        raise BadUsage(
            "--timeout goes with --wait, and must not be negative. The task's own limit is --time-limit"
        )
    common: dict[str, Any] = {
        "handler": handler,
        "queue": queue,
        "priority": priority,
        "ttr_ms": time_limit_ms(time_limit, ttr),
        "due": due_text(delay, at),
        "after": _awaited(after) if after else None,
        "if_fails": if_fails,
        "then": either_flag("--when-due", when_due, "--then", then),
    }
    common = {field: value for field, value in common.items() if value is not None}
    if "then" in common and "due" not in common and file is None:
        raise BadUsage(f"{'--then' if then else '--when-due'} needs --delay or --at")
    if file is not None and (body is not None or key is not None or count != 1):
        raise BadUsage("--file goes with neither --body nor --key nor --count: its lines say that")
    if file is None and keep_ids:
        raise BadUsage("--keep-ids goes with --file")
    with ExitStack() as stack:
        if file is None:
            total = count
            send = partial(_send_same, task=_same_task(common, body, key, count))
        else:
            typed = common | {"due": delay or at}
            tasks = FileSubmit(stack, file, common, typed, keep_ids or first_id is not None)
            total = tasks.total
            send = partial(tasks.send)
        api = connect(cluster)
        sending = Sending(api, total, new, not json and total > BATCH_TASKS, str(file or ""))
        try:
            send(sending, first_id=first_id)
        except CliError as error:
            if not api.database or error.code != UNREACHABLE or sending.ids:
                raise
            if not queue or file or after or count != 1 or first_id is not None:
                raise CliError(f"nothing was stored: {error}. {NEEDS_CONTAINER}", UNREACHABLE) from error
            _store_unchecked(sending, _same_task(common, body, key, count))
            if not json:
                note(f"the task is stored, but its handler and arguments were not checked: {error}")
    ids = sending.ids
    duplicates = sending.duplicates
    past = sending.past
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


def _awaited(words: list[str]) -> list[str]:
    """Returns the items of ``--after``. A missing one stays as "", which is refused: the task would start early."""
    try:
        numbers_in(" ".join(words))
    except ValueError as error:
        raise BadUsage(f"after: {error}") from None
    return [item for word in words for item in items_with_gaps(word)]


def time_limit_ms(time_limit: str | None, ttr: str | None) -> int | None:
    given = either_flag("--time-limit", time_limit, "--ttr", ttr)
    return None if given is None else duration_ms("time-limit" if ttr is None else "ttr", given)


def duration_ms(name: str, text: str) -> int:
    try:
        milliseconds = units.duration_ms(text)
    except ValueError as error:
        raise BadUsage(f"{name}={text} {error}".replace(f", not {text!r}", "")) from None
    if milliseconds < 1:
        raise BadUsage(f"{name}={text} must be at least 1ms")
    return milliseconds


def _same_task(common: dict[str, Any], body: str | None, key: str | None, count: int) -> dict[str, Any]:
    if "handler" not in common:
        raise BadUsage("handler is missing: name it, as in `oncekeeper submit shop.charge --body …`")
    if not 1 <= count <= COUNT_MAX:
        raise BadUsage(f"count={count} must be from 1 to {COUNT_MAX}")
    if key is not None and count != 1:
        raise BadUsage(f"key={key} names one task, so count={count} must be 1")
    message = common | {"body": body_of(body)}
    if key is not None:
        message["key"] = key
    return message


def body_of(text: str | None) -> msgspec.Raw:
    """Returns the body in ``--body``. Raises CliError if it is no JSON object."""
    if text is None:
        return msgspec.Raw(b"{}")
    try:
        return body_in(text)
    except BadText as error:
        raise BadUsage(f"body={cut(text, BODY_CHARS_SHOWN)} {error}") from error


def _send_same(sending: Sending, task: dict[str, Any], first_id: int | None) -> None:
    """The same command line twice means two submits, so nothing is remembered of an interrupted one."""
    with closing(Unfinished()) as record:
        if first_id is not None and wants_id(task):
            record.add_run(first_id, sending.total)
        runs = sending.allocate(sending.total * wants_id(task), record)
        sending.store(zip(repeat(b""), batches(repeat(("", task), sending.total))), runs, record)


def _store_unchecked(sending: Sending, task: dict[str, Any]) -> None:
    """Writes one task straight into the database, as a program does."""
    from oncekeeper.client import Client
    from oncekeeper.errors import ClusterUnreachable, LogUnusable, SubmitFailed, UnknownSubmit

    options: dict[str, Any] = {
        name: task[name] for name in ("key", "queue", "priority", "due", "if_fails") if name in task
    }
    if "then" in task:
        options["when_due"] = task["then"].value
    if "ttr_ms" in task:
        options["time_limit"] = f"{task['ttr_ms']}ms"
    with closing(Client(sending.api.database)) as client:
        try:
            handle = client.submit(task["handler"], bytes(task["body"]), **options)
        except UnknownSubmit as error:
            raise CliError(str(error), UNKNOWN) from error
        except (ClusterUnreachable, LogUnusable, SubmitFailed) as error:
            raise CliError(f"nothing was stored: {error}", UNREACHABLE) from error
    sending.ids = [handle.id]
    sending.duplicates = int(handle.was_new is False)
