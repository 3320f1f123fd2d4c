"""The files that describe a release agree with each other."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from packaging.version import Version

from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.releases import FIRST, RELEASES, has_runs

ROOT = Path(__file__).resolve().parents[2]


def text(name: str) -> str:
    return (ROOT / name).read_text("utf-8")


PROJECT = tomllib.loads(text("pyproject.toml"))["project"]


def test_the_changelog_begins_with_this_version_and_its_ledger() -> None:
    newest = text("CHANGELOG.md").split("\n## ")[1]
    assert newest.startswith(f"{PROJECT['version']}\n\nLedger version {NEWEST}.")


def test_each_release_has_its_own_version_and_this_tree_a_higher_one() -> None:
    versions = [*RELEASES.values(), PROJECT["version"]]
    assert versions == sorted(set(versions), key=Version), "raise `version` in pyproject.toml"
    sections = text("CHANGELOG.md").split("\n## ")[1:]
    assert [each.partition("\n")[0] for each in sections] == versions[::-1]
    assert re.findall(r"(?m)^Ledger version \d+\. Commit `(\w+)`", text("CHANGELOG.md")) == [*RELEASES][::-1]


def test_each_release_has_its_list_of_public_names_and_its_stored_data() -> None:
    data = ROOT / "tests" / "data"
    assert {each.stem for each in (data / "surface").iterdir()} == set(RELEASES)
    wanted = {
        f"written-by-{release}{server}.tar.xz"
        for release in RELEASES.keys() - {FIRST}
        for server in ("", "-in-kafka", "-in-postgresql")
    }
    wanted |= {f"written-by-{release}-in-containers.tar.xz" for release in filter(has_runs, RELEASES)}
    assert wanted - {each.name for each in data.iterdir()} == set()


def test_the_license_is_not_the_table_that_setuptools_will_refuse() -> None:
    assert (PROJECT["license"], PROJECT["license-files"]) == ("Apache-2.0", ["LICENSE"])


def test_the_workflow_calls_targets_of_the_makefile_on_the_promised_python() -> None:
    workflow = text(".github/workflows/ci.yml")
    assert PROJECT["requires-python"] == f">={text('.python-version').strip()}"
    assert "python-version-file: .python-version" in workflow
    (targets,) = re.findall(r"run: make .* && '(\w+)' \|\| '(\w+)'", workflow)
    assert {"nightly", "test"} == set(targets) <= set(re.findall(r"(?m)^(\w+):", text("Makefile")))
