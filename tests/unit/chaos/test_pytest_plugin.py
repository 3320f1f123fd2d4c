"""The plugin as users meet it: the examples of docs/guides/testing.md run as they stand there."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.metadata import entry_points
from pathlib import Path

import pytest

from tests.support import docs

pytest_plugins = ["pytester"]

ROOT = Path(__file__).parents[3]
DOCUMENT = ROOT / "docs/guides/testing.md"
FILE = re.compile(r"`(\w+\.py)`:\n\n```python\n(.*?)^```$", re.M | re.S)
INSTALLED = any(each.value == "oncekeeper.chaos.pytest_plugin" for each in entry_points(group="pytest11"))
# By its entry point where this checkout is installed with it.
PLUGIN = () if INSTALLED else ("-p", "oncekeeper.chaos.pytest_plugin")


@pytest.fixture(autouse=True)
def _this_checkout(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}:{pytester.path}")


@pytest.fixture
def examples(pytester: pytest.Pytester) -> pytest.Pytester:
    for name, source in FILE.findall(DOCUMENT.read_text()):
        (pytester.path / name).write_text(source)
    return pytester


def run(pytester: pytest.Pytester, *arguments: str) -> pytest.RunResult:
    return pytester.runpytest_subprocess(*PLUGIN, "-p", "no:cacheprovider", "--strict-markers", *arguments)


@pytest.mark.nightly  # tests/unit/chaos/test_pytest_plugin_lies.py catches checks that lie
def test_the_lying_check_of_the_document_fails_with_the_report_of_the_document(
    examples: pytest.Pytester,
) -> None:
    result = run(examples, "test_receipt.py")
    result.assert_outcomes(failed=1)
    (report,) = re.findall(r"^```text\n(.*?)^```$", DOCUMENT.read_text(), re.M | re.S)
    said = [line.removeprefix("E").strip().removeprefix("AssertionError: ") for line in result.outlines]
    for line in report.splitlines():
        assert line.strip() in said, "\n".join(result.outlines)


@pytest.mark.nightly
def test_the_examples_of_the_cluster_in_memory_pass(examples: pytest.Pytester) -> None:
    run(examples, "test_cluster.py").assert_outcomes(passed=3)


@pytest.mark.nightly
def test_the_right_check_of_the_document_passes(examples: pytest.Pytester) -> None:
    shop, *_, right_check = docs.examples(DOCUMENT, "python")[:5]
    examples.makepyfile(shop=shop.partition("@send_receipt.check")[0] + right_check)
    run(examples, "test_receipt.py").assert_outcomes(passed=1)


@pytest.mark.nightly
def test_a_passing_test_shows_the_advice_on_a_retry_and_does_not_fail_by_it(pytester):
    pytester.makepyfile("""
        from oncekeeper import App

        @App("shop").task
        def charge() -> None:
            raise KeyError("paymnet_id")

        def test_it(oncekeeper_cluster):
            handle = oncekeeper_cluster.submit(charge)
            oncekeeper_cluster.run_until_idle()
            assert oncekeeper_cluster.runs(handle) == 6
    """)
    result = run(pytester, "-W", "error::UserWarning")
    result.assert_outcomes(passed=1)
    (advice,) = [line for line in result.outlines if "strict=True" in line]
    assert advice.startswith("shop.charge raised KeyError: 'paymnet_id', and is tried again.")


@pytest.mark.nightly
def test_the_checks_of_the_shop_that_we_ship_tell_the_truth(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytester.makepyfile("""
        import sqlite3

        import oncekeeper.examples.shop as shop


        def charges(order_id, amount_cents):
            try:
                with sqlite3.connect(shop.HOME / "money.db") as database:
                    query = "SELECT count(*) FROM effects WHERE order_id = ?"
                    return database.execute(query, (order_id,)).fetchone()[0]
            except sqlite3.OperationalError:
                return 0  # the first run makes the file and the table


        def receipts(order_id, to):
            file = shop.HOME / "receipts.txt"
            return file.read_text().splitlines().count(f"{order_id} {to}") if file.exists() else 0


        def test_charge(oncekeeper_crash_points):
            report = oncekeeper_crash_points(
                shop.charge, lambda number: {"order_id": number, "amount_cents": 5}, effects=charges
            )
            commits = [each for each in report.findings if each.place.call == "commit"]
            assert [(each.place.kind, each.effect) for each in commits] == [("before", "none"), ("call", "once")]


        def test_receipt(oncekeeper_crash_points):
            oncekeeper_crash_points(
                shop.send_receipt, lambda number: {"order_id": number, "to": "ana"}, effects=receipts
            )
    """)
    monkeypatch.setenv("SHOP_DIR", str(pytester.path / "data"))
    run(pytester).assert_outcomes(passed=2)


@pytest.mark.nightly
def test_a_run_that_uses_no_fixture_imports_nothing(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("""
        import sys

        def test_nothing_is_imported():
            found = {name for name in sys.modules if name.split(".")[0] == "oncekeeper"}
            assert found <= {"oncekeeper", "oncekeeper.chaos", "oncekeeper.chaos.pytest_plugin"}
    """)
    run(pytester).assert_outcomes(passed=1)


@pytest.mark.nightly
def test_the_fixtures_tell_what_they_are(pytester: pytest.Pytester) -> None:
    listed = run(pytester, "--fixtures", "-q").stdout.str()
    assert "oncekeeper_cluster" in listed
    assert "oncekeeper_crash_points" in listed
    assert "@pytest.mark.oncekeeper(nodes=3)" in run(pytester, "--markers").stdout.str()


def test_the_plugin_is_declared_for_pytest() -> None:
    declared = (ROOT / "pyproject.toml").read_text()
    assert '[project.entry-points.pytest11]\noncekeeper = "oncekeeper.chaos.pytest_plugin"' in declared
    code = "import oncekeeper.chaos.pytest_plugin, sys; print('oncekeeper.node' in sys.modules)"
    said = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert said.stdout.strip() == "False"
