"""Every import is declared, and a library that is older than its declaration is refused by name."""

import sqlite3
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from oncekeeper.host.libraries import CORE, LOWEST, TooOld, require, require_sqlite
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
    known |= {"oncekeeper", "annotationlib", *sys.stdlib_module_names}  # annotationlib is in Python 3.14
    found = [each for path in sources(ROOT) for each in imports(path, ROOT)]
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
        "this needs sqlalchemy 2.0 or newer (this Python has 1.4.54) and jpype1 1.5 or newer "
        '(this Python has 1.4.1): pip install "sqlalchemy>=2.0" "jpype1>=1.5"'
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
