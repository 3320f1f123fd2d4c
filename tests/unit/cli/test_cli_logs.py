"""`oncekeeper logs` shows what nodes write, while they write it."""

from __future__ import annotations

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from oncekeeper.cli import logs
from oncekeeper.cli.dev import data_directory
from oncekeeper.cli.logs import TailedLog, merged, printer
from oncekeeper.cli.output import CliError
from oncekeeper.node.cluster.directory import create, open_cluster


def line(second: int, text: str) -> str:
    return json.dumps({"time": f"2026-01-01T10:00:{second:02}.000Z", "message": text}) + "\n"


def messages(*files: TailedLog) -> list[str]:
    return [each["message"] for each in merged(files)]


def test_lines_of_several_nodes_are_in_the_order_of_their_times(tmp_path: Path) -> None:
    one = tmp_path / "one"
    two = tmp_path / "two"
    one.write_text(line(1, "a") + "Segmentation fault\n" + line(4, "d"))
    two.write_text(line(2, "b") + line(3, "c"))
    assert messages(TailedLog(one), TailedLog(two)) == ["a", "Segmentation fault", "b", "c", "d"]


def test_half_a_line_is_shown_when_it_is_whole_and_an_emptied_file_is_read_again(tmp_path: Path) -> None:
    path = tmp_path / "node.log"
    file = TailedLog(path)
    assert messages(file) == []
    with path.open("w") as out:
        out.write(line(1, "whole") + line(2, "later")[:20])
        out.flush()
        assert messages(file) == ["whole"]
        out.write(line(2, "later")[20:])
        out.flush()
        assert messages(file) == ["later"]
    os.truncate(path, 0)
    with path.open("a") as out:
        out.write(line(3, "new"))
    assert messages(file) == ["new"]


def test_only_the_end_of_a_large_file_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "node.log"
    path.write_text("".join(line(1, f"m{n}") for n in range(100)))
    monkeypatch.setattr(logs, "EARLIER_BYTES_MAX", len(line(1, "m99")) * 3 - 5)
    assert messages(TailedLog(path)) == ["m98", "m99"]


def test_brackets_and_errors_are_shown_as_they_are(capsys: pytest.CaptureFixture[str]) -> None:
    about = {"task": "7", "handler": "shop.mail", "level": "warning", "exception": "Traceback\nValueError"}
    printer(False, names_nodes=False)({"message": "[red]is no colour[/red]", **about})
    assert capsys.readouterr().out == "shop.mail 7 [red]is no colour[/red]\n    Traceback\n    ValueError\n"


def test_dev_does_not_touch_the_data_of_a_cluster(tmp_path: Path) -> None:
    create(tmp_path / "data", nodes=1, app="mini:app", app_dir=tmp_path, tls=False, http_tls=False)
    with (
        pytest.raises(CliError, match="has the tasks of a cluster"),
        data_directory(tmp_path / "data", "m:a", tmp_path),
    ):
        pass
    assert (tmp_path / "data" / "cluster.json").exists()


def test_a_line_about_a_task_without_a_handler_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    printer(False, names_nodes=False)({"task": "k17", "message": "is dead"})
    assert capsys.readouterr().out == "k17 is dead\n"


def test_the_lines_of_a_task_are_found_by_its_id_and_by_its_key(tmp_path, monkeypatch, capsys) -> None:
    create(tmp_path / "data", nodes=1, app="mini:app", app_dir=tmp_path, tls=False, http_tls=False)
    cluster = open_cluster(tmp_path / "data")
    path = cluster.node_dir(next(iter(cluster.here))) / "node.log"
    task = "k" + "1" * 32
    path.parent.mkdir(exist_ok=True, parents=True)
    path.write_text("".join(json.dumps({"task": each, "message": "ran"}) + "\n" for each in (task, "7")))
    api = SimpleNamespace(get=lambda path, key, **_: {"tasks": [{"id": task}] * (key == "order-1")})
    monkeypatch.setattr(logs, "connect", lambda directory: api)
    for name in (task, "key:order-1"):
        logs.logs(task=name, dir=str(cluster.dir))
        assert capsys.readouterr().out == f"{task} ran\n"
    with pytest.raises(CliError, match="found no task with the key 'order-2'"):
        logs.logs(task="key:order-2", dir=str(cluster.dir))
