"""Users copy examples, so whatever an example of a release imports is still there, even if it is private."""

from __future__ import annotations

import ast
import pkgutil

import pytest

from tests.support.releases import RELEASES, check_out


@pytest.mark.parametrize("release", RELEASES)
def test_each_name_that_an_example_of_a_release_imports_exists(release, tmp_path):
    names = {
        f"{statement.module}.{each.name}"
        for file in check_out(release, tmp_path, "examples").rglob("*.py")
        for statement in ast.walk(ast.parse(file.read_bytes()))
        if isinstance(statement, ast.ImportFrom) and (statement.module or "").split(".")[0] == "oncekeeper"
        for each in statement.names
    }
    assert "oncekeeper.App" in names
    for name in sorted(names):
        pkgutil.resolve_name(name)
