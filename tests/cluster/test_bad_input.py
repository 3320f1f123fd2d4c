"""What a user may get wrong, typed as a user types it: what is said, and that nothing was half done.

The same rules stand in unit and contract tests, case by case; here they are seen from outside.
"""

import shutil
import sys

import pytest

from oncekeeper.node.cluster.directory import create
from oncekeeper.node.cluster.spawning import child_environment
from tests.support.cli_shop import oncekeeper, write_app
from tests.support.programs import run_program


def test_an_application_that_cannot_work_leaves_no_directory_and_the_users_own_line_is_shown(tmp_path):
    (tmp_path / "bad.py").write_text("\nimport no_such_module_anywhere\n")
    refused = oncekeeper(tmp_path, "cluster", "up", "--app", "bad:app", "--detach", expect=1)
    assert refused["error"].startswith(f"app=bad:app cannot be loaded from {tmp_path}; nothing was started:")
    assert f'File "{tmp_path}/bad.py", line 2' in refused["error"]
    assert refused["error"].count('File "') == 1
    assert not (tmp_path / "oncekeeper-data").exists()


def test_a_file_in_the_place_of_the_directory_is_named(tmp_path):
    write_app(tmp_path)
    (tmp_path / "here").touch()
    asked = ("cluster", "up", "--app", "mini:app", "--detach", "--dir", "here")
    refused = oncekeeper(tmp_path, *asked, expect=1)
    assert refused["error"] == f"{tmp_path}/here: is a file; name a directory"


def node_ends_with(cluster, code):
    """Start one node as the supervisor does; what it says as it ends."""
    ran = run_program(
        [sys.executable, "-P", "-m", "oncekeeper.node", "--config", str(cluster.config_path("n1"))],
        env=child_environment(),
        timeout=60,
        expect=code,
    )
    return ran.stderr.splitlines()


@pytest.mark.nightly
def test_data_of_another_cluster_is_refused_in_one_line_that_names_the_file(tmp_path):
    write_app(tmp_path)
    oncekeeper(tmp_path, "cluster", "up", "--app", "mini:app", "--nodes", "1", "--detach", "--dir", "theirs")
    oncekeeper(tmp_path, "cluster", "down", "--dir", "theirs")
    for number, (part, code) in enumerate((("nodes/n1/raft", 2), ("log", 1))):
        ours = create(tmp_path / f"ours-{number}", nodes=1, app="mini:app", app_dir=tmp_path)
        shutil.copytree(tmp_path / "theirs" / part, ours.dir / part, dirs_exist_ok=True)
        *_, last = node_ends_with(ours, code)
        assert last.startswith(f"error: {ours.dir / part}")
        assert f"{ours.cluster_id}" in last
