"""The program that a node passes to ``python -c`` to start a worker."""

# The worker runs in the application's directory, so that relative paths of handlers mean the same under every node.
# It loads the node's own copy of this package by its file, so the import path needs no folder of ours. In a
# checkout that folder has `node` and `raft`, and Python would take them before a user's folder without __init__.py.
LOAD = """
import sys
from importlib.util import module_from_spec, spec_from_file_location
def load(name, path):
    spec = spec_from_file_location(name, path)
    module = sys.modules[name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
"""
NICENESS = 5
"""A worker gives way to its node, whose heartbeats must be in time, and to its reaper. It gets a third of the
weight of other processes. With much less, other programs on a busy machine would starve the tasks."""
START = f"""import gc, os
{LOAD}
package, worker, program, journal, *numbers = sys.argv[1:]
load("oncekeeper", package)
from oncekeeper.worker.reaper import fork_worker
fork_worker(journal, *map(int, numbers))
os.nice({NICENESS})
if program:
    import signal
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and other programs would, too
    os.execv(program, [program, worker])
gc.disable()  # it would only scan our modules again and again
from oncekeeper.worker.main import main
gc.freeze()
gc.enable()
main(worker)
"""
