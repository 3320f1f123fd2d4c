"""A task log that another package adds by an entry point."""

import os
from pathlib import Path

import pytest

from oncekeeper.errors import LogUnusable
from oncekeeper.log.embedded.file import log_path
from oncekeeper.log.plugins import LogAddress, open_place
from oncekeeper.node.cluster.settings import ConfigError, check_log
from tests.support.log_suite import run
from tests.support.real_cluster import RealCluster


@pytest.fixture(autouse=True)
def installed(tmp_path, monkeypatch):
    (info := tmp_path / "site" / "shelf-1.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text("Name: shelf\nVersion: 1\n")
    entries = "".join(f"{name} = tests.support.shelf_log:{name}\n" for name in ("shelf", "half", "far"))
    (info / "entry_points.txt").write_text(f"[oncekeeper.logs]\n{entries}")
    monkeypatch.syspath_prepend(info.parent)
    monkeypatch.setenv(
        "PYTHONPATH", f"{info.parent}{os.pathsep}{Path(__file__).parents[2]}", prepend=os.pathsep
    )


def test_a_node_runs_plain_delayed_and_dependent_tasks_from_a_plugins_log(tmp_path):
    app = "tests.support.urgent_app:app"
    with RealCluster(tmp_path, nodes=1, app=app, log_settings={"log": "shelf:"}) as cluster:
        cluster.start()
        cluster.wait_up()
        delayed = cluster.client.submit("urgent.note", {"name": "delayed"}, delay="1h")
        last = cluster.client.submit("urgent.note", {"name": "last"}, after=delayed)
        for _ in range(2):
            cluster.client.submit("urgent.note", {"name": "first"}, key="once").result(60)
        assert delayed.status() == "delayed"
        delayed.reschedule(delay=0)
        last.result(60)
        assert (cluster.home / "order").read_text().split() == ["first", "delayed", "last"]
        assert not log_path(cluster.cluster.dir).exists()


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("shelf:delays,kept_results", "log='shelf' cannot be used: its TaskLog lacks delays, kept_results$"),
        ("shelf:defer", "its WaitStore lacks defer$"),
        ("half:", "its LogPlugin lacks check, group$"),
        ("far:", "its LogPlugin lacks news or delays$"),
        ("shelv:", "there are: embedded, far, half, kafka, postgresql, shelf"),
    ],
)
def test_a_missing_part_is_named_when_the_log_is_opened(tmp_path, url, said):
    with pytest.raises(LogUnusable, match=said):
        open_place(LogAddress(url=url, directory=tmp_path), create=True)


def test_a_log_that_was_written_for_an_earlier_release_gets_the_newer_methods(tmp_path):
    log = open_place(LogAddress(url="shelf:append_new,look_up", directory=tmp_path), create=True)
    appended, known = log.append_new([run(1, 2)])
    assert (sum(each.count for each in appended), known, log.look_up(1)) == (2, None, None)
    log.close()


def test_a_plugin_that_does_not_encrypt_is_refused_in_a_cluster_with_keys(tmp_path):
    with pytest.raises(ConfigError, match="log='shelf' cannot encrypt tasks"):
        check_log(LogAddress(url="shelf:", directory=tmp_path, encryption_keys="env:KEYS"))
