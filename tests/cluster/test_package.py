"""The built packages work in an empty environment, beside a project whose modules are named as our folders are."""

from __future__ import annotations

import os
import shutil
import sys
import zipfile
from collections.abc import Iterator
from importlib.metadata import distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from oncekeeper.node.cluster.free_ports import PORTS_VARIABLE
from tests.support.programs import ROOT, run_program

NOT_COPIED = shutil.ignore_patterns(
    ".*", "build", "dist", "*.egg-info", "__pycache__", "node_modules", "oncekeeper-*"
)
LINKED = ("chaos", "cli", "console", "dedup", "node", "raft", "worker")
# setup.py makes these:
FORWARDERS = ("former/", "node/workers/", "api.py", "includes.py", "times.py")

# The user's folders `chaos` and `raft` have no __init__.py. Python takes any folder with one before them, wherever
# it stands on the import path.
IMPORTS = """
import dedup, node, tests
from chaos import mine as chaos
from raft import mine as raft
"""
SHOP = f"""{IMPORTS}
from oncekeeper import App

app = App("shop")


@app.task
def whose() -> list[str]:
    return [module.OWNER for module in (chaos, dedup, node, raft, tests)]
"""
USERS_TEST = f"""{IMPORTS}
import shop


def test_the_users_modules_are_found(oncekeeper_cluster):
    assert [module.OWNER for module in (chaos, dedup, node, raft, tests)] == ["the user"] * 5
    handle = oncekeeper_cluster.submit(shop.whose)
    oncekeeper_cluster.run_until_idle()
    assert handle.result() == ["the user"] * 5
"""


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """A wheel and a source distribution, built from a copy so that no earlier build can add anything.

    The copy is as pip unpacks a zip archive of the repository: its links are text files.
    """
    copy = tmp_path_factory.mktemp("copy") / "oncekeeper"
    shutil.copytree(ROOT, copy, symlinks=True, ignore=NOT_COPIED)
    for folder in LINKED:
        link = copy / "oncekeeper" / folder
        target = str(link.readlink())
        link.unlink()
        link.write_text(target)
    (copy / "oncekeeper-data").mkdir()  # of a cluster that was started there
    (copy / "oncekeeper-data" / "letters.py").write_text("")
    build = "import sys; from setuptools import build_meta as b; print(b.build_wheel('out'), b.build_sdist('out'))"
    names = _run([sys.executable, "-c", build], copy).split()[-2:]
    return {"wheel": copy / "out" / names[0], "sdist": copy / "out" / names[1]}


