"""The processes of a node are found while its threads come and go."""

import os
import subprocess
import threading
from pathlib import Path

from oncekeeper.chaos.bench.processes import kinds
from oncekeeper.chaos.harness.process_trees import children


def test_a_thread_that_ends_meanwhile_hides_no_child(monkeypatch):
    may_end = threading.Event()
    thread = threading.Thread(target=may_end.wait)
    thread.start()
    read_text = Path.read_text

    def end_and_read(path, *arguments):
        may_end.set()
        while Path(f"/proc/self/task/{thread.native_id}").exists():
            os.sched_yield()
        return read_text(path, *arguments)

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        monkeypatch.setattr(Path, "read_text", end_and_read)
        assert child.pid in kinds([os.getpid()])["workers"]
    assert may_end.is_set()
    assert children(child.pid) == []
