"""A fork waits for the imports of other threads."""

from __future__ import annotations

import subprocess
import sys

import pytest

SLOW_MODULE = """
import logging, __main__
__main__.is_importing.set()
__main__.is_forking.wait()
logging.getLogger("slow")  # as psycopg does
"""
PROGRAM = """
import os, signal, threading
from oncekeeper.host import fork_safety
is_importing = threading.Event()
is_forking = threading.Event()
os.register_at_fork(before=is_forking.set)
def use():
    with fork_safety.{lock}():
        import slow
threading.Thread(target=use).start()
is_importing.wait()
if not os.fork():
    signal.alarm(30)
    use()
    os._exit(0)
assert os.wait()[1] == 0
"""


@pytest.mark.parametrize("lock", ["importing", "none_meanwhile"])
def test_parent_and_child_go_on_after_a_fork_during_an_import_that_makes_a_logger(tmp_path, lock):
    (tmp_path / "slow.py").write_text(SLOW_MODULE)
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PROGRAM.format(lock=lock)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
