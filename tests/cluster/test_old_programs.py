"""The examples of each release, and the programs in its documents, run with today's package."""

from __future__ import annotations

import json
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from copy import copy
from functools import cache
from pathlib import Path

import pytest

from tests.support.programs import ROOT, run_program
from tests.support.releases import (
    FIRST,
    LAST,
    RELEASES,
    THIRD,
    TODAY,
    Installation,
    build_wheel,
    check_out,
    has_runs,
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

# Each block gets what the blocks before it on its page have defined. Many are fragments, which fail in any release.
RUN_BLOCKS = """
import json, sys, warnings
warnings.simplefilter("ignore")
failed = {}
for page, blocks in json.load(open("blocks.json")).items():
    names = {"__name__": "page", "__file__": "page.py"}
    exec("from oncekeeper import *; app = App('page')", names)
    for number, block in enumerate(blocks):
        try:
            exec(compile(block, page, "exec", dont_inherit=True), names)
        except Exception as error:
            failed[f"{page} {number}"] = type(error).__name__
print(json.dumps(failed))
"""
TESTS_OF_EXAMPLES = {
    "any_language": (
        "cluster/test_endpoint.py contract/test_pull.py",
        "nodes and letter or alike or javascript",
    ),
    "java": ("contract/test_example_native.py", "in_java"),
    "native": ("contract/test_example_native.py", "not in_java"),
    "shop": ("cluster/test_example_shop.py", "test_each_order"),
    "worker": ("cluster/test_examples_on_a_node.py", ""),
}
"""The files of each example's tests, and the words that choose among their tests."""
Users = Callable[[str], Installation]


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Users:
    @cache
    def install(release: str) -> Installation:
        folder = tmp_path_factory.mktemp(release)
        made = Installation(folder)
        made.install(build_wheel(release, folder))
        return made

    return install


@pytest.fixture
def user_of(tmp_path: Path, installed: Users) -> Users:
    """Returns the installation of a release, at work in this test's project."""
    (tmp_path / "project").mkdir()

    def in_the_project(release: str) -> Installation:
        user = copy(installed(release))
        user.project = tmp_path / "project"
        return user

    return in_the_project


@pytest.fixture
def user(user_of: Users) -> Installation:
    return user_of(TODAY)


def programs(release: str, folder: Path) -> dict[str, list[str]]:
    """Returns the blocks of Python in the documents of a release, by the path of their page."""
    root = check_out(release, folder / "pages", "README.md", "docs")
    return {
        str(page.relative_to(root)): re.findall(r"^```python\n(.*?)^```", page.read_text(), re.S | re.M)
        for page in sorted(root.rglob("*.md"))
    }


def programs_of_page(release: str, name: str, folder: Path) -> list[str]:
    """Returns the blocks of the first page with this name. Pages have moved between folders."""
    return next(blocks for page, blocks in programs(release, folder).items() if Path(page).stem == name)


@pytest.mark.parametrize("release", RELEASES)
def test_each_block_of_the_documents_that_ran_with_its_own_release_still_runs(
    tmp_path, user, user_of, release
) -> None:
    blocks = programs(release, tmp_path)
    (user.project / "blocks.json").write_text(json.dumps(blocks))
    today = json.loads(user.run(user.python, "-c", RUN_BLOCKS).splitlines()[-1])
    old = user_of(release)
    then = json.loads(old.run(old.python, "-c", RUN_BLOCKS).splitlines()[-1])
    assert len(then) < sum(map(len, blocks.values()))
    assert {block: error for block, error in today.items() if block not in then} == {}


@pytest.mark.parametrize(
    "release", [each for each in RELEASES if each != THIRD]
)  # it has those of the second
def test_the_first_programs_of_a_user_run_on_a_node(tmp_path, user, release) -> None:
    letters, sending = programs_of_page(release, "README" if release == FIRST else "tutorial", tmp_path)
    (user.project / "letters.py").write_text(letters)
    (user.project / "sending.py").write_text(sending)
    user.says("cluster", "up", "--app", "letters:app", "--nodes", "1", "--detach")
    try:
        said = user.run(user.python, "sending.py").splitlines()
        user.says("wait", "--idle")
    finally:
        user.says("cluster", "down")
    assert [line.partition(" ")[2] for line in said] == [
        "sent to carl",
        "executed",
        "more: sent to reader 999",
    ]
    sent = (user.project / "outbox.txt").read_text().splitlines()
    assert sorted(sent) == sorted(["carl", *(f"reader {number}" for number in range(1000))])


@pytest.mark.parametrize("release", [*RELEASES][2:])  # the first three have the same programs
def test_the_page_on_testing_finds_its_planted_fault_and_no_other(tmp_path, user, release) -> None:
    files = ("shop", "test_receipt", "test_mended", "test_cluster")
    blocks = programs_of_page(release, "testing", tmp_path)
    if has_runs(release):  # Its page mends the check in place, and ends with tests of the example.
        shop, conftest, cluster, receipt, mended_check = blocks[:5]
        (user.project / "conftest.py").write_text(conftest)
        (user.project / "mended.py").write_text(shop.partition("@send_receipt.check")[0] + mended_check)
        blocks = [shop, receipt, receipt.replace("from shop", "from mended"), cluster]
    for name, block in zip(files, blocks, strict=True):
        (user.project / f"{name}.py").write_text(block)
    command = [user.python, "-m", "pytest", "-q", "-rA"]
    said = run_program(command, cwd=user.project, env=user.environment, expect=None).stdout
    assert set(re.findall(r"^(PASSED|FAILED|ERROR) (\w+)\.py", said, re.M)) == {
        ("FAILED", "test_receipt"),
        ("PASSED", "test_mended"),
        ("PASSED", "test_cluster"),
    }, said


def test_the_indexer_of_the_first_release_indexes_each_file_once_while_nodes_are_killed(
    tmp_path, user
) -> None:
    run = check_out(FIRST, tmp_path / "old", "examples") / "examples/indexer/run.py"
    verdict = json.loads(user.run(user.python, run, "--files", "100", "--json"))
    del verdict["wall_s"]
    nothing = dict.fromkeys(("lost", "twice", "differ", "suspects", "dead"), 0)
    assert verdict == {"files": 100, "rows": 100, "equal": True, **nothing}


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of today's files. Each test puts its own example into it."""
    return check_out(TODAY, tmp_path_factory.mktemp("examples") / "today")


@pytest.mark.parametrize("release", [*RELEASES][1:])
@pytest.mark.parametrize("example", TESTS_OF_EXAMPLES)
def test_an_example_of_a_release_passes_the_tests_of_its_successor(
    tmp_path: Path, tree: Path, example: str, release: str
) -> None:
    place = f"examples/{example}"
    old = check_out(release, tmp_path / "old", place) / place
    following = [*RELEASES][[*RELEASES].index(release) + 1 :][:1]  # after the last release: today's files
    if subprocess.run(["git", "diff", "--quiet", release, *following, "--", place], cwd=ROOT).returncode == 0:
        pytest.skip("the next release has the same example")
    shutil.rmtree(tree / place)
    shutil.copytree(old, tree / place)
    files, words = TESTS_OF_EXAMPLES[example]
    if example == "shop" and not has_runs(release):
        # Today's tests need migrations, which the shops up to 0.2.0 lack.
        then = check_out(THIRD, tmp_path / "then", f"tests/{files}") / "tests" / files
        files = "cluster/test_former_shop.py"
        words = "test_each_order_is_charged_once"
        shutil.copy(then, tree / "tests" / files)
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-m", "not search", "-k", words]
    run_program([*command, *(f"tests/{each}" for each in files.split())], cwd=tree)


CELERY = """
from celery import Celery
app = Celery("shop", broker="oncekeeper://")
@app.task
def add(a, b):
    with open("effects.txt", "a") as effects:
        print(a + b, file=effects)
    return a + b
"""
DJANGO_SETTINGS = """
SECRET_KEY = "none"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
INSTALLED_APPS = ["oncekeeper.django", "django_tasks", "shop"]
TASKS = {"default": {"BACKEND": "oncekeeper.django.backend.OncekeeperBackend"}}
"""
DJANGO_TASKS = """
from django.db import connection, transaction
from django_tasks import task
from oncekeeper import checks
from oncekeeper.django.backend import task_options
@task
@task_options(on_doubt=checks.django())
def add(a, b):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS sums (number)")
        cursor.execute("INSERT INTO sums VALUES (%s)", [a + b])
"""


def test_celery_tasks_that_the_last_release_has_stored_run(user, user_of) -> None:
    (user.project / "shop.py").write_text(CELERY)
    old = user_of(LAST)
    old.says("cluster", "up", "--app", "shop:app", "--nodes", "1", "--detach")
    old.says("cluster", "down")
    old.run(old.python, "-c", "from shop import add; add.delay(1, b=1); (add.s(1, 2) | add.s(4)).delay()")
    user.says("cluster", "up", "--detach")
    try:
        user.says("wait", "--idle", "--timeout", "120")
    finally:
        user.says("cluster", "down")
    assert sorted((user.project / "effects.txt").read_text().split()) == ["2", "3", "7"]


def test_django_tasks_in_the_outbox_of_the_last_release_run(user, user_of) -> None:
    (user.project / "shop").mkdir()
    for name, text in {"settings": DJANGO_SETTINGS, "shop/__init__": "", "shop/tasks": DJANGO_TASKS}.items():
        (user.project / f"{name}.py").write_text(text)

    def manage(on: Installation, *words: str) -> None:
        on.run("env", "DJANGO_SETTINGS_MODULE=settings", on.python, "-m", "django", *words)

    old = user_of(LAST)
    manage(old, "migrate")
    manage(old, "shell", "-c", "from shop.tasks import add; add.enqueue(1, b=1); add.enqueue(1, 2)")
    manage(user, "oncekeeper", "cluster", "up", "--nodes", "1", "--detach")
    try:
        manage(user, "oncekeeper", "wait", "--idle", "--timeout", "120")
    finally:
        manage(user, "oncekeeper", "cluster", "down")
    with closing(sqlite3.connect(user.project / "site.db")) as site:
        assert site.execute("SELECT number FROM sums ORDER BY 1").fetchall() == [(2,), (3,)]