@pytest.fixture(scope="module")
def with_wheel(packages: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Python of an environment that has the wheel."""
    return _empty_environment(tmp_path_factory.mktemp("wheel") / "env", packages["wheel"])


@pytest.mark.nightly
def test_the_wheel_has_one_top_level_package_and_no_file_twice(packages: dict[str, Path]) -> None:
    names = [name for name in zipfile.ZipFile(packages["wheel"]).namelist() if ".dist-info/" not in name]
    names = [name for name in names if not name.removeprefix("oncekeeper/").startswith(FORWARDERS)]
    assert {name.split("/")[0] for name in names} == {"oncekeeper", "oncekeeper-former.pth"}
    source = [path for folder in ("oncekeeper", *LINKED) for path in (ROOT / folder).rglob("*.py")]
    ours = {path.resolve() for path in source}
    assert len([name for name in names if name.endswith(".py")]) == len(ours)
    assert "oncekeeper/console/static/index.html" in names


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["sdist", "git"])
def test_pip_makes_the_same_wheel_from_each_kind_of_source(
    tmp_path: Path, packages: dict[str, Path], kind: str
) -> None:
    source = packages["sdist"] if kind == "sdist" else _repository(tmp_path / "repository")
    offline = ["--no-index", "--no-deps", "--no-build-isolation", "--no-cache-dir", "--quiet"]
    _run([sys.executable, "-m", "pip", "wheel", *offline, source], tmp_path)
    assert _checksums(tmp_path / packages["wheel"].name) == _checksums(packages["wheel"])


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["wheel", "checkout"])
def test_a_project_with_modules_of_the_same_names_runs_with_its_own(
    tmp_path: Path, with_wheel: Path, kind: str
) -> None:
    """``checkout``: as `make` installs it, editable, where the folders of the repository could be found, too."""
    python = Path(sys.executable) if kind == "checkout" else with_wheel
    project = tmp_path / "project"
    for file in ("chaos/mine.py", "dedup.py", "node.py", "raft/mine.py", "tests/__init__.py"):
        (project / file).parent.mkdir(parents=True, exist_ok=True)
        (project / file).write_text("OWNER = 'the user'\n")
    (project / "shop.py").write_text(SHOP)
    (project / "test_shop.py").write_text(USERS_TEST)

    command = python.with_name("oncekeeper")
    _run([command, "cluster", "up", "--app", "shop:app", "--detach", "--nodes", "1"], project)
    try:
        submit = "import shop; print(shop.whose.submit().result(timeout=60))"
        assert _run([python, "-c", submit], project) == f"{['the user'] * 5}\n"
    finally:
        _run([command, "cluster", "down"], project)
    assert "1 passed" in _run([python, "-m", "pytest", "-q", "-p", "no:cacheprovider"], project)


@pytest.mark.nightly
def test_the_modules_that_running_programs_of_an_earlier_build_need_are_still_there(tmp_path, with_wheel):
    program = """
from oncekeeper.api import ApiClient
from oncekeeper.includes import forgotten, import_trace
from oncekeeper.node.cli import main as command
from oncekeeper.node.workers.python.main import main as work
from oncekeeper.node.workers.python.trial import main as try_code
from oncekeeper.node.workers.reaper import fork_worker
from oncekeeper.times import duration_ms
print(*(each.__module__.removeprefix("oncekeeper.") for each in (command, work, try_code, fork_worker)))
"""
    assert _run([with_wheel, "-c", program], tmp_path) == "cli worker.main node.code.trial worker.reaper\n"


@pytest.mark.nightly
def test_the_modules_of_the_first_release_work_with_a_warning(tmp_path, with_wheel):
    program = """
import warnings
with warnings.catch_warnings(record=True) as said:
    warnings.simplefilter("always")
    from chaos.testing import CrashPoints, InMemoryCluster
    from chaos import lines
    from chaos.checkers import judge
    from node.cli import main
    from oncekeeper.app import load_app
import oncekeeper.chaos.testing as today
print(CrashPoints is today.CrashPoints, lines.read.__module__, load_app.__module__)
print(*(str(each.message).split()[0] for each in said if each.filename == "<string>"))
"""
    assert _run([with_wheel, "-c", program], tmp_path).splitlines() == [
        "True oncekeeper.chaos.recording.file oncekeeper.loading",
        "chaos.testing chaos.lines chaos.checkers node.cli oncekeeper.app.load_app",
    ]
    assert "--config" in _run([with_wheel, "-m", "node", "--help"], tmp_path)


def test_make_puts_our_package_and_nothing_else_on_the_import_path(tmp_path: Path) -> None:
    """Type checkers find packages only there. What nodes get in PYTHONPATH comes before site-packages, so our
    folder ``node`` would be taken for a module that the user has installed."""
    look = f"""
from importlib.machinery import PathFinder
from oncekeeper.node.cluster.spawning import child_environment
print([name for name in {("oncekeeper", *LINKED)} if PathFinder.find_spec(name)])
print(child_environment().get("PYTHONPATH"))
"""
    assert _run([sys.executable, "-c", look], tmp_path) == "['oncekeeper']\nNone\n"


def _repository(folder: Path) -> str:
    """Commits today's files to a new repository, and returns what a user names to pip."""
    shutil.copytree(ROOT, folder, symlinks=True, ignore=NOT_COPIED)
    git = ["git", "-c", "user.name=Ana", "-c", "user.email=ana@example.org"]
    for words in ("init --quiet", "add --all", "commit -qm All"):
        _run([*git, *words.split()], folder)
    return f"git+{folder.as_uri()}"


def _checksums(wheel: Path) -> dict[str, int]:
    with zipfile.ZipFile(wheel) as archive:
        return {
            each.filename: each.CRC for each in archive.infolist() if not each.filename.endswith("/RECORD")
        }


def _empty_environment(home: Path, package: Path) -> Path:
    """A virtual environment with the package, what it declares as its dependencies, pytest, and nothing else."""
    _run([sys.executable, "-m", "venv", "--without-pip", home], home.parent)
    site = next(home.glob("lib/python3*/site-packages"))
    for file in _files_of("pytest", *(distribution("oncekeeper").requires or ())):
        if not (site / file.name).exists():
            (site / file.name).symlink_to(file)
    offline = ["--no-index", "--no-deps", "--no-build-isolation", "--quiet", "--disable-pip-version-check"]
    _run([sys.executable, "-m", "pip", "--python", home / "bin/python", "install", *offline, package], home)
    return home / "bin" / "python"


def _files_of(*wanted: str) -> Iterator[Path]:
    """Yields the top-level files and folders of these distributions and of all that they require."""
    seen: set[str] = set()
    ahead = [Requirement(each) for each in wanted]
    while ahead:
        requirement = ahead.pop()
        if requirement.name in seen or (
            requirement.marker and not requirement.marker.evaluate({"extra": ""})
        ):
            continue
        seen.add(requirement.name)
        found = distribution(requirement.name)
        ahead += [Requirement(each) for each in found.requires or ()]
        for top in {
            file.parts[0] for file in found.files or () if file.parts[0] not in ("..", "__pycache__")
        }:
            yield Path(str(found.locate_file(top)))


def _run(command: list[str | Path], cwd: Path) -> str:
    """Runs a command without our own PYTHONPATH, which would bring the repository's folders."""
    environment = {
        "PATH": "/usr/bin:/bin",
        "HOME": str(cwd),
        PORTS_VARIABLE: os.environ.get(PORTS_VARIABLE, ""),
    }
    return run_program(command, cwd=cwd, env=environment, timeout=280).stdout
