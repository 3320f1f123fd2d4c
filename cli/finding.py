"""Asks for lists of tasks, and finds a task by its key or by the id that Celery gave it."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from oncekeeper.cli.api import Api, connect
from oncekeeper.cli.options import task_ids_in
from oncekeeper.cli.output import BadUsage, CliError
from oncekeeper.dedup.ids import parse_id
from oncekeeper.text.lists import items_in

SEARCH_S = 10.0
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_FILTER = re.compile(r"(state|handler|queue|error|cause|since|until):(?=\S)")
Page = dict[str, Any]


def search_text(words: list[str]) -> str:
    """Joins the words of a command line. One that has spaces stays one term, as the shell's quotes meant it.

    Raises BadUsage for a filter of the console's search box. A node would look for an argument of that name."""
    for word in words:
        if named := _FILTER.match(word):
            value = shlex.quote(word[named.end() :])
            raise BadUsage(
                f"to filter by {named[1]}, write --{named[1]} {value}; "
                f"to search for an argument of that name, write {shlex.quote('.' + word)}"
            )

    def term(word: str) -> str:
        if '"' in word or not re.search(r"\s", word):
            return word
        name = re.match(r"(?:[^\s:]+:)?", word)[0]  # type: ignore[index]
        return name + '"' + word.removeprefix(name).replace("\\", "\\\\") + '"'

    return " ".join(map(term, words))


def found_tasks(api: Api, limit: int, after: str | None, **query: object) -> Page:
    """Returns up to ``limit`` tasks as one page."""
    pages = _pages(api, limit, after, query)
    found = next(pages)
    for page in pages:
        found = page | {
            "tasks": list({row["id"]: row for row in found["tasks"] + page["tasks"]}.values()),
            "unreachable": sorted({*found["unreachable"], *page["unreachable"]}),
            "faults": found.get("faults", {}) | page.get("faults", {}),
            "stale": found.get("stale", False) or page.get("stale", False),
        }
    return found


def _pages(api: Api, limit: int, after: str | None, query: dict[str, object]) -> Iterator[Page]:
    """A node looks only at some tasks for each request, so a page with a filter may be short although more tasks
    match. Then this asks again, for up to SEARCH_S."""
    deadline = time.monotonic() + SEARCH_S
    while True:
        try:
            page = api.get("/v1/tasks", limit=limit, after=after, **query)
        except CliError as error:
            field = error.details.get("field")
            if "unknown parameter" not in str(error) or field not in ("arguments", "text", "key"):
                raise
            if field != "arguments":
                raise CliError(
                    "a node of an earlier release has answered: it cannot search by text or key"
                ) from None
            query = query | {"arguments": None}
            page = api.get("/v1/tasks", limit=limit, after=after, **query)
        yield page
        limit -= len(page["tasks"])
        if limit <= 0 or page.get("next") in (None, after) or time.monotonic() > deadline:
            return
        after = page["next"]


def is_task_id(given: object) -> bool:
    try:
        parse_id(given if isinstance(given, str) else "")
    except ValueError:
        return False
    return True


def task_named(api: Api, name: str) -> str:
    """Returns the id of the task with this key, or of the newest with this Celery id. Raises CliError."""
    return _task_named(api, name, lambda: next((str(row["id"]) for row in _with_celery_id(api, name)), None))


def _task_named(api: Api, name: str, of_celery: Callable[[], str | None]) -> str:
    key = name.removeprefix("key:")
    page = Page()
    is_uuid = _UUID.fullmatch(name) is not None
    if is_uuid and (found := of_celery()):
        return found
    for page in _pages(api, 1000, None, {"key": key}) if key else ():
        if len(page["tasks"]) > 1:
            each = ", ".join(f"{row['id']} (queue {row['queue']})" for row in page["tasks"])
            raise CliError(f"several queues have a task with the key {key!r}; give one of these ids: {each}")
        if page["tasks"]:
            return str(page["tasks"][0]["id"])
    if key == name and not is_uuid and (found := of_celery()):  # a sender may choose any text as Celery's id
        return found
    reach = page.get("searched", {}).get("summary", "")
    what = "the key or Celery id" if is_uuid else "the key"
    raise CliError(
        f"found no task with {what} {key!r}, which is not a task id either. {reach} "
        f"To search the arguments, too: oncekeeper task list {shlex.quote(key)}"
    )


def tasks_to_change(words: list[str], cluster: str | None) -> list[str]:
    """As ``task_ids_in``, but a word may also be a key or a Celery id. Raises CliError."""
    words = [word.rstrip("\r\n") for word in words]  # as from a file with CRLF
    ids = {}
    if names := [*filter(_is_name, words)]:
        api = connect(cluster)
        ids = {name: _task_named(api, name, partial(_only_task_of, api, name)) for name in names}
    return task_ids_in([ids.get(word, word) for word in words])


def _is_name(word: str) -> bool:
    """A list of ids is no name, and neither are digits that were meant as an id."""
    return word != "-" and not all(is_task_id(each) or each.isdigit() for each in items_in(word))


def _only_task_of(api: Api, celery_id: str) -> str | None:
    states = {str(row["id"]): row["state"] for row in _with_celery_id(api, celery_id)}
    # The tries before one of Celery's retries are executed, and no command changes such a task.
    ids = [each for each, state in states.items() if state != "executed"] or list(states)[:1]
    if len(ids) > 1:
        raise CliError(
            f"several tasks have the Celery id {celery_id}; give one of these ids: {', '.join(ids)}"
        )
    return ids[0] if ids else None


def _with_celery_id(api: Api, name: str) -> Iterator[Page]:
    """Yields the newest task first. Celery's retries have the same id."""
    escaped = re.sub(r'["\\]', r"\\\g<0>", name)
    for page in _pages(api, 1000, None, {"text": f'id:"{escaped}"'}):
        for row in page["tasks"]:
            is_celerys = (row["handler"] or "").startswith("celery.") and row["queue"] != "celery.oncekeeper"
            if is_celerys and (api.get(f"/v1/tasks/{row['id']}").get("body") or {}).get("id") == name:
                yield row
