"""The tools around the tests: what a new machine is told, `make nightly` and `make search`."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
from contextlib import suppress
from itertools import chain, islice, product

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.nightly.parts import NIGHTLY, ROOT, all_parts, of_tests
from tests.nightly.runner import Runner, run_parts, state_of
from tests.nightly.sample import TESTS_OF_A_SAMPLE
from tests.nightly.search import rounds, search
from tests.nightly.searches import PYTEST, all_searches
from tests.support.searches import each_once


def test_a_bare_machine_hears_at_once_of_all_that_it_lacks_and_the_readme_names_it(tmp_path):
    for name in ("dirname", "id", "grep", "ls", "sort", "mkdir"):
        (tmp_path / name).symlink_to(shutil.which(name))

    def check(*arguments):
        variables = {"PATH": str(tmp_path), "HOME": str(tmp_path)}
        command = [ROOT / "tools" / "check-machine", *arguments]
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    told = check("python3")
    assert told.returncode == 2
    needs = (ROOT / "README.md").read_text("utf-8").partition("You need")[2].partition("\n## How")[0]
    for name in ("Python 3.15", "git", "openssl", "Java 25", "npm", "Chromium", "Redis", "promtool"):
        assert name in told.stderr
        assert name in needs
    assert all(f"\n- {name}," in told.stderr for name in ("cc", "go", "mvn"))
    assert check(sys.executable, "demo").returncode == 0


def test_nightly_goes_on_after_a_failure_and_later_runs_only_what_has_not_passed(tmp_path, capsys):
    parts = {
        "first": "echo first >> ran",
        "tests/second": "echo second >> ran; echo the reason; test -f mended",
        "third": "echo third >> ran",
    }
    assert run_parts(parts, tmp_path / "results", tmp_path, jobs=1) == ["tests/second"]
    assert "\n    the reason\n" in capsys.readouterr().out
    (tmp_path / "mended").touch()
    assert run_parts(parts, tmp_path / "results", tmp_path, jobs=2) == []
    assert (tmp_path / "ran").read_text().split() == ["first", "second", "third", "second"]


def test_the_files_of_a_failed_part_outlive_later_runs_of_pytest(tmp_path):
    (tmp_path / "test_a.py").write_text(
        "def test_it(tmp_path):\n    (tmp_path / 'node.log').touch()\n    assert False\n"
    )
    variables = f"PYTHONPATH={ROOT} PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 PYTEST_DEBUG_TEMPROOT={tmp_path}"
    runner = Runner(tmp_path / "results", tmp_path, jobs=1)

    assert not runner.passes("first", f"{variables} {PYTEST}")
    (log,) = tmp_path.rglob("node.log")
    assert not runner.passes("later", f"{variables} python -m pytest -o tmp_path_retention_count=1")

    assert log.exists()
    assert f"are now in {log.parents[1]}" in runner.output_of("first")


def test_a_part_that_needs_the_machine_ends_before_the_others_start(tmp_path):
    parts = {"other": "test -f alone", "alone": "sleep 0.1; touch alone"}
    assert run_parts(parts, tmp_path / "results", tmp_path, jobs=2, alone={"alone"}) == []


def waiting_for(file):
    return f"timeout 60 sh -c 'until test -f {file}; do sleep 0.01; done'"


def test_heavy_parts_run_one_after_the_other_beside_the_light_ones(tmp_path):
    parts = {
        "heavy": f"{waiting_for('light')} && touch heavy",
        "heavy too": "test -f heavy && touch last",
        "light": f"touch light; {waiting_for('last')}",
    }
    assert run_parts(parts, tmp_path / "results", tmp_path, jobs=2, heavy={"heavy", "heavy too"}) == []


def test_a_part_that_only_computes_runs_once_beside_the_jobs_with_the_lowest_priority(tmp_path):
    parts = {
        "waits": waiting_for("first"),
        "first": f"nice >> first; {waiting_for('second')}",
        "second": "nice >> second",
    }
    assert run_parts(parts, tmp_path / "results", tmp_path, jobs=1, only_compute={"first", "second"}) == []
    niceness = [(tmp_path / name).read_text() for name in ("first", "second")]
    assert niceness == ["19\n", f"{os.nice(0)}\n"]


def test_each_failure_of_a_search_becomes_a_part_of_nightly_once(tmp_path, monkeypatch):
    kept = tmp_path / "failed_before.txt"
    kept.write_text("# A comment\nknown\n")
    searches = {
        "sound": ["echo {seed} >> seeds"],
        "telling": ["echo '  again: known'; echo '  again: only {seed}'; false"],
        "silent": ["test {seed} = 0"],
    }
    runner = Runner(tmp_path / "logs", tmp_path, jobs=1)

    found = search(islice(rounds(searches, 7), 4), 600, runner, kept)

    assert found == ["known", "only 100007", "test 200007 = 0"]
    assert (tmp_path / "seeds").read_text().split() == ["7", "300007"]
    monkeypatch.setattr("tests.nightly.parts.FAILED_BEFORE", kept)
    assert [command for name, command in all_parts([]).items() if name.startswith("failed-before/")] == found
    assert search(rounds(searches, 7), 0, runner, kept) == []


def test_a_round_plays_one_command_of_its_search_and_each_gets_its_turn():
    searches = {"one": ["a"], "several": ["b", "c"]}
    played = {(name.partition("-")[0], command) for name, command in islice(rounds(searches, 7), 40)}
    assert played == {("one", "a"), ("several", "b"), ("several", "c")}
    assert all(all_searches().values())


def test_a_sample_is_of_one_file_and_tells_how_to_repeat_each_failure(tmp_path):
    for name in "ab":
        (tmp_path / f"test_{name}.py").write_text(
            "import pytest\n@pytest.mark.parametrize('n', range(20))\ndef test_it(n): assert False\n"
        )
    options = ["-p", "tests.nightly.sample", "--sample", "7", "--tb=no", "--rootdir", tmp_path, tmp_path]
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *options]
    told = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)

    again = re.findall(
        r"^again: python -m pytest -q -m '' '(test_\w.py)::test_it\[(\d+)\]'$", told.stdout, re.M
    )
    assert len(set(again)) == TESTS_OF_A_SAMPLE
    assert len({file for file, _ in again}) == 1


def test_the_nightly_cases_have_each_value_and_the_others_are_left_to_the_search():
    cases = each_once("abc", [1, 2])

    assert [case.values for case in cases] == list(product("abc", [1, 2]))
    assert [case.values for case in cases if not case.marks] == [("a", 1), ("b", 2), ("c", 1)]


def test_each_case_of_a_thinned_test_is_played_by_either_make_test_or_make_nightly(tmp_path):
    file = tmp_path / "test_a.py"
    file.write_text(
        "import pytest\n"
        "@pytest.mark.thinned(3)\n"
        "@pytest.mark.parametrize('n', [pytest.param(0, marks=pytest.mark.search), 1, 2, 3, 4])\n"
        "def test_it(n): pass\n"
    )

    def cases(*options):
        words = ["-c", ROOT / "pyproject.toml", "-p", "tests.conftest", "--co", "-q", *options, file]
        told = subprocess.check_output([sys.executable, "-m", "pytest", *words], cwd=ROOT, text=True)
        return re.findall(r"test_it\[(\d)\]", told)

    assert cases() == ["1", "4"]
    assert cases("-m", NIGHTLY) == ["2", "3"]


def test_each_file_with_nightly_tests_is_in_one_part():
    files = [f"tests/{folder}/test_{at}.py" for folder in ("cluster", "kafka", "unit") for at in range(7)]

    played = [re.findall(r" (tests/\S+\.py)", command) for command in of_tests(files).values()]

    assert sorted(chain(*played)) == files
    assert sorted(map(len, played)) == [1] * 9 + [6, 6]


def test_what_has_passed_does_not_count_for_changed_code(tmp_path):
    def commit():
        subprocess.run(["git", "add", "--all"], cwd=tmp_path, check=True)
        author = ["-c", "user.name=tests", "-c", "user.email=tests@example.org"]
        subprocess.run(["git", *author, "commit", "-qm", "Change"], cwd=tmp_path, check=True)

    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    (tmp_path / "old.py").write_text("1")
    commit()
    states = [state_of(tmp_path)]
    for name, text in (("old.py", "2"), ("new.py", "1"), ("new.py", "2")):
        (tmp_path / name).write_text(text)
        states.append(state_of(tmp_path))
    commit()
    assert len({*states, state_of(tmp_path), state_of(tmp_path)}) == 5


def interrupted(program, folder):
    """Runs a Python program as a terminal does, and presses Ctrl-C once it has made the file "began"."""
    on_ctrl_c = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n"
    command = [sys.executable, "-c", on_ctrl_c + textwrap.dedent(program), folder]
    with subprocess.Popen(command, cwd=ROOT, start_new_session=True) as process:
        try:
            eventually("the program has begun", (folder / "began").exists, 60)
            os.killpg(process.pid, signal.SIGINT)
            process.wait(30)
            with pytest.raises(ProcessLookupError):
                os.killpg(process.pid, 0)  # nothing is left in its group
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize("alone", [["slow"], []])
def test_after_ctrl_c_nightly_waits_for_a_part_that_cleans_up_and_begins_no_other(tmp_path, alone):
    (tmp_path / "slow.py").write_text(
        "import time\ntry:\n open('began', 'w'); time.sleep(60)\nfinally:\n time.sleep(1); open('clean', 'w')"
    )
    program = f"""
        import pathlib, sys
        from tests.nightly.runner import run_parts
        folder = pathlib.Path(sys.argv[1])
        parts = {{"slow": "python slow.py", "next": "touch next"}}
        run_parts(parts, folder / "results", folder, 1, alone={alone}, heavy=["slow"])
    """
    interrupted(program, tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["began", "clean", "results", "slow.py"]


@pytest.mark.parametrize(
    "start",
    [
        "run_parts({'a': PART}, folder / 'results', folder, 1)",
        "run_parts({'a': PART}, folder / 'results', folder, 1, only_compute=['a'])",
        "search(iter([('a', PART)]), 60, Runner(folder / 'results', folder, 1), folder / 'kept')",
    ],
    ids=["nightly", "background", "search"],
)
@pytest.mark.parametrize("on_sigterm", ["SIG_DFL", "SIG_IGN"])
def test_ctrl_c_also_ends_what_a_part_has_detached(tmp_path, start, on_sigterm):
    (tmp_path / "daemon.py").write_text(
        f"import fcntl, signal, time\nsignal.signal(signal.SIGTERM, signal.{on_sigterm})\n"
        "lock = open('lock', 'w'); fcntl.flock(lock, fcntl.LOCK_EX); open('began', 'w'); time.sleep(20)"
    )
    program = f"""
        import pathlib, sys
        from tests.nightly import leftovers
        from tests.nightly.runner import Runner, run_parts
        from tests.nightly.search import search
        leftovers.GRACE_S = 0.2
        folder = pathlib.Path(sys.argv[1])
        PART = "setsid --fork python daemon.py; exec sleep 60"
        {start}
    """
    interrupted(program, tmp_path)
    with (tmp_path / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # raises while the daemon lives


@pytest.mark.parametrize("on_ctrl_c", ["default_int_handler", "SIG_IGN"])
def test_ctrl_c_ends_the_comparison_with_redis_and_begins_no_further_tests(tmp_path, on_ctrl_c):
    # The tests run in this folder, so this file stands in for pytest.
    (tmp_path / "pytest.py").write_text(
        f"import os, signal, time\nsignal.signal(signal.SIGINT, signal.{on_ctrl_c})\n"
        "open('began', 'a').write(os.environ['SIDE'])\ntime.sleep(60)"
    )
    program = """
        import os, pathlib, sys
        from tests.celery_integration import __main__ as celery_tests
        celery_tests.GRACE_S = 0.5
        celery_tests.tool = lambda _: sys.argv[1]
        celery_tests.prepare = lambda side, *_: os.environ | {"SIDE": side}
        celery_tests.passes("hosted", [0], pathlib.Path(sys.argv[1]))
    """
    interrupted(program, tmp_path)
    assert "redis" not in (tmp_path / "began").read_text()
