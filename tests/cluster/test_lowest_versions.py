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
from tests.support.releases import TODAY, Installation, build_wheel

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

MAIN_PATHS = {
    "commands": "unit/cli/test_cli.py unit/cli/test_cli_for_people.py unit/cli/test_cli_deploy.py",
    "values": "unit/oncekeeper/conversion unit/oncekeeper/message unit/oncekeeper/encryption",
    "library": "unit/oncekeeper/test_app.py unit/oncekeeper/test_schedule_times.py unit/oncekeeper/test_tracing.py",
    "test kit": "unit/chaos/test_pytest_plugin.py unit/chaos/test_pytest_plugin_crashes.py",
    "sqlite": "contract/test_history.py contract/test_history_sums.py contract/test_delayed_embedded.py "
    "contract/test_delays_index.py contract/test_http_search.py",
    "sqlalchemy": "contract/test_checks_sql.py contract/test_outbox.py",
    "console": "contract/test_console.py contract/test_console_sign_in.py",
    "java": "contract/test_workers_java.py",
    "celery": "unit/oncekeeper/test_celery_beat.py unit/oncekeeper/test_celery_transport.py cluster/test_celery.py",
    "celery worker": "cluster/test_celery_worker.py cluster/test_celery_differential.py",
    "django": "contract/test_django.py cluster/test_django_tasks.py",
    # Each of these has real nodes with tasks in every state, and a remote worker.
    "embedded log": "cluster/test_old_data.py",
    "postgresql": "cluster/test_postgres_old_data.py",
    "kafka": "kafka/test_kafka_old_data.py",
}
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


@pytest.mark.parametrize("path", MAIN_PATHS)
def test_a_main_path_passes_its_tests(user: Installation, path: str) -> None:
    files = [f"tests/{each}" for each in MAIN_PATHS[path].split()]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    wanted = " and ".join(f"not ({each})" for each in OF_THE_LIBRARY)
    command = [user.python, "-m", "pytest", "-q", "--tb=short", "-k", wanted, *files]
    if path == "django":
        command += ["-m", ""]  # all its tests on real nodes are nightly ones
    run_program(command, cwd=ROOT, env=environment)
