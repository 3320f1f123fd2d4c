"""The main paths work with the lowest version of each dependency and extra, and with the oldest SQLite."""

from __future__ import annotations

import os
import tomllib
from importlib.metadata import distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from oncekeeper.host.libraries import SQLITE_LOWEST
from tests.support.programs import ROOT, run_program, tool
from tests.support.releases import LAST, TODAY, Installation, build_wheel
from tests.support.searches import first

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

MAIN_PATHS = {
    "library": "unit/oncekeeper/conversion unit/oncekeeper/message unit/oncekeeper/encryption "
    "unit/oncekeeper/test_app.py unit/oncekeeper/test_schedule_times.py unit/oncekeeper/test_tracing.py "
    "unit/cli/test_cli.py unit/cli/test_cli_for_people.py unit/cli/test_cli_deploy.py "
    "unit/chaos/test_pytest_plugin.py",
    "adapters": "contract/test_history.py contract/test_history_sums.py contract/test_delays_index.py "
    "contract/test_http_search.py contract/test_checks_sql.py contract/test_console_sign_in.py",
    "celery": "unit/oncekeeper/test_celery_beat.py unit/oncekeeper/test_celery_transport.py "
    "cluster/test_celery_worker.py",
    "django": "contract/test_django.py",
    # Each of these has real nodes with tasks in every state, and a remote worker.
    "postgresql": "cluster/test_postgres_old_data.py",
    "kafka": "kafka/test_kafka_old_data.py",
}
FURTHER_PATHS = {
    "crash points": "unit/chaos/test_pytest_plugin_crashes.py",
    "more adapters": "contract/test_delayed_embedded.py contract/test_outbox.py contract/test_console.py",
    "hosted celery": "cluster/test_celery.py",
    "django on nodes": "contract/test_django_writes.py cluster/test_django_nodes.py",
    "java": "contract/test_workers_java.py",
    "django.tasks": "cluster/test_django_tasks.py",
    "embedded log": "cluster/test_old_data.py",
}
PATHS = MAIN_PATHS | FURTHER_PATHS
OF_THE_NIGHTLY = {
    "java": "java",
    "django.tasks": "backport",
    "postgresql": f"test_the_tasks and {LAST}",
    "kafka": f"test_the_tasks and {LAST}",
}
"""These paths have only nightly tests, so the words choose among them. The others run those of `make test`."""
OF_THE_LIBRARY = (
    "names_what_is_wrong and frob",  # the wording is that of newer versions of typer
    "imports_none_of_what_it_does_not_need",  # older ones always import rich
)
"""These tests expect something of a library that its lowest version does in another way."""
EACH_HELP = """
import contextlib, io, typer
from oncekeeper.cli.program import build, run
def below(command, words):
    yield words
    for name, each in getattr(command, "commands", {}).items():
        yield from below(each, [*words, name])
for words in below(typer.main.get_command(build()), []):
    with contextlib.redirect_stdout(io.StringIO()) as said:
        assert (run([*words, "--help"]), "Usage" in said.getvalue()) == (0, True), words
    assert run([*words, "--no-such-flag"]) == 2, words
"""


def fetched(what: str) -> Path:
    return Path(tool(f"get-{what}"))


@pytest.fixture(scope="module")
def user(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    folder = tmp_path_factory.mktemp("lowest")
    user = Installation(folder, fetched("lowest"))
    # Not by LD_PRELOAD, which a process may not inherit. The loader takes a library that it has already.
    libraries = [str(fetched("sqlite") / name) for name in ("libsqlite3.so.0", "stubs.so")]
    loads = "; ".join(f"ctypes.CDLL({each!r}, ctypes.RTLD_GLOBAL)" for each in libraries)
    (user.site / "sqlite.pth").write_text(f"import ctypes; {loads}\n")
    user.install(build_wheel(TODAY, folder))
    return user


def test_the_installed_versions_are_the_lowest(user: Installation) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [
        line for name, lines in project["optional-dependencies"].items() if name != "test" for line in lines
    ]
    declared = map(Requirement, project["dependencies"] + extras)
    lowest = {each.name: Version(bound.version) for each in declared for bound in each.specifier}
    found = {
        canonicalize_name(each.name): Version(each.version) for each in distributions(path=[str(user.site)])
    }
    assert {name: found.get(name) for name in lowest} == lowest
    sqlite = user.run(user.python, "-c", "import sqlite3; print(sqlite3.sqlite_version)")
    assert sqlite.startswith(f"{SQLITE_LOWEST}."), "this Python has SQLite built in"


def test_each_command_shows_its_help_and_refuses_a_wrong_flag(user: Installation) -> None:
    user.run(user.python, "-c", EACH_HELP)


@pytest.mark.parametrize("path", first(len(MAIN_PATHS), PATHS))
def test_a_main_path_passes_its_tests(user: Installation, path: str) -> None:
    files = [f"tests/{each}" for each in PATHS[path].split()]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    if path in OF_THE_NIGHTLY:
        chosen = ["-m", "nightly", "-k", OF_THE_NIGHTLY[path]]
    else:
        chosen = ["-k", " and ".join(f"not ({each})" for each in OF_THE_LIBRARY)]
    run_program([user.python, "-m", "pytest", "-q", "--tb=short", *chosen, *files], cwd=ROOT, env=environment)
