"""The files that describe a release agree with each other."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from oncekeeper.raft.ledger.versions import NEWEST

ROOT = Path(__file__).resolve().parents[2]


def text(name: str) -> str:
    return (ROOT / name).read_text("utf-8")


PROJECT = tomllib.loads(text("pyproject.toml"))["project"]


def test_the_changelog_begins_with_this_version_and_its_ledger() -> None:
    newest = text("CHANGELOG.md").split("\n## ")[1]
    assert newest.startswith(f"{PROJECT['version']}\n\nLedger version {NEWEST}.")


def test_the_license_is_not_the_table_that_setuptools_will_refuse() -> None:
    assert (PROJECT["license"], PROJECT["license-files"]) == ("Apache-2.0", ["LICENSE"])


def test_the_workflow_calls_targets_of_the_makefile_on_each_promised_python() -> None:
    workflow = text(".github/workflows/ci.yml")
    assert PROJECT["requires-python"] == ">=3.11"
    assert 'python: ["3.11", "3.12", "3.13", "3.14"]' in workflow
    (targets,) = re.findall(r"run: make .* && '(\w+)' \|\| '(\w+)'", workflow)
    assert {"nightly", "test"} == set(targets) <= set(re.findall(r"(?m)^(\w+):", text("Makefile")))
