"""What commands tell a monitor, and what they keep out of logs."""

from __future__ import annotations

import os
import pty

import pytest

from oncekeeper.cli import console
from oncekeeper.cli.program import run
from oncekeeper.node.cluster.directory import create
from tests.support.cli_server import serving

NEED = {"title": "1 dead letter", "since": None, "command": "oncekeeper task list", "detail": ""}


@pytest.mark.parametrize(
    ("answer", "plain", "checked"),
    [
        ((200, {"needs": []}), 0, 0),
        ((200, {"needs": [NEED]}), 0, 6),
        ((401, {"error": "wrong token"}), 1, 3),
        ((503, {"error": "it stops"}), 3, 3),
    ],
)
def test_a_check_tells_a_need_from_not_knowing(answer, plain, checked, monkeypatch):
    monkeypatch.setenv("ONCEKEEPER_TOKEN", "t0ken")
    with serving({"GET /v1/attention": answer}) as server:
        asked = ["attention", "--cluster", server.url]
        codes = [run([*asked, *more]) for more in ([], ["--check"], ["--check", "--json"])]
    assert codes == [plain, checked, checked]


@pytest.mark.parametrize(
    ("words", "has_link"),
    [
        ("--settings console.toml", False),
        ("--settings console.toml --json", False),
        ("--url https://ops.example.com/", False),
        ("--url https://ops.example.com/ --link", True),
        ("--settings console.toml --for ann", True),
        ("", True),
    ],
)
def test_a_service_prints_no_link_unless_it_is_asked_for_one(words, has_link, tmp_path, monkeypatch, capsys):
    folder = create(tmp_path / "data", nodes=1, app="shop:app", app_dir=tmp_path).dir
    (tmp_path / "console.toml").touch(0o600)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        console, "_run", lambda api, listen, url, settings, ready: ready("http://127.0.0.1:1/")
    )
    assert run(["console", "--cluster", str(folder), *words.split()]) == 0
    assert ("/login/" in "".join(capsys.readouterr())) == has_link


def test_a_cluster_that_starts_prints_its_link_only_to_a_terminal(tmp_path, monkeypatch):
    folder = create(tmp_path / "data", nodes=1, app="shop:app", app_dir=tmp_path).dir
    monkeypatch.setattr(console, "running_url", lambda directory: "http://127.0.0.1:1/")
    screen, terminal = pty.openpty()
    with open(screen), open(terminal, "w") as shown, open(os.devnull, "w") as logged:
        assert ["/login/" in console.link_or_address(folder, each) for each in (shown, logged)] == [
            True,
            False,
        ]
