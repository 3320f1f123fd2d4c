import subprocess
import sys

PROGRAM = """
import sys
from oncekeeper.node.__main__ import import_modules
import_modules()
print(sorted(sys.modules.keys() & {"cryptography", "oncekeeper.worker.main", "oncekeeper.client"}))
import cryptography
"""


def test_a_node_does_not_load_large_modules_that_it_may_never_need():
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True) == "[]\n"
