"""Every import is declared, and a library that is older than its declaration is refused by name."""

import ast
import json
import re
import runpy
import sqlite3
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from oncekeeper import LogUnusable
from oncekeeper.cli import main
from oncekeeper.cli.program import run
from oncekeeper.host.libraries import CORE, LOWEST, TooOld, require, require_sqlite
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.plugins import plugin_of
from oncekeeper.node import __main__ as node
from tests.support.imports import imports, sources

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = {name: lines for name, lines in PROJECT["optional-dependencies"].items() if name != "test"}
OF_EXTRAS = [line for lines in EXTRAS.values() for line in lines]
MODULES = {"jpype1": "jpype", "opentelemetry-api": "opentelemetry", "toxiproxy-python": "toxiproxy"}


def bounds(lines):
    return {each.name: bound.version for each in map(Requirement, lines) for bound in each.specifier}


def test_every_import_is_declared_as_a_dependency_or_in_an_extra_for_users():
    names = {Requirement(line).name for line in PROJECT["dependencies"] + OF_EXTRAS}
    known = {MODULES.get(name, name.replace("-", "_")) for name in names}
    known |= {"oncekeeper", *sys.stdlib_module_names}
    known |= {"notes", "procrastinate"}  # chaos/bench/busy/peers.py runs in the Python of other systems
    # Parsing all files would take seconds.
    named = re.compile(r"""^ *(?:from|import) (\w+)|(?:import_module|__import__)\(["'](\w+)""", re.MULTILINE)
    likely = [
        path for path in sources(ROOT) if {*map("".join, named.findall(path.read_text("utf-8")))} - known
    ]
    found = [each for path in likely for each in imports(path, ROOT)]
    assert [str(each) for each in found if each.top not in known] == []


def test_the_refused_versions_are_those_that_the_package_excludes():
    assert bounds(PROJECT["dependencies"]) == CORE
    assert LOWEST.items() <= bounds(PROJECT["dependencies"] + OF_EXTRAS).items()


def test_everybody_gets_sqlalchemy_and_only_the_extra_asks_for_version_2():
    (core,) = [each for each in map(Requirement, PROJECT["dependencies"]) if each.name == "sqlalchemy"]
    (extra,) = map(Requirement, EXTRAS["sql"])
    assert [each.specifier.contains("1.3.24") for each in (core, extra)] == [True, False]


@pytest.fixture
def install(tmp_path, monkeypatch):
    def install(module, *records):
        (tmp_path / module).mkdir()
        (tmp_path / module / "__init__.py").write_text("raise AssertionError('it must not be imported')")
        for record in records:
            (tmp_path / record).mkdir()
        monkeypatch.delitem(sys.modules, module, raising=False)
        monkeypatch.syspath_prepend(tmp_path)

    return install


def test_all_old_libraries_are_named_at_once(install):
    install("sqlalchemy", "SQLAlchemy-1.4.54.dist-info")
    install("jpype", "JPype1-1.4.1-py3.11.egg-info")
    with pytest.raises(TooOld) as refused:
        require("sqlalchemy", "msgspec", "jpype1", by="this")
    assert str(refused.value) == (
        "this needs sqlalchemy 2.0.41 or newer (this Python has 1.4.54) and jpype1 1.8.1 or newer "
        '(this Python has 1.4.1): pip install "sqlalchemy>=2.0.41" "jpype1>=1.8.1"'
    )


@pytest.mark.parametrize(
    ("records", "refused"),
    [
        (["django-4.2.30.dist-info"], True),
        (["Django-5.1.post1.dist-info"], True),
        (["django-5.2.dist-info"], False),
        (["django-5.2rc1.dist-info"], False),
        (["django-5.10.0+local.dist-info"], False),
        (["django-4.2.dist-info", "django-6.0.dist-info"], False),  # an upgrade has left the old record
        (["django_tasks-0.1.dist-info"], False),  # a copy of Django without a record
    ],
)
def test_the_version_is_that_of_the_library_that_would_be_imported(install, records, refused):
    install("django", *records)
    try:
        require("django")
    except TooOld:
        assert refused
    else:
        assert not refused


def test_an_sqlite_before_that_of_rhel_9_is_refused(monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.34.0")
    require_sqlite()
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.26.0")
    with pytest.raises(TooOld, match=r"needs SQLite 3.34 or newer \(this Python has 3.26.0\)"):
        require_sqlite()


@pytest.mark.parametrize("command", ["cluster up", "cluster upgrade", "dev shop:app", "worker shop:app"])
def test_nothing_is_started_or_stopped_with_an_old_library(monkeypatch, tmp_path, capsys, command):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(LOWEST, "aiohttp", "99")
    assert run(command.split()) == 1
    assert "needs aiohttp 99 or newer" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_neither_a_node_nor_the_test_kit_starts_on_an_old_sqlite(monkeypatch, capsys):
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.26.0")
    assert node.main(["--config", "n1.toml"]) == 2  # its supervisor does not try again
    assert "needs SQLite 3.34" in capsys.readouterr().err
    with pytest.raises(TooOld):
        MemoryLog()


def test_an_old_typer_is_named_also_to_a_script(monkeypatch, capsys):
    monkeypatch.setitem(LOWEST, "typer", "99")
    monkeypatch.setattr(sys, "argv", ["oncekeeper", "status", "--json"])
    with pytest.raises(SystemExit, match="error: Oncekeeper needs typer 99"):
        main()
    assert "needs typer 99" in json.loads(capsys.readouterr().out)["error"]


@pytest.mark.parametrize(("log", "driver"), [("kafka", "confluent-kafka"), ("postgresql", "psycopg")])
def test_a_log_names_its_old_driver(monkeypatch, log, driver):
    monkeypatch.setitem(LOWEST, driver, "99")
    monkeypatch.delitem(sys.modules, f"oncekeeper.log.{log}.plugin", raising=False)
    with pytest.raises(LogUnusable, match=f"needs {driver} 99 or newer"):
        plugin_of(f"{log}://127.0.0.1/shop")


NEWER_SQL = re.compile(
    r"ON CONFLICT DO UPDATE|\bRETURNING\b|DROP COLUMN|MATERIALIZED|\) STRICT|, STRICT|->>|DISTINCT FROM"
    r"|(RIGHT|FULL)( OUTER)? JOIN|\b(unixepoch|unhex|octet_length|concat|concat_ws|string_agg|timediff)\("
)
"""What SQLite has learned since 3.34. tests/cluster/test_lowest_versions.py runs the real one."""


def test_no_statement_for_sqlite_needs_more_than_its_lowest_version():
    ours = ("console/", "node/history/", "oncekeeper/log/")
    files = [path for path in sources(ROOT) if str(path.relative_to(ROOT)).startswith(ours)]
    found = [
        f"{path.name}:{each.lineno} has {newer[0]}"
        for path in files
        if "postgres" not in str(path.relative_to(ROOT))
        for each in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(each, ast.Constant) and (newer := NEWER_SQL.search(str(each.value)))
    ]
    assert found == []


@pytest.mark.parametrize(
    ("file", "library"), [("django/__init__.py", "django"), ("celery/transport.py", "celery")]
)
def test_an_adapter_names_its_old_framework_when_it_is_imported(monkeypatch, file, library):
    monkeypatch.setitem(LOWEST, library, "99")
    with pytest.raises(TooOld, match=f"needs {library} 99 or newer"):
        runpy.run_path(str(ROOT / "oncekeeper" / file))
