"""Applications that need SQLAlchemy 1, or have none, can use all but checks.sql, the outbox and the demo."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import oncekeeper.databases, oncekeeper.node.node, oncekeeper.worker.main
from oncekeeper import App, checks
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.cli.program import run
from oncekeeper.host.libraries import TooOld
import sys

with InMemoryCluster() as cluster:
    print(cluster.submit(App("shop").task(name="f")(lambda: 7)).result(), "sqlalchemy" in sys.modules)
for use in (
    lambda: checks.sql("sqlite://"),
    lambda: App("shop", outbox="sqlite://"),
    lambda: __import__("oncekeeper.tables"),
):
    try:
        use()
    except TooOld as error:
        print(error)
sys.stderr = sys.stdout
sys.exit(run(["demo"]))
"""


def test_only_what_needs_version_2_imports_it_and_says_so_by_name(tmp_path):
    (tmp_path / "sqlalchemy").mkdir()
    (tmp_path / "sqlalchemy" / "__init__.py").touch()
    (tmp_path / "SQLAlchemy-1.4.54.dist-info").mkdir()
    program = f"import sys; sys.path.insert(0, {str(tmp_path)!r})\n{PROGRAM}"
    ended = subprocess.run(
        [sys.executable, "-c", program],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )
    needs = ' needs sqlalchemy 2.0.41 or newer (this Python has 1.4.54): pip install "sqlalchemy>=2.0.41"'
    *said, of_demo = ended.stdout.splitlines() or [""]
    users = ("checks.sql", "App(outbox=...)", "oncekeeper.tables")
    assert said == ["7 False", *(each + needs for each in users)], ended.stderr
    assert (of_demo.endswith(f"oncekeeper demo{needs}"), ended.returncode) == (True, 1), ended.stderr
