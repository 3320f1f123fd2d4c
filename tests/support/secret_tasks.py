"""A cluster that encrypts its tasks, and a search for what they are about in every file that it leaves."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.places import place_options, remote_workers

APP = """
from oncekeeper import App, InDoubt, workflows

app = App("secret", absent_after=0, retries=0)


@app.task(keep_result=True)
def echo(text: str) -> str:
    return text


@app.task
def fail(text: str) -> None:
    raise ValueError(text[::-1])  # the cause of a failure leaves arguments out, but not this


@app.task(on_doubt="check")
def doubt(text: str) -> None:
    raise InDoubt(text)


@doubt.check
def ask(text: str) -> bool:
    raise OSError(f"nobody knows {text}")


@app.workflow
def flow(text: str) -> str:
    workflows.emit(echo(text))
    return workflows.receive("go")
"""
MARKER = "xq7-marker-zk3"


BODY = f'{{"text": "{MARKER}"}}'


def no_file_shows_a_task(
    folder: Path, options: Sequence[str] = (), others: Iterable[Path] = (), is_remote: bool = False
) -> None:
    """Runs tasks of all kinds on a new cluster with these options. In between it changes the key, and restarts the
    cluster. Fails if a task cannot be read then, or if a file of the cluster or in ``others`` shows one.

    ``is_remote``: a remote worker, which has no keys, runs the tasks."""

    environment = {"ONCEKEEPER_CHECK_WAIT_MS": "0"}  # a check that fails is not asked again

    def call(*arguments: str, expect: int = 0) -> Any:
        with patch.dict(os.environ, environment):
            return oncekeeper(folder, *arguments, expect=expect)

    def submit(handler: str, *more: str) -> str:
        return str(call("submit", f"secret.{handler}", "--body", BODY, *more)["ids"][0])

    def shown(task: str) -> dict[str, Any]:
        return dict(call("task", "show", task))

    def node() -> dict[str, Any]:
        return dict(call("nodes")["nodes"][0])  # without most fields if it is too busy to answer

    def ended(task: str, state: str) -> None:
        eventually(f"task {task} is {state}", lambda: shown(task)["state"] == state)

    (folder / "secret.py").write_text(APP)
    old = call("keys", "new", "ring")["key"]
    up = "cluster", "up", "--detach"
    call(*up, "--nodes", "1", *place_options("secret:app", is_remote), "--keys", "file:ring", *options)
    with ExitStack() as stack:
        stack.callback(call, "cluster", "down")
        stack.enter_context(remote_workers(folder, "secret:app", int(is_remote)))
        call("schedule", "put", "often", "--handler", "secret.echo", "--every", "1s", "--body", BODY)
        first = submit("echo")
        failed = submit("fail")
        submit("echo", "--key", MARKER)
        delayed = submit("echo", "--delay", "1h")
        run = submit("flow", "--key", f"run {MARKER}")
        doubt = submit("doubt")
        eventually("the failed check leaves the task to a person", lambda: shown(doubt)["held"])
        assert f"nobody knows {MARKER}" in shown(doubt)["aside"]["reason"]
        ended(failed, "dead")
        ended(first, "executed")

        new = call("keys", "new", "ring")["key"]
        eventually("the node has the new key", lambda: new in node().get("keys", ()))
        call("keys", "use", new)
        eventually("the node encrypts with it", lambda: node().get("encrypts") == new)
        later = submit("echo")
        ended(later, "executed")
        assert call("submit", "secret.echo", "--body", BODY, "--key", MARKER)["duplicates"] == 1
        assert "still needed by" in call("keys", "drop", old, expect=1)["error"]

        call("cluster", "down")
        call(*up)
        call("task", "reschedule", delayed, "--delay", "0s")
        ended(delayed, "executed")
        call("workflow", "send", run, "go", f'"{MARKER}"')
        eventually("the run has ended", lambda: call("workflow", "show", run)["result"] == MARKER)
        assert [each["id"] for each in call("workflow", "list", MARKER)["runs"]] == [run]
        for task in (first, delayed, later):
            told = shown(task)
            assert told["attempts"][-1]["result"] == MARKER
            assert told["body"] in ({"text": MARKER}, None), "Kafka does not find tasks that have ended"
        assert [each["id"] for each in call("task", "list", "--error", MARKER[::-1])["tasks"]] == [failed]
        found = {row["id"]: row for row in call("task", "list", f"text:{MARKER}", "--limit", "1000")["tasks"]}
        assert {first, failed, delayed, doubt, later} <= found.keys()
        assert MARKER in found[first]["arguments"]
        assert call("task", "show", MARKER)["id"] == call("task", "list", "--key", MARKER)["tasks"][0]["id"]
        call("task", "retry", failed)
        eventually("the dead letter runs again", lambda: len(shown(failed)["attempts"]) == 2)
        assert call("schedule", "list")["schedules"][0]["body"] == {"text": MARKER}
    for place in (folder / "oncekeeper-data", *others):
        files = dict(_files(place))
        assert any(b"secret.echo" in content for content in files.values()), (
            "tasks are there, and can be found"
        )
        texts = MARKER.encode(), MARKER[::-1].encode()
        assert [name for name, content in files.items() if any(text in content for text in texts)] == []


def _files(place: Path) -> Iterator[tuple[str, bytes]]:
    """Yields each file with its content. A broker may delete files meanwhile."""
    for folder, _, names in os.walk(place):
        for name in names:
            with suppress(FileNotFoundError):
                file = Path(folder, name)
                if file.is_file():
                    yield str(file), file.read_bytes()
