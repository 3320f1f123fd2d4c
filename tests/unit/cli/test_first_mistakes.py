"""Each usual first mistake gets a message that names the remedy."""

from __future__ import annotations

import os
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from oncekeeper import App, Client, ClusterUnreachable, Handle, NoCluster
from oncekeeper.cli import clusters
from oncekeeper.cli.api import connect
from oncekeeper.cli.changed_code import changed_code, keep_loaded
from oncekeeper.cli.output import BadUsage
from oncekeeper.cli.preparing import app_named, check_application
from oncekeeper.node.cluster.directory import create, open_cluster
from oncekeeper.node.cluster.locks import Locked, hold_lock
from oncekeeper.text.hints import RESTART, not_registered
from tests.support.cli_shop import oncekeeper, write_app


def send() -> None: ...


@pytest.fixture
def stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The data directory of a cluster that does not run, above the current folder."""
    monkeypatch.delenv("ONCEKEEPER_CLUSTER", raising=False)
    (tmp_path / "below").mkdir()
    monkeypatch.chdir(tmp_path / "below")
    return create(
        tmp_path / "oncekeeper-data", nodes=3, app="m:a", app_dir=tmp_path, tls=False, http_tls=False
    ).dir


def test_a_command_in_a_subfolder_finds_the_cluster_and_says_that_it_is_stopped(stopped: Path) -> None:
    assert oncekeeper(Path.cwd(), "status", expect=3) == {
        "error": f"the cluster in {stopped} is stopped. To start it: oncekeeper cluster up"
    }


def test_a_cluster_whose_supervisor_runs_is_not_called_stopped(stopped: Path) -> None:
    with (
        hold_lock(stopped / "supervisor.lock", "a supervisor"),
        closing(Client(str(stopped))) as client,
        pytest.raises(ClusterUnreachable, match=r"its supervisor runs: ask again.*cluster start NODE"),
    ):
        client.request("GET", "/v1/status")


def test_cluster_up_names_the_command_that_starts_a_stopped_node(stopped: Path) -> None:
    cluster = open_cluster(stopped)
    with (
        hold_lock(cluster.supervisor_lock, "a supervisor"),
        hold_lock(cluster.node_lock("n2"), "a node"),
        hold_lock(cluster.node_lock("n3"), "a node"),
        pytest.raises(Locked, match=r"\)\. n1 is down: oncekeeper cluster start n1\. To load new code"),
    ):
        clusters.up(dir=stopped)


def test_a_program_in_a_subfolder_is_only_told_of_the_cluster_above(stopped: Path) -> None:
    with pytest.raises(NoCluster, match=f"or set ONCEKEEPER_CLUSTER={stopped}$"):
        Client()


def test_the_cluster_of_another_user_above_is_not_used(
    stopped: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.geteuid", lambda: stopped.stat().st_uid + 1)
    assert (
        "below/oncekeeper-data/cluster.json does not exist"
        in oncekeeper(Path.cwd(), "status", expect=3)["error"]
    )


def test_habits_from_celery_and_typing_errors_are_told_what_to_write(
    capsys: pytest.CaptureFixture[str],
) -> None:
    app: Any = App("shop")
    task = app.task(send)
    mistakes = {
        "shop.send: max_retries is no option; write retries=": lambda: app.task(max_retries=3)(send),
        "shop.send: retrys is no option; did you mean retries?": lambda: app.task(retrys=3)(send),
        "shop.send: countdown is no option; write delay=": lambda: task.options(countdown=5),
        "<Task shop.send> has no delay: call submit(...) with the same arguments": lambda: task.delay(),
        "<Handle 7> has no get: call result()": lambda: Handle(app, 7).get(),
        "'SyncTask' object has no attribute 'colour'": lambda: task.colour,
    }
    for text, mistake in mistakes.items():
        with pytest.raises((TypeError, AttributeError)) as raised:
            mistake()
        sys.__excepthook__(raised.type, raised.value, raised.tb)  # it may add a suggestion of Python's
        assert capsys.readouterr().err.endswith(f"Error: {text}\n")


@pytest.mark.parametrize(("typed", "question"), [("send", " Did you mean shop.send?"), ("shop.pay", "")])
def test_an_unknown_handler_suggests_a_similar_one_and_a_restart(typed: str, question: str) -> None:
    assert not_registered(typed, ["shop.send"]).endswith(f"has: shop.send.{question} {RESTART}")


def test_an_application_may_be_named_by_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "src/shop").mkdir(parents=True)
    for file in ("letters.py", "src/shop/__init__.py", "src/shop/tasks.py"):
        (tmp_path / file).touch()
    for typed in ("letters", "letters.py", "./letters.py:app", "letters:app"):
        assert app_named(typed, None) == ("letters:app", None)
    assert app_named("src/shop/tasks.py:main", None) == ("shop.tasks:main", tmp_path / "src")
    with pytest.raises(BadUsage, match="there is no file"):
        app_named("leters.py", None)


def test_changed_code_is_named_until_the_nodes_are_restarted(
    stopped: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_app(stopped.parent)
    (stopped.parent / "other.py").touch()
    api = connect(stopped)
    monkeypatch.setattr(api, "get", lambda path: {"code": ""})
    keep_loaded(stopped, check_application("mini:app", stopped.parent))
    later = (time.time() + 5,) * 2
    os.utime(stopped.parent / "other.py", later)
    assert changed_code(api) == ""
    os.utime(stopped.parent / "mini.py", later)
    assert changed_code(api).startswith("mini.py changed after the nodes started")
    monkeypatch.setattr(api, "get", lambda path: {"code": "mini-1.0 (3)"})
    assert changed_code(api) == ""
