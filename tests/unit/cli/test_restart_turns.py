"""When a machine may restart its nodes, and what becomes of full log files."""

from __future__ import annotations

import subprocess
import sys

import pytest

from oncekeeper.cli import turns
from oncekeeper.cli.logs import TailedLog
from oncekeeper.cli.turns import keeps_majority, restart_turn
from oncekeeper.node.cluster import log_files
from oncekeeper.node.cluster.directory import create
from oncekeeper.node.cluster.locks import RESTART_LOCK, is_held


@pytest.fixture
def cluster(tmp_path):
    return create(
        tmp_path / "data", nodes=4, voters=3, app="a:app", app_dir=tmp_path, tls=False, http_tls=False
    )


@pytest.mark.parametrize(
    ("restarted", "down", "may"),
    [("n1", "n4", True), ("n1", "n2", False), ("n4", "n2", True), ("n2", "n2", True)],
)
def test_a_node_that_is_down_matters_only_if_its_vote_is_needed(cluster, restarted, down, may):
    assert keeps_majority(cluster, [restarted], cluster.peers.keys() - {down}) is may


@pytest.mark.parametrize(
    ("other", "announced"), [("n1", [True, False, False, True]), ("n3", [True, True, True])]
)
def test_of_two_restarts_at_once_that_of_the_higher_name_gives_way(cluster, monkeypatch, other, announced):
    monkeypatch.setattr(turns, "POLL_S", 0)
    lock = cluster.node_dir("n2") / RESTART_LOCK
    states = iter([{"up": True, "restarts": True}, {"up": False}])
    seen = []

    def look():
        seen.append(is_held(lock))
        return [
            {"node": other, **next(states, {"up": True})},
            {"node": "n2", "up": True, "restarts": seen[-1]},
        ]

    with restart_turn(cluster, ["n2"], look, 60):
        assert (seen, is_held(lock)) == (announced, True)
    assert not is_held(lock)


WRITER = """
import sys
from pathlib import Path
from oncekeeper.node.cluster import log_files
log_files.FILE_BYTES_MAX = 30
for number in range(100, 145):
    print(number, file=(sys.stdout, sys.stderr)[number % 2], flush=True)
    log_files.rotate_own(Path(sys.argv[1]))
"""


def test_a_process_keeps_its_newest_lines_in_a_few_files(tmp_path):
    path = tmp_path / "node.log"
    with path.open("ab") as out:
        subprocess.run([sys.executable, "-c", WRITER, path], stdout=out, stderr=out, check=True)
    files = sorted(tmp_path.iterdir(), reverse=True)
    assert [each.name for each in files] == ["node.log.3", "node.log.2", "node.log.1", "node.log"]
    assert [int(line) for each in files for line in each.read_text().split()] == list(range(116, 145))


def test_a_reader_follows_a_log_into_its_next_file(tmp_path, monkeypatch):
    monkeypatch.setattr(log_files, "FILE_BYTES_MAX", 1)
    (path := tmp_path / "node.log").write_text("a\n")
    tailed = TailedLog(path)
    lines = tailed.read()
    with path.open("a") as former:
        log_files.rotate(path)
        lines += tailed.read()
        former.write("b\n")
    path.write_text("c\n")
    assert [line["message"] for line in lines + tailed.read()] == ["a", "b", "c"]
